//! Runs one of the harness's [`Writers`] against a Service of the lab.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use conclave_operator::manifest::{CERTIFICATE, CLIENT_PORT, KEY, TRUSTED};
use conclave_tests::{
    client::Client,
    cluster::eventually,
    writers::{Workload, Write, Writers, check_kept, prefix_range},
};
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::Api;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::{pauses::Step, test_cluster::BOUND};

const WRITE_INTERVAL: Duration = Duration::from_millis(100);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The number of acknowledgements that show that a cluster serves.
const PROGRESS: usize = 20;

#[derive(Clone)]
pub(super) enum Target {
    Url(String),
    /// The address and certificates are read for each connection, because a reinstall changes them.
    Service {
        namespace: String,
        name: String,
        secret: String,
    },
}

impl Target {
    async fn connect(&self) -> Result<Client> {
        let (namespace, name, secret) = match self {
            Self::Url(url) => return Client::connect(url).await,
            Self::Service { namespace, name, secret } => (namespace, name, secret),
        };
        let kube = kube::Client::try_default().await?;
        let service = Api::<Service>::namespaced(kube.clone(), namespace).get(name).await?;
        let ip = service.spec.and_then(|spec| spec.cluster_ip).context("the Service has no address")?.parse()?;
        let files = Api::<Secret>::namespaced(kube, namespace).get(secret).await?.data.unwrap_or_default();
        let file = |key: &str| files.get(key).map(|file| &file.0).context("the Secret is incomplete");
        let tls = ClientTlsConfig::new()
            .domain_name(format!("{name}.{namespace}.svc"))
            .ca_certificate(Certificate::from_pem(file(TRUSTED)?))
            .identity(Identity::from_pem(file(CERTIFICATE)?, file(KEY)?));
        let endpoint = Channel::from_shared(format!("https://{}", SocketAddr::new(ip, CLIENT_PORT)))?;
        Ok(Client::from_channel(endpoint.connect_timeout(REQUEST_TIMEOUT).tls_config(tls)?.connect().await?))
    }

    /// Checks that each write is present at its revision, and returns the newest revision of any written key.
    pub(super) async fn verify(&self, writes: &[Write]) -> Result<i64> {
        let read = async || Ok(self.connect().await?.kv.range(prefix_range("written/")).await?.into_inner().kvs);
        let stored = eventually("response to a read", read).await?;
        check_kept(writes, &stored)?;

        println!("        {} acknowledged writes kept", writes.len());
        stored.iter().map(|kv| kv.mod_revision).max().context("no keys")
    }
}

/// Writes until it is dropped.
pub(super) struct Writer {
    target: Target,
    writers: Writers,
}

impl Writer {
    pub(super) async fn start(target: Target) -> Result<Self> {
        let workload = Workload {
            writers: 1,
            prefix: "written".to_owned(),
            pause: WRITE_INTERVAL,
            timeout: REQUEST_TIMEOUT,
            retries: false,
            invariant: None,
        };
        let writer =
            Self { target: target.clone(), writers: Writers::run(workload, async move |_, _| target.connect().await) };
        writer.progress().await?;
        Ok(writer)
    }

    /// Returns the writes acknowledged so far.
    pub(super) fn acknowledged(&self) -> Vec<Write> {
        self.writers.acknowledged().values.clone()
    }

    /// Waits for further acknowledgements, and returns all so far.
    pub(super) async fn progress(&self) -> Result<Vec<Write>> {
        self.writers.more_within(BOUND, PROGRESS).await?;
        Ok(self.acknowledged())
    }

    /// Ends a step, which began when the previous one ended. Waits for further acknowledgements, and checks the longest
    /// pause between them.
    pub(super) async fn end_step(&self, step: Step, description: &str) -> Result<()> {
        self.progress().await?;
        // Scenarios run side by side.
        let place = match &self.target {
            Target::Url(url) => url,
            Target::Service { namespace, .. } => namespace,
        };
        step.check(&format!("{place}, {description}"), self.writers.gap())
    }

    /// Checks that the cluster accepts writes and has lost none.
    pub(super) async fn finish(self) -> Result<()> {
        let writes = self.progress().await?;
        self.target.verify(&writes).await.map(drop)
    }
}

//! A client that writes a new key at a time and records the acknowledged ones.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_operator::manifest::{CERTIFICATE, CLIENT_PORT, KEY, TRUSTED};
use conclave_tests::{client::Client, cluster::eventually};
use conclave_wire::etcdserverpb as pb;
use k8s_openapi::api::core::v1::{Secret, Service};
use kube::Api;
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval, timeout},
};
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Identity};

use crate::test_cluster::BOUND;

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
        let range = pb::RangeRequest { key: "written/".into(), range_end: "written0".into(), ..Default::default() };
        let read = async || Ok(self.connect().await?.kv.range(range.clone()).await?.into_inner().kvs);
        let stored = eventually("response to a read", read).await?;
        let revisions: BTreeMap<_, _> = stored.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect();
        for Write { key, revision, .. } in writes {
            ensure!(revisions.get(key) == Some(revision), "the write of {key:?} at revision {revision} is lost");
        }
        let gap = writes.windows(2).map(|pair| pair[1].at - pair[0].at).max().context("too few writes")?;
        println!("        {} acknowledged writes kept; longest gap {:.1} s", writes.len(), gap.as_secs_f32());
        revisions.into_values().max().context("no keys")
    }
}

#[derive(Clone)]
pub(super) struct Write {
    key: Bytes,
    pub(super) revision: i64,
    at: Instant,
}

/// Writes until it is dropped. It has its own thread, because commands such as `helm` block the scenario's.
pub(super) struct Writer {
    target: Target,
    writes: watch::Receiver<Vec<Write>>,
}

impl Writer {
    pub(super) async fn start(target: Target) -> Result<Self> {
        let (log, writes) = watch::channel(Vec::new());
        let mut writer = Self { target: target.clone(), writes };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        thread::spawn(move || runtime.block_on(write(&target, &log)));
        writer.progress().await?;
        Ok(writer)
    }

    /// Returns the writes acknowledged so far.
    pub(super) fn acknowledged(&self) -> Vec<Write> {
        self.writes.borrow().clone()
    }

    /// Waits for further acknowledgements, and returns all so far.
    pub(super) async fn progress(&mut self) -> Result<Vec<Write>> {
        let goal = self.writes.borrow().len() + PROGRESS;
        let reached = timeout(BOUND, self.writes.wait_for(|writes| writes.len() >= goal)).await;
        Ok(reached.context("the cluster accepts no writes")??.clone())
    }

    /// Checks that the cluster accepts writes and has lost none.
    pub(super) async fn finish(mut self) -> Result<()> {
        let writes = self.progress().await?;
        self.target.verify(&writes).await.map(drop)
    }
}

async fn write(target: &Target, log: &watch::Sender<Vec<Write>>) {
    let (mut connection, mut ticker) = (None, interval(WRITE_INTERVAL));
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    for number in (0_u64..).take_while(|_| !log.is_closed()) {
        ticker.tick().await;
        let key = Bytes::from(format!("written/{number}"));
        let put = async {
            let mut client = match connection.take() {
                Some(client) => client,
                None => target.connect().await.ok()?,
            };
            let request = pb::PutRequest { key: key.clone(), value: key.clone(), ..Default::default() };
            let header = client.kv.put(request).await.ok()?.into_inner().header?;
            connection = Some(client);
            Some(header.revision)
        };
        if let Ok(Some(revision)) = timeout(REQUEST_TIMEOUT, put).await {
            log.send_modify(|writes| writes.push(Write { key, revision, at: Instant::now() }));
        }
    }
}

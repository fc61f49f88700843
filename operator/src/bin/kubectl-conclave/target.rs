//! The cluster that a command targets.

use std::path::PathBuf;

use clap::Args;
use conclave_operator::{
    api_client,
    control::{self, Observation},
    manifest::Names,
    members::UnreachableSince,
    observe::Objects,
    resource::ConclaveCluster,
};
use k8s_openapi::{NamespaceResourceScope, api::core::v1::Pod};
use kube::{Api, Client, Resource, ResourceExt};

use crate::{Done, forward::forward};

// Selects the Kubernetes context and namespace. clap would show a doc comment as the program's description.
#[derive(Args)]
pub(crate) struct ContextArgs {
    /// Namespace of the cluster [default: the context's namespace]
    #[arg(long, short, global = true)]
    namespace: Option<String>,
    /// kubeconfig context [default: the current context]
    #[arg(long, global = true)]
    context: Option<String>,
    /// kubeconfig file [default: the files in KUBECONFIG, or ~/.kube/config]
    #[arg(long, global = true, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
}

impl ContextArgs {
    /// Returns the flags that select the same Kubernetes cluster again.
    pub(crate) fn flags(&self) -> Vec<String> {
        let context = self.context.iter().map(|context| format!("--context={context}"));
        context.chain(self.kubeconfig.iter().map(|file| format!("--kubeconfig={}", file.display()))).collect()
    }
}

pub(crate) struct TargetCluster {
    pub(crate) client: Client,
    pub(crate) namespace: String,
    pub(crate) name: String,
}

impl TargetCluster {
    /// # Errors
    /// Fails if the cluster does not exist or access is denied.
    pub(crate) async fn find(place: &ContextArgs, name: String) -> Done<Self> {
        let client = api_client::connect(api_client::Options {
            kubeconfig: place.kubeconfig.as_deref(),
            context: place.context.as_deref(),
            read_timeout: None,
        })?;
        let namespace = place.namespace.clone().unwrap_or_else(|| client.default_namespace().to_owned());
        let target = Self { client, namespace, name };
        target.api::<ConclaveCluster>().get_opt(&target.name).await?.ok_or_else(|| target.missing())?;
        Ok(target)
    }

    pub(crate) fn missing(&self) -> String {
        let Self { name, namespace, .. } = self;
        format!(
            "there is no ConclaveCluster {name} in {namespace}; `kubectl get conclaveclusters --all-namespaces` lists all"
        )
    }

    pub(crate) fn api<K>(&self) -> Api<K>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
    {
        Api::namespaced(self.client.clone(), &self.namespace)
    }

    /// Observes the cluster as the operator does, but reaches members through the API server.
    ///
    /// # Errors
    /// Fails if access is denied or the state cannot be interpreted.
    pub(crate) async fn get(&self) -> Done<Observation> {
        let objects = control::read_namespaced(&self.client, &self.namespace, &self.name).await?;
        let objects = objects.ok_or_else(|| self.missing())?;
        // Nodes are cluster-scoped. A user who cannot read them still gets the rest.
        let nodes = control::nodes(&self.client, &objects.pods).await.unwrap_or_default();
        // With TLS, use the client certificate and the trust bundle if the user can read them.
        let names = Names::of(&objects.cluster);
        let mut secrets = Vec::from_iter(self.api().get(&names.client_secret()).await);
        if let Some(bundle) = &objects.cluster.spec.tls.trust_bundle {
            secrets.extend(self.api().get(&bundle.name).await);
        }

        let mut urls = Vec::new();
        for pod in objects.pods.iter().filter(|pod| runs(pod)) {
            let any_free_port = 0;
            let local_address = forward(self.api(), pod.name_any(), any_free_port).await?;
            urls.push(names.client_url_at(local_address));
        }
        Ok(Observation::query(urls, Objects { nodes, secrets, ..objects }, &mut UnreachableSince::default()).await?)
    }
}

fn runs(pod: &Pod) -> bool {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()) == Some("Running")
}

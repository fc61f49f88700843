//! Differences between Kubernetes installations, and Pod creation that allows for them.

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, PostParams},
};

use super::error::{FORBIDDEN, UNPROCESSABLE};
use crate::{manifest::omit_default_ids, resource::ConclaveCluster};

/// Detected once, when the operator starts.
#[derive(Clone, Copy)]
pub(super) struct Platform {
    /// OpenShift assigns user and group IDs from the range of each namespace.
    assigns_ids: bool,
    pub(super) may_list_nodes: bool,
}

impl Platform {
    pub(super) async fn detect(client: &Client) -> Result<Self, kube::Error> {
        let assigns_ids =
            client.list_api_groups().await?.groups.iter().any(|group| group.name == "security.openshift.io");
        let may_list_nodes = match Api::<Node>::all(client.clone()).list(&ListParams::default().limit(1)).await {
            Ok(_) => true,
            Err(kube::Error::Api(status)) if status.code == FORBIDDEN => false,
            Err(error) => return Err(error),
        };
        tracing::info!(openshift = assigns_ids, may_list_nodes, "detected platform");
        Ok(Self { assigns_ids, may_list_nodes })
    }

    /// Creates a Pod of this cluster.
    ///
    /// `default_resources` says that the operator chose the Pod's CPU and memory, because the user set none. The
    /// namespace's `LimitRange` may reject that choice. The Pod is then tried once more with the cluster's
    /// `spec.pod.resources`. If that is unset too, the namespace's defaults apply.
    pub(super) async fn create_pod(
        self,
        client: &Client,
        cluster: &ConclaveCluster,
        mut pod: Pod,
        default_resources: bool,
        params: &PostParams,
    ) -> Result<(), kube::Error> {
        if self.assigns_ids {
            omit_default_ids(cluster, &mut pod);
        }
        let pods: Api<Pod> = Api::namespaced(client.clone(), &cluster.namespace().unwrap_or_default());
        match pods.create(params, &pod).await {
            Err(kube::Error::Api(status)) if default_resources && [FORBIDDEN, UNPROCESSABLE].contains(&status.code) => {
                let spec = pod.spec.get_or_insert_default();
                // The containers after the first are the user's sidecars, which keep their resources.
                for container in spec.init_containers.iter_mut().flatten().chain(spec.containers.first_mut()) {
                    container.resources.clone_from(&cluster.spec.pod.resources);
                }
                pods.create(params, &pod).await.map(drop)
            }
            created => created.map(drop),
        }
    }
}

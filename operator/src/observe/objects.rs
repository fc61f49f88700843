//! Assembles a complete observation.

use std::{collections::BTreeMap, net::SocketAddr};

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret};
use kube::ResourceExt;

use super::{
    desired, disks, members,
    operations::{recovery, requests},
    pods, restores, status,
};
use crate::{
    manifest::{CLIENT_PORT, Names, cluster_of, is_terminal, serial_of},
    members::{MemberResponses, UnreachableSince},
    plan::{Desired, Observed, Serial, Stage},
    resource::{ConclaveCluster, ConclaveOperation, ConclaveUser, Unreadable},
};

/// The Kubernetes objects of one cluster. It contains private keys, so it does not implement `Debug`.
#[derive(Clone)]
pub struct Objects {
    pub cluster: ConclaveCluster,
    pub pods: Vec<Pod>,
    pub claims: Vec<PersistentVolumeClaim>,
    /// The labelled Secrets that the cluster [uses](Self::uses), including externally managed ones.
    pub secrets: Vec<Secret>,
    /// The operations that target the cluster.
    pub operations: Vec<ConclaveOperation>,
    /// The users declared for the cluster.
    pub users: Vec<ConclaveUser>,
    /// Nodes by name, including every existing node that hosts one of the Pods.
    pub nodes: BTreeMap<String, Node>,
}

impl Objects {
    /// Returns the members' client URLs. They use IP addresses, because DNS lags behind Pods.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.client_urls().into_values().flatten().collect()
    }

    /// Returns each Pod's client URL, or `None` for a Pod without an address.
    #[must_use]
    pub fn client_urls(&self) -> BTreeMap<Serial, Option<String>> {
        let url = |pod: &Pod| {
            // A terminal Pod still shows its address, which may belong to another Pod by now.
            if is_terminal(pod) {
                return None;
            }
            let ip = pod.status.as_ref()?.pod_ip.as_deref()?.parse().ok()?;
            Some(Names::of(&self.cluster).client_url_at(SocketAddr::new(ip, CLIENT_PORT)))
        };
        self.pods.iter().filter_map(|pod| Some((serial_of(&pod.metadata)?, url(pod)))).collect()
    }

    #[must_use]
    pub fn secret(&self, name: &str) -> Option<&Secret> {
        self.secrets.iter().find(|secret| secret.name_any() == name)
    }

    /// Returns the user-provided Secrets that the operator has to read.
    pub(crate) fn named_secrets(&self) -> impl Iterator<Item = &String> {
        let spec = &self.cluster.spec;
        let passwords = self.users.iter().map(|user| &user.spec.password_secret).chain([&spec.root_password_secret]);
        let keys = passwords.chain([&spec.tls.trust_bundle]).flatten();
        keys.map(|key| &key.name).chain(spec.tls.secrets.iter().map(|tls| &tls.client))
    }

    /// Returns whether a labelled Secret belongs to the cluster, or is named by it or by one of its users. A restored
    /// cluster shares such Secrets with the original, and the label can name only one of them.
    #[must_use]
    pub fn uses(&self, secret: &Secret) -> bool {
        secret.metadata.namespace == self.cluster.metadata.namespace
            && (cluster_of(&secret.metadata) == self.cluster.metadata.name.as_deref()
                || self.named_secrets().any(|name| secret.metadata.name.as_ref() == Some(name)))
    }

    /// Builds the planner's input. `responses` must already be recorded in `unreachable`.
    ///
    /// # Errors
    /// Fails if the state cannot be interpreted.
    pub fn observed(
        &self,
        now_s: u64,
        responses: &MemberResponses,
        unreachable: &UnreachableSince,
    ) -> Result<Observed, Unreadable> {
        let recovery = recovery(&self.cluster, &self.operations, now_s)?;
        // Refuse disks that were copied from another namespace or used with another TLS setting, because their members
        // would contact the original peers. Deleting the cluster must remain possible.
        if self.cluster.metadata.deletion_timestamp.is_none() {
            disks::check_origin(&self.cluster, &self.claims)?;
        }

        let status = status(&self.cluster)?;
        let mut disks = disks(&self.cluster, &self.claims)?;
        // A new resource adopts the claims of an earlier cluster. Old claims have no label with the cluster
        // ID, so take it from the member that runs on the claim.
        if status.stage == Stage::New && responses.clusters.len() == 1 {
            for disk in
                disks.values_mut().filter(|disk| disk.member.is_some_and(|id| responses.infos.contains_key(&id)))
            {
                disk.cluster = disk.cluster.or(responses.clusters.first().copied());
            }
        }

        let mut observed = Observed {
            now_s,
            desired: Desired { recovery, requests: requests(self), ..desired(&self.cluster)? },
            status,
            disks,
            pods: pods(&self.cluster, &self.pods, &self.nodes)?,
            cluster: members(&self.cluster, now_s, responses, unreachable),
            // `self.nodes` has only the nodes with members. A caller that can list all nodes fills this in.
            nodes: Vec::new(),
        };
        members::doubt_silence(Names::of(&self.cluster), &mut observed);
        observed.desired.restore = restores::request(self, &observed)?;
        Ok(observed)
    }
}

//! One look, as a whole.

use std::{collections::BTreeMap, net::SocketAddr};

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret};
use kube::ResourceExt;

use super::{
    disks, members,
    operations::{recovery, requests},
    pods, status, wanted,
};
use crate::{
    manifest::{CLIENT_PORT, Names, is_terminal, serial_of},
    members::{Answers, Silences},
    plan::{Observed, Serial, Stage, Wanted},
    resource::{ConclaveCluster, ConclaveOperation, ConclaveUser, Unreadable},
};

/// What Kubernetes holds for one cluster. It has keys in it, so it cannot be printed.
#[derive(Clone)]
pub struct Objects {
    pub cluster: ConclaveCluster,
    pub pods: Vec<Pod>,
    pub claims: Vec<PersistentVolumeClaim>,
    /// Those with the label of the cluster, whoever fills them.
    pub secrets: Vec<Secret>,
    /// That people want done to it.
    pub operations: Vec<ConclaveOperation>,
    /// Who is to have rights in it.
    pub users: Vec<ConclaveUser>,
    /// By name; at least those that its Pods are on, if they exist.
    pub nodes: BTreeMap<String, Node>,
}

impl Objects {
    /// Where its members can be asked, by address: names follow later than Pods.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.doors().into_values().flatten().collect()
    }

    /// The same for each Pod. None: it has no address.
    #[must_use]
    pub fn doors(&self) -> BTreeMap<Serial, Option<String>> {
        let url = |pod: &Pod| {
            // A terminal Pod still shows its address, which may belong to another Pod by now.
            let ip = pod.status.as_ref().filter(|_| !is_terminal(pod))?.pod_ip.as_deref()?.parse().ok()?;
            Some(Names::of(&self.cluster).client_url_at(SocketAddr::new(ip, CLIENT_PORT)))
        };
        self.pods.iter().filter_map(|pod| Some((serial_of(&pod.metadata)?, url(pod)))).collect()
    }

    #[must_use]
    pub fn secret(&self, name: &str) -> Option<&Secret> {
        self.secrets.iter().find(|secret| secret.name_any() == name)
    }

    /// `silences`: with these answers noted in them.
    ///
    /// # Errors
    /// If something cannot be understood.
    pub fn observed(&self, now_s: u64, answers: &Answers, silences: &Silences) -> Result<Observed, Unreadable> {
        let recovery = recovery(&self.cluster, &self.operations, now_s)?;
        if self.cluster.metadata.deletion_timestamp.is_none() {
            disks::check_origin(Names::of(&self.cluster), &self.claims)?;
        }
        let (status, mut disks) = (status(&self.cluster)?, disks(&self.claims)?);
        // To adopt a claim that has no cluster ID, take the ID from the member that runs on it.
        if status.stage == Stage::New && answers.clusters.len() == 1 {
            for disk in disks.values_mut().filter(|disk| disk.member.is_some_and(|id| answers.infos.contains_key(&id)))
            {
                disk.cluster = disk.cluster.or(answers.clusters.first().copied());
            }
        }
        Ok(Observed {
            now_s,
            wanted: Wanted { recovery, requests: requests(self), ..wanted(&self.cluster)? },
            status,
            disks,
            pods: pods(&self.pods, &self.nodes)?,
            cluster: members(&self.cluster, now_s, answers, silences),
        })
    }
}

//! The host names and addresses in the member certificate.

use std::{collections::BTreeSet, net::IpAddr};

use kube::ResourceExt;

use crate::{manifest::Names, resource::ConclaveCluster};

/// Returns every name that a client may use, with and without the namespace and the cluster domain.
pub(super) fn hosts(cluster: &ConclaveCluster, domain: &str) -> BTreeSet<String> {
    let service = cluster.name_any();
    let peers = Names::of(cluster).peers();
    let namespace = cluster.namespace().unwrap_or_default();
    let mut hosts = BTreeSet::from([service, peers.clone()]);
    hosts.extend((cluster.spec.read_replicas > 0).then(|| Names::of(cluster).read_service()));
    hosts.extend(Names::of(cluster).zookeeper_services());
    for name in hosts.clone().into_iter().chain([format!("*.{peers}")]) {
        hosts.extend(["", ".svc", &format!(".svc.{domain}")].map(|suffix| format!("{name}.{namespace}{suffix}")));
    }

    hosts.extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    // Normalize addresses as certificate parsing does, or every reconciliation would see a mismatch.
    let normalize = |host: &String| host.parse::<IpAddr>().map_or_else(|_| host.clone(), |address| address.to_string());
    hosts.extend(cluster.spec.tls.hosts.iter().map(normalize));
    hosts
}

/// Extracts the Kubernetes cluster domain from a Pod's `resolv.conf`.
#[must_use]
pub fn domain(resolv_conf: &str) -> &str {
    let searched = resolv_conf.lines().filter_map(|line| line.strip_prefix("search")).flat_map(str::split_whitespace);
    let mut domains = searched.filter_map(|domain| domain.strip_prefix("svc."));
    domains.next().map_or("cluster.local", |domain| domain.trim_end_matches('.'))
}

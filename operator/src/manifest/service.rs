//! Names for members and clients, and how many members an eviction must leave.

use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort, ServiceSpec},
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;

use super::{
    CLIENT_PORT, PEER_PORT,
    labels::{Names, add_labels, matching},
};
use crate::resource::{ConclaveCluster, ServiceType};

fn port(name: &str, port: u16) -> ServicePort {
    let target_port = Some(IntOrString::String(name.to_owned()));
    ServicePort { name: Some(name.to_owned()), port: port.into(), target_port, ..ServicePort::default() }
}

fn ip_families(cluster: &ConclaveCluster) -> ServiceSpec {
    let service = &cluster.spec.service;
    let ip_families = Some(service.ip_families.clone()).filter(|families| !families.is_empty());
    ServiceSpec { ip_family_policy: service.ip_family_policy.clone(), ip_families, ..ServiceSpec::default() }
}

/// Gives each member a host name, from the moment when its Pod has an address: members need each other to become ready.
#[must_use]
pub fn peers(cluster: &ConclaveCluster) -> Service {
    let names = Names::of(cluster);
    let spec = ServiceSpec {
        cluster_ip: Some("None".to_owned()),
        publish_not_ready_addresses: Some(true),
        selector: Some(names.selector()),
        ports: Some(vec![port("peer", PEER_PORT), port("client", CLIENT_PORT)]),
        ..ip_families(cluster)
    };
    Service { metadata: names.owned(names.peers()), spec: Some(spec), status: None }
}

/// Where clients find those that serve: members with a vote that hear from a leader, and never one that may begin a cluster.
#[must_use]
pub fn clients(cluster: &ConclaveCluster) -> Service {
    let names = Names::of(cluster);
    let asked = &cluster.spec.service;
    let mut metadata = names.owned(cluster.name_any());
    metadata.annotations = (!asked.annotations.is_empty()).then(|| asked.annotations.clone());
    add_labels(&mut metadata, &asked.labels);
    let kind = match asked.kind {
        ServiceType::ClusterIP => "ClusterIP",
        ServiceType::NodePort => "NodePort",
        ServiceType::LoadBalancer => "LoadBalancer",
    };
    let spec = ServiceSpec {
        type_: Some(kind.to_owned()),
        load_balancer_source_ranges: Some(asked.load_balancer_source_ranges.clone())
            .filter(|ranges| !ranges.is_empty()),
        selector: Some(names.of_those_that_serve()),
        ports: Some(vec![port("client", CLIENT_PORT)]),
        ..ip_families(cluster)
    };
    Service { metadata, spec: Some(spec), status: None }
}

/// `min_available`: see [`crate::plan::min_available`]. Pods that are not ready may always be evicted: they are no part of a
/// majority, and a node with one could not be drained otherwise.
#[must_use]
pub fn budget(cluster: &ConclaveCluster, min_available: i32) -> PodDisruptionBudget {
    let names = Names::of(cluster);
    let spec = PodDisruptionBudgetSpec {
        min_available: Some(IntOrString::Int(min_available)),
        selector: Some(matching(names.of_those_that_serve())),
        unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
        ..PodDisruptionBudgetSpec::default()
    };
    PodDisruptionBudget { metadata: names.owned(cluster.name_any()), spec: Some(spec), status: None }
}

//! Builds the Services and the disruption budget.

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

/// Builds the headless Service. It publishes unready Pods, because members need each other to become ready.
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

/// Builds the client Service. It routes to voters that have a leader, and never to a Pod that may bootstrap a cluster.
#[must_use]
pub fn clients(cluster: &ConclaveCluster) -> Service {
    let names = Names::of(cluster);
    let requested = &cluster.spec.service;
    let mut metadata = names.owned(cluster.name_any());
    metadata.annotations = (!requested.annotations.is_empty()).then(|| requested.annotations.clone());
    add_labels(&mut metadata, &requested.labels);
    let kind = match requested.kind {
        ServiceType::ClusterIP => "ClusterIP",
        ServiceType::NodePort => "NodePort",
        ServiceType::LoadBalancer => "LoadBalancer",
    };
    let spec = ServiceSpec {
        type_: Some(kind.to_owned()),
        load_balancer_source_ranges: Some(requested.load_balancer_source_ranges.clone())
            .filter(|ranges| !ranges.is_empty()),
        selector: Some(names.serving_selector()),
        ports: Some(vec![port("client", CLIENT_PORT)]),
        ..ip_families(cluster)
    };
    Service { metadata, spec: Some(spec), status: None }
}

/// Builds the disruption budget (see [`crate::plan::min_available`]). Unready Pods may always be evicted: they add
/// nothing to the quorum and would otherwise block node drains.
#[must_use]
pub fn budget(cluster: &ConclaveCluster, min_available: i32) -> PodDisruptionBudget {
    let names = Names::of(cluster);
    let spec = PodDisruptionBudgetSpec {
        min_available: Some(IntOrString::Int(min_available)),
        selector: Some(matching(names.serving_selector())),
        unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
        ..PodDisruptionBudgetSpec::default()
    };
    PodDisruptionBudget { metadata: names.owned(cluster.name_any()), spec: Some(spec), status: None }
}

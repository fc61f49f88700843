//! Builds the Services and the disruption budget.

use std::collections::BTreeSet;

use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort, ServiceSpec},
        policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;

use super::{
    front_ends,
    labels::{Names, READ_REPLICA, SERIAL, SERVES, add_labels, matching},
    ports::{CLIENT, PEER, Port},
};
use crate::{
    plan::Serial,
    resource::{Auth, ConclaveCluster, ServiceType},
};

const DNS_SERVICE_PORT: i32 = 53;
/// The maximum of `spec.replicas`.
const MAX_VOTERS: usize = 9;

/// Returns the settings that all Services of a cluster share.
fn base_spec(cluster: &ConclaveCluster) -> ServiceSpec {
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
        ports: Some(vec![PEER.in_service(), CLIENT.in_service()]),
        ..base_spec(cluster)
    };
    Service { metadata: names.owned_meta(names.peers()), spec: Some(spec), status: None }
}

/// Builds the client Service. It routes to voters that have a leader, and never to a Pod that may bootstrap a cluster.
#[must_use]
pub fn clients(cluster: &ConclaveCluster) -> Service {
    let names = Names::of(cluster);
    let requested = &cluster.spec.service;
    let mut metadata = names.owned_meta(cluster.name_any());
    metadata.annotations = (!requested.annotations.is_empty()).then(|| requested.annotations.clone());
    add_labels(&mut metadata, &requested.labels);
    let kind = match requested.kind {
        ServiceType::ClusterIP => "ClusterIP",
        ServiceType::NodePort => "NodePort",
        ServiceType::LoadBalancer => "LoadBalancer",
    };
    // The ranges do not apply to node ports, and a network policy must see the callers' own addresses.
    let relies_on_ranges = requested.kind == ServiceType::LoadBalancer
        && !requested.load_balancer_source_ranges.is_empty()
        && has_open_port(cluster);
    let spec = ServiceSpec {
        type_: Some(kind.to_owned()),
        allocate_load_balancer_node_ports: relies_on_ranges.then_some(false),
        external_traffic_policy: relies_on_ranges.then(|| "Local".to_owned()),
        load_balancer_source_ranges: Some(requested.load_balancer_source_ranges.clone())
            .filter(|ranges| !ranges.is_empty()),
        selector: Some(names.role_selector(SERVES)),
        ports: Some([CLIENT].into_iter().chain(front_ends::ports(cluster)).map(Port::in_service).collect()),
        ..base_spec(cluster)
    };
    Service { metadata, spec: Some(spec), status: None }
}

/// Returns whether a port of the client Service has neither TLS nor authentication.
fn has_open_port(cluster: &ConclaveCluster) -> bool {
    let has_plaintext_port = cluster.spec.discovery.plaintext || cluster.spec.zookeeper.plaintext;
    // While the state is unknown, as in a new or restored cluster, `auth: Enabled` makes the members refuse clients.
    let observed = cluster.status.as_ref().and_then(|status| status.auth_enabled);
    let has_auth = observed.unwrap_or(cluster.spec.auth == Auth::Enabled);
    !Names::of(cluster).has_tls() || (has_plaintext_port && !has_auth)
}

/// Builds the Service that routes to the read replicas, if the spec has any.
#[must_use]
pub fn read_service(cluster: &ConclaveCluster) -> Option<Service> {
    let name = Names::of(cluster).read_service();
    let ports = [CLIENT].into_iter().chain(cluster.spec.zookeeper.enabled.then_some(front_ends::ZOOKEEPER));
    (cluster.spec.read_replicas > 0)
        .then(|| internal_service(cluster, name, READ_REPLICA, ports.map(Port::in_service).collect()))
}

/// Returns the names `NAME-zk0` to `NAME-zk8`, each with the Service to apply, or `None` if it should not exist.
///
/// A ZooKeeper client has a fixed list of addresses, and tries the next when its connection fails. Pod names change
/// when members are replaced, so the list names these Services instead. Each selects one voter, so that the next
/// address leads to another member.
#[must_use]
pub fn zookeeper_services(cluster: &ConclaveCluster, voters: &BTreeSet<Serial>) -> Vec<(String, Option<Service>)> {
    let names = Names::of(cluster);
    let desired = names.zookeeper_services();
    let build = |(number, serial): (usize, &Serial)| {
        let service = desired.get(number).map(|name| {
            let mut service = internal_service(cluster, name.clone(), SERVES, vec![front_ends::ZOOKEEPER.in_service()]);
            let selector = service.spec.get_or_insert_default().selector.get_or_insert_default();
            selector.insert(SERIAL.to_owned(), serial.0.to_string());
            service
        });
        (names.zookeeper_service(number), service)
    };

    // With fewer voters than names, several names select the same voter. Without voters, the result is empty.
    voters.iter().cycle().take(MAX_VOTERS).enumerate().map(build).collect()
}

/// Builds the DNS Service, if DNS is enabled. Queries carry no credentials, so they stay off the client Service, which may
/// be a load balancer.
#[must_use]
pub fn dns(cluster: &ConclaveCluster) -> Option<Service> {
    if !cluster.spec.discovery.dns {
        return None;
    }
    let ports = front_ends::DNS.map(|port| ServicePort { port: DNS_SERVICE_PORT, ..port.in_service() });
    Some(internal_service(cluster, Names::of(cluster).dns_service(), SERVES, ports.into()))
}

/// Builds a `ClusterIP` Service for the Pods that have the label `role`.
fn internal_service(cluster: &ConclaveCluster, name: String, role: &str, ports: Vec<ServicePort>) -> Service {
    let names = Names::of(cluster);
    let spec = ServiceSpec { selector: Some(names.role_selector(role)), ports: Some(ports), ..base_spec(cluster) };
    Service { metadata: names.owned_meta(name), spec: Some(spec), status: None }
}

/// Builds the disruption budget (see [`crate::plan::min_available`]). Unready Pods may always be evicted: they add
/// nothing to the quorum and would otherwise block node drains.
#[must_use]
pub fn budget(cluster: &ConclaveCluster, min_available: i32) -> PodDisruptionBudget {
    let names = Names::of(cluster);
    let spec = PodDisruptionBudgetSpec {
        min_available: Some(IntOrString::Int(min_available)),
        selector: Some(matching(names.role_selector(SERVES))),
        unhealthy_pod_eviction_policy: Some("AlwaysAllow".to_owned()),
        ..PodDisruptionBudgetSpec::default()
    };
    PodDisruptionBudget { metadata: names.owned_meta(cluster.name_any()), spec: Some(spec), status: None }
}

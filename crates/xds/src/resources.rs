//! Builds the resources of a service. Each is encoded as one `resources` field of a response, so that a response is
//! their concatenation.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use conclave_registry::{Host, Instance, Service};
use prost::Message;

use crate::envoy;

pub(crate) const LISTENER: &str = "type.googleapis.com/envoy.config.listener.v3.Listener";
pub(crate) const CLUSTER: &str = "type.googleapis.com/envoy.config.cluster.v3.Cluster";
pub(crate) const ENDPOINTS: &str = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment";
const CONNECTION_MANAGER: &str =
    "type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager";
const ROUTER: &str = "type.googleapis.com/envoy.extensions.filters.http.router.v3.Router";
const HTTP_OPTIONS: &str = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";

/// Clients reject weights whose sum exceeds 32 bits, and grpc-java's are signed.
const MAX_TOTAL_WEIGHT: u64 = 1 << 30;

fn any(type_url: &str, message: &impl Message) -> envoy::Any {
    envoy::Any { type_url: type_url.to_owned(), value: message.encode_to_vec() }
}

fn resource(type_url: &str, message: &impl Message) -> Bytes {
    envoy::DiscoveryResponse { resources: vec![any(type_url, message)], ..Default::default() }.encode_to_vec().into()
}

/// A listener that routes every call to the cluster of the same name. Its routes are inline, so RDS is not needed.
pub(crate) fn listener(name: &str) -> Bytes {
    // Instances have their own ports, so the one in `xds:///web:80` means nothing.
    let cluster = match name.rsplit_once(':') {
        Some((service, port)) if port.parse::<u16>().is_ok() => service.to_owned(),
        _ => name.to_owned(),
    };
    let route = envoy::Route {
        r#match: Some(envoy::RouteMatch { prefix: "/".to_owned() }),
        route: Some(envoy::RouteAction { cluster }),
    };
    let host = envoy::VirtualHost { name: name.to_owned(), domains: vec!["*".to_owned()], routes: vec![route] };
    let manager = envoy::HttpConnectionManager {
        route_config: Some(envoy::RouteConfiguration { name: name.to_owned(), virtual_hosts: vec![host] }),
        http_filters: vec![envoy::HttpFilter { name: "router".to_owned(), typed_config: Some(any(ROUTER, &())) }],
    };
    let api_listener = Some(envoy::ApiListener { api_listener: Some(any(CONNECTION_MANAGER, &manager)) });
    resource(LISTENER, &envoy::Listener { name: name.to_owned(), api_listener })
}

/// Whether every instance has a label `protocol` that asks for HTTP/2. Envoy speaks one protocol to a whole cluster, so a
/// single new instance must not switch it for the others.
pub(crate) fn speaks_http2(service: &Service) -> bool {
    let is_labelled = |instance: &Arc<Instance>| {
        instance.meta.iter().any(|(name, value)| matches!((&**name, &**value), ("protocol", "grpc" | "http2")))
    };
    service.instances().iter().all(is_labelled)
}

/// A round-robin cluster whose endpoints come over the same stream.
pub(crate) fn cluster(name: &str, speaks_http2: bool) -> Bytes {
    let eds_config = Some(envoy::ConfigSource { ads: Some(()), resource_api_version: envoy::API_V3 });
    let eds_cluster_config = Some(envoy::EdsClusterConfig { eds_config });
    let mut cluster =
        envoy::Cluster { name: name.to_owned(), r#type: envoy::EDS, eds_cluster_config, ..Default::default() };

    if speaks_http2 {
        let explicit_http_config = Some(envoy::ExplicitHttpConfig { http2_protocol_options: Some(()) });
        let options =
            any(&format!("type.googleapis.com/{HTTP_OPTIONS}"), &envoy::HttpProtocolOptions { explicit_http_config });
        cluster.typed_extension_protocol_options.insert(HTTP_OPTIONS.to_owned(), options);
    }
    resource(CLUSTER, &cluster)
}

/// An unknown service has no endpoints, so calls fail at once and do not wait for the resource to appear.
pub(crate) fn endpoints(name: &str, service: Option<&Service>) -> Bytes {
    let encode = |instances: &[Arc<Instance>]| {
        let assignment =
            envoy::ClusterLoadAssignment { cluster_name: name.to_owned(), endpoints: localities(instances) };
        resource(ENDPOINTS, &assignment)
    };
    match service {
        Some(service) => Bytes::clone(&service.cached(name.as_bytes(), |service| encode(service.instances()))),
        None => encode(&[]),
    }
}

/// Clients reject the whole update if one endpoint has a host name.
fn socket_address(instance: &Instance) -> Option<SocketAddr> {
    let ip = match &instance.host {
        Host::Ip(ip) => *ip,
        Host::Name(name) if name.eq_ignore_ascii_case("localhost") => Ipv4Addr::LOCALHOST.into(),
        Host::Name(_) => return None,
    };
    (instance.port != 0).then_some(SocketAddr::new(ip, instance.port))
}

/// Groups the serving instances into localities, one for each combination of zone and weight.
///
/// gRPC's round robin uses only the weights of localities, and by default Envoy uses only those of endpoints. So both
/// are set. For example, instances with the weights 1, 1 and 5 in one zone become a locality of weight 2 with two
/// endpoints, and a locality of weight 5 with one.
fn localities(instances: &[Arc<Instance>]) -> Vec<envoy::LocalityLbEndpoints> {
    // Clients also reject an address that occurs twice.
    let serving = instances.iter().filter(|instance| instance.effective_weight() > 0);
    let by_address: BTreeMap<_, _> =
        serving.filter_map(|instance| Some((socket_address(instance)?, instance))).collect();
    let total: u64 = by_address.values().map(|instance| u64::from(instance.effective_weight())).sum();
    // Scales the weights down if their sum is too large. Otherwise it is 1.
    let divisor = total.div_ceil(MAX_TOTAL_WEIGHT);

    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for (address, instance) in by_address {
        let socket_address =
            Some(envoy::SocketAddress { address: address.ip().to_string(), port_value: address.port().into() });
        let endpoint = Some(envoy::Endpoint { address: Some(envoy::Address { socket_address }) });
        let weight = u64::from(instance.effective_weight());
        let load_balancing_weight = u32::try_from(weight.div_ceil(divisor)).ok();
        groups.entry((&instance.zone, weight)).or_default().push(envoy::LbEndpoint { endpoint, load_balancing_weight });
    }

    let localities = groups.into_iter().map(|((zone, weight), lb_endpoints)| envoy::LocalityLbEndpoints {
        locality: Some(envoy::Locality { zone: zone.to_string(), sub_zone: format!("weight-{weight}") }),
        load_balancing_weight: u32::try_from((weight * lb_endpoints.len() as u64).div_ceil(divisor)).ok(),
        lb_endpoints,
    });
    localities.collect()
}

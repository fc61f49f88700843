//! The messages and fields of Envoy's v3 API that Conclave uses. The complete API is megabytes of generated code.

use std::collections::BTreeMap;

use prost::Message;

/// `Cluster.DiscoveryType.EDS`
pub(crate) const EDS: i32 = 3;
/// `ApiVersion.V3`
pub(crate) const API_V3: i32 = 2;

/// `envoy.service.discovery.v3.DiscoveryRequest`
#[derive(Message)]
pub(crate) struct DiscoveryRequest {
    #[prost(string, repeated, tag = "3")]
    pub(crate) resource_names: Vec<String>,
    #[prost(string, tag = "4")]
    pub(crate) type_url: String,
    #[prost(message, optional, tag = "6")]
    pub(crate) error_detail: Option<ErrorDetail>,
}

/// `google.rpc.Status`
#[derive(Message)]
pub(crate) struct ErrorDetail {
    #[prost(string, tag = "2")]
    pub(crate) message: String,
}

/// `envoy.service.discovery.v3.DiscoveryResponse`
#[derive(Message)]
pub(crate) struct DiscoveryResponse {
    #[prost(string, tag = "1")]
    pub(crate) version_info: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) resources: Vec<Any>,
    #[prost(string, tag = "4")]
    pub(crate) type_url: String,
    #[prost(string, tag = "5")]
    pub(crate) nonce: String,
}

/// `google.protobuf.Any`
#[derive(Message, PartialEq)]
pub(crate) struct Any {
    #[prost(string, tag = "1")]
    pub(crate) type_url: String,
    #[prost(bytes, tag = "2")]
    pub(crate) value: Vec<u8>,
}

/// `envoy.config.listener.v3.Listener`
#[derive(Message)]
pub(crate) struct Listener {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, optional, tag = "19")]
    pub(crate) api_listener: Option<ApiListener>,
}

/// `envoy.config.listener.v3.ApiListener`
#[derive(Message)]
pub(crate) struct ApiListener {
    #[prost(message, optional, tag = "1")]
    pub(crate) api_listener: Option<Any>,
}

/// `envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager`
#[derive(Message)]
pub(crate) struct HttpConnectionManager {
    #[prost(message, optional, tag = "4")]
    pub(crate) route_config: Option<RouteConfiguration>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) http_filters: Vec<HttpFilter>,
}

/// `envoy.extensions.filters.network.http_connection_manager.v3.HttpFilter`
#[derive(Message)]
pub(crate) struct HttpFilter {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, optional, tag = "4")]
    pub(crate) typed_config: Option<Any>,
}

/// `envoy.config.route.v3.RouteConfiguration`
#[derive(Message)]
pub(crate) struct RouteConfiguration {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) virtual_hosts: Vec<VirtualHost>,
}

/// `envoy.config.route.v3.VirtualHost`
#[derive(Message)]
pub(crate) struct VirtualHost {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, repeated, tag = "2")]
    pub(crate) domains: Vec<String>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) routes: Vec<Route>,
}

/// `envoy.config.route.v3.Route`
#[derive(Message)]
pub(crate) struct Route {
    #[prost(message, optional, tag = "1")]
    pub(crate) r#match: Option<RouteMatch>,
    #[prost(message, optional, tag = "2")]
    pub(crate) route: Option<RouteAction>,
}

/// `envoy.config.route.v3.RouteMatch`
#[derive(Message)]
pub(crate) struct RouteMatch {
    #[prost(string, tag = "1")]
    pub(crate) prefix: String,
}

/// `envoy.config.route.v3.RouteAction`
#[derive(Message)]
pub(crate) struct RouteAction {
    #[prost(string, tag = "1")]
    pub(crate) cluster: String,
}

/// `envoy.config.cluster.v3.Cluster`
#[derive(Message)]
pub(crate) struct Cluster {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(int32, tag = "2")]
    pub(crate) r#type: i32,
    #[prost(message, optional, tag = "3")]
    pub(crate) eds_cluster_config: Option<EdsClusterConfig>,
    #[prost(btree_map = "string, message", tag = "36")]
    pub(crate) typed_extension_protocol_options: BTreeMap<String, Any>,
}

/// `envoy.extensions.upstreams.http.v3.HttpProtocolOptions`
#[derive(Message)]
pub(crate) struct HttpProtocolOptions {
    #[prost(message, optional, tag = "3")]
    pub(crate) explicit_http_config: Option<ExplicitHttpConfig>,
}

/// `envoy.extensions.upstreams.http.v3.HttpProtocolOptions.ExplicitHttpConfig`
#[derive(Message)]
pub(crate) struct ExplicitHttpConfig {
    #[prost(message, optional, tag = "2")]
    pub(crate) http2_protocol_options: Option<()>,
}

/// `envoy.config.cluster.v3.Cluster.EdsClusterConfig`
#[derive(Message)]
pub(crate) struct EdsClusterConfig {
    #[prost(message, optional, tag = "1")]
    pub(crate) eds_config: Option<ConfigSource>,
}

/// `envoy.config.core.v3.ConfigSource`
#[derive(Message)]
pub(crate) struct ConfigSource {
    #[prost(message, optional, tag = "3")]
    pub(crate) ads: Option<()>,
    #[prost(int32, tag = "6")]
    pub(crate) resource_api_version: i32,
}

/// `envoy.config.endpoint.v3.ClusterLoadAssignment`
#[derive(Message)]
pub(crate) struct ClusterLoadAssignment {
    #[prost(string, tag = "1")]
    pub(crate) cluster_name: String,
    #[prost(message, repeated, tag = "2")]
    pub(crate) endpoints: Vec<LocalityLbEndpoints>,
}

/// `envoy.config.endpoint.v3.LocalityLbEndpoints`
#[derive(Message)]
pub(crate) struct LocalityLbEndpoints {
    #[prost(message, optional, tag = "1")]
    pub(crate) locality: Option<Locality>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) lb_endpoints: Vec<LbEndpoint>,
    #[prost(message, optional, tag = "3")]
    pub(crate) load_balancing_weight: Option<u32>,
}

/// `envoy.config.core.v3.Locality`
#[derive(Message)]
pub(crate) struct Locality {
    #[prost(string, tag = "2")]
    pub(crate) zone: String,
    #[prost(string, tag = "3")]
    pub(crate) sub_zone: String,
}

/// `envoy.config.endpoint.v3.LbEndpoint`
#[derive(Message)]
pub(crate) struct LbEndpoint {
    #[prost(message, optional, tag = "1")]
    pub(crate) endpoint: Option<Endpoint>,
    #[prost(message, optional, tag = "4")]
    pub(crate) load_balancing_weight: Option<u32>,
}

/// `envoy.config.endpoint.v3.Endpoint`
#[derive(Message)]
pub(crate) struct Endpoint {
    #[prost(message, optional, tag = "1")]
    pub(crate) address: Option<Address>,
}

/// `envoy.config.core.v3.Address`
#[derive(Message)]
pub(crate) struct Address {
    #[prost(message, optional, tag = "1")]
    pub(crate) socket_address: Option<SocketAddress>,
}

/// `envoy.config.core.v3.SocketAddress`
#[derive(Message)]
pub(crate) struct SocketAddress {
    #[prost(string, tag = "2")]
    pub(crate) address: String,
    #[prost(uint32, tag = "3")]
    pub(crate) port_value: u32,
}

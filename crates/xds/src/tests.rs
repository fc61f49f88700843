//! Tests of the protocol's rules. The cluster tests use a real client.

use conclave_registry::Catalog;
use conclave_wire::conclave::v1::ServiceInstance;
use prost::Message;

use crate::{
    envoy::{ClusterLoadAssignment, DiscoveryRequest, DiscoveryResponse},
    resources::{self, CLUSTER, ENDPOINTS, LISTENER},
    subscriptions::Subscriptions,
};

/// The weight and the number of endpoints of each locality, for instances with these hosts and weights.
fn localities(instances: &[(&str, u32)]) -> Vec<(u32, usize)> {
    let instances = instances.iter().enumerate().map(|(id, (host, weight))| {
        let (service, id, host) = ("web".into(), id.to_string(), host.to_string());
        ServiceInstance { service, id, host, port: 80, weight: Some(*weight), ..Default::default() }.try_into().unwrap()
    });
    let service = Catalog::from_instances(1, instances).service("web");
    let response = DiscoveryResponse::decode(resources::endpoints("web", service.as_deref())).unwrap();
    let assignment = ClusterLoadAssignment::decode(&response.resources[0].value[..]).unwrap();
    for group in &assignment.endpoints {
        let sum: u32 = group.lb_endpoints.iter().filter_map(|endpoint| endpoint.load_balancing_weight).sum();
        assert_eq!(group.load_balancing_weight, Some(sum), "Envoy and gRPC get the same weights");
    }
    assignment.endpoints.iter().map(|group| (group.load_balancing_weight.unwrap(), group.lb_endpoints.len())).collect()
}

#[test]
fn endpoints_contain_nothing_that_clients_reject() {
    assert_eq!(localities(&[("10.0.0.1", 2), ("::2", 2), ("localhost", 3)]), [(4, 2), (3, 1)]);
    assert_eq!(localities(&[("10.0.0.1", 1), ("10.0.0.1", 1), ("10.0.0.2", 0), ("name", 1)]), [(1, 1)]);
    assert_eq!(localities(&[("::1", 1), ("::2", u32::MAX), ("::3", u32::MAX)]), [(1, 1), (1 << 30, 2)]);
    assert_eq!(localities(&[]), []);
}

#[test]
fn only_new_names_cause_a_response() {
    let (catalog, mut subscriptions) = (Catalog::from_instances(1, []), Subscriptions::default());
    let mut exchange = |type_url: &str, names: &[&str]| {
        let resource_names = names.iter().map(ToString::to_string).collect();
        let request = DiscoveryRequest { type_url: type_url.into(), resource_names, error_detail: None };
        subscriptions.handle(request.encode_to_vec().into()).ok()?;
        let chunks = subscriptions.next_response(&catalog, &|_| true, &Some).unwrap_or_default();
        Some(DiscoveryResponse::decode(&chunks.concat()[..]).unwrap().resources.len())
    };
    for (type_url, expected) in [(LISTENER, [1, 0, 2, 0, 1]), (CLUSTER, [1, 0, 2, 0, 1]), (ENDPOINTS, [1, 0, 1, 0, 1])]
    {
        let requests: [&[&str]; 5] = [&["a"], &["a"], &["a", "b"], &[], &["a"]];
        assert_eq!(requests.map(|names| exchange(type_url, names).unwrap()), expected, "{type_url}");
    }
    assert_eq!([exchange("other", &["a"]), exchange("", &[]), exchange(CLUSTER, &["a"; 4_097])], [Some(0), None, None]);
}

#[test]
fn new_permissions_replace_the_visible_endpoints() {
    let instances = ["127.0.1.1", "127.0.1.2"].map(|host| ServiceInstance {
        service: "web".into(),
        host: host.into(),
        port: 80,
        ..Default::default()
    });
    let catalog = Catalog::from_instances(1, instances.map(|instance| instance.try_into().unwrap()));
    let mut subscriptions = Subscriptions::default();
    let request =
        DiscoveryRequest { type_url: ENDPOINTS.into(), resource_names: vec!["web".into()], error_detail: None };
    subscriptions.handle(request.encode_to_vec().into()).unwrap();

    for (visible, hidden) in [("127.0.1.1", "127.0.1.2"), ("127.0.1.2", "127.0.1.1")] {
        subscriptions.recheck_all();
        let chunks = subscriptions
            .next_response(&catalog, &|_| true, &|service| service.filtered(|one| one.node_name() == visible));
        let sent = chunks.unwrap().concat().escape_ascii().to_string();
        assert!(sent.contains(visible) && !sent.contains(hidden), "{sent}");
    }
}

#[test]
fn a_request_without_names_follows_all_readable_clusters() {
    let mut subscriptions = Subscriptions::default();
    let request = DiscoveryRequest { type_url: CLUSTER.into(), ..Default::default() };
    let states: [&[&str]; 4] = [&[], &["a", "b"], &["a", "b", "secret"], &["b"]];
    let sent = states.map(|names| {
        let instances = names.iter().map(|name| ServiceInstance {
            service: name.to_string(),
            host: "::1".into(),
            ..Default::default()
        });
        let catalog = Catalog::from_instances(1, instances.map(|instance| instance.try_into().unwrap()));
        subscriptions.handle(request.encode_to_vec().into()).unwrap();
        let chunks = subscriptions.next_response(&catalog, &|name| name != "secret", &Some)?;
        Some(DiscoveryResponse::decode(&chunks.concat()[..]).unwrap().resources.len())
    });
    assert_eq!(sent, [Some(0), Some(2), None, Some(1)]);
}

//! Optional features change Pods and Services only when they are set.

use conclave_operator::{
    manifest::{self, Start},
    plan::Serial,
};
use k8s_openapi::api::core::v1::{Container, Service};
use serde_json::{Value, json};

use crate::manifests::cluster;

/// Returns the template hash and the server container.
fn server(mut spec: Value) -> (u64, Container) {
    spec["version"] = "0.4.1".into();
    let cluster = cluster(&spec);
    let pod = manifest::pod(&cluster, Serial(0), &Start::Resume { cluster: None, member: None });
    (manifest::template(&cluster), pod.spec.unwrap().containers.remove(0))
}

#[test]
fn disabled_features_and_read_replicas_restart_nothing() {
    let disabled = json!({
        "readReplicas": 2,
        "tls": { "clientCertificates": "Required" },
        "discovery": { "dns": false, "dnsDomain": "shop", "plaintext": true },
        "zookeeper": { "allowAnonymous": true, "saslUsersSecret": { "name": "a", "key": "b" } },
    });
    assert_eq!(server(disabled), server(json!({})));
}

#[test]
fn each_feature_adds_its_flag_and_replaces_the_pods() {
    let (plain_hash, plain) = server(json!({}));
    for (spec, flag) in [
        (json!({ "console": "ReadOnly" }), "--console=read-only"),
        (json!({ "tls": { "clientCertificates": "Optional" } }), "--client-cert-optional=true"),
        (json!({ "discovery": { "dns": true } }), "--listen-dns=0.0.0.0:8600"),
        (json!({ "discovery": { "consul": true } }), "--listen-consul-urls=https://0.0.0.0:8500"),
        (json!({ "discovery": { "xds": true, "plaintext": true } }), "--listen-xds-urls=http://0.0.0.0:18000"),
        (json!({ "zookeeper": { "enabled": true } }), "--listen-zookeeper-urls=zks://0.0.0.0:2181"),
    ] {
        let (hash, container) = server(spec);
        assert_eq!(container.args.unwrap(), [plain.args.clone().unwrap(), vec![flag.to_owned()]].concat());
        assert_ne!(hash, plain_hash, "{flag}");
    }
}

#[test]
fn the_first_pod_always_requires_client_certificates() {
    let arguments = |spec: &Value| {
        let pod = manifest::pod(&cluster(spec), Serial(0), &Start::Bootstrap { token: 1 });
        pod.spec.unwrap().containers.remove(0).args
    };
    let open = json!({ "version": "0.4.1", "tls": { "clientCertificates": "Optional" } });
    assert_eq!(arguments(&open), arguments(&json!({ "version": "0.4.1" })));
}

#[test]
fn a_load_balancer_that_only_its_ranges_protect_has_no_node_ports() {
    let service = json!({ "type": "LoadBalancer", "loadBalancerSourceRanges": ["192.0.2.0/24"] });
    for (mode, plaintext, has_auth, is_closed) in [
        ("Disabled", false, false, true),
        ("Auto", true, false, true),
        ("Auto", true, true, false),
        ("Auto", false, false, false),
    ] {
        let discovery = json!({ "consul": true, "plaintext": plaintext });
        let mut cluster = cluster(
            &json!({ "version": "0.8.0", "tls": { "mode": mode }, "discovery": discovery, "service": service }),
        );
        cluster.status.get_or_insert_default().auth_enabled = Some(has_auth);

        let spec = manifest::clients(&cluster).spec.unwrap();
        assert_eq!(spec.allocate_load_balancer_node_ports, is_closed.then_some(false), "{mode} {plaintext}");
        assert_eq!(spec.external_traffic_policy.as_deref(), is_closed.then_some("Local"), "{mode} {plaintext}");
    }

    let discovery = json!({ "consul": true, "plaintext": true });
    let restored =
        cluster(&json!({ "version": "0.8.0", "auth": "Enabled", "discovery": discovery, "service": service }));
    assert_eq!(manifest::clients(&restored).spec.unwrap().allocate_load_balancer_node_ports, None);
}

#[test]
fn a_load_balancer_does_not_expose_dns() {
    let discovery = json!({ "dns": true, "consul": true });
    let cluster =
        cluster(&json!({ "version": "0.4.1", "service": { "type": "LoadBalancer" }, "discovery": discovery }));
    let services = [manifest::clients(&cluster), manifest::dns(&cluster).unwrap()].map(|service| {
        let spec = service.spec.unwrap();
        (spec.type_, spec.ports.unwrap().iter().map(|port| port.port).collect::<Vec<_>>())
    });
    assert_eq!(services, [(Some("LoadBalancer".to_owned()), vec![2379, 8500]), (None, vec![53, 53])]);
}

#[test]
fn zookeeper_addresses_outlive_their_members() {
    let cluster = cluster(&json!({ "version": "0.4.1", "readReplicas": 1, "zookeeper": { "enabled": true } }));
    let routes = |voters: &[u32]| -> Vec<String> {
        let services = manifest::zookeeper_services(&cluster, &voters.iter().copied().map(Serial).collect());
        let route = |(name, service): (String, Option<Service>)| {
            Some(format!("{name}>{}", service?.spec?.selector?["conclave.dev/serial"]))
        };
        services.into_iter().filter_map(route).collect()
    };
    assert_eq!(routes(&[1]), ["orders-zk0>1", "orders-zk1>1", "orders-zk2>1"]);
    assert_eq!(routes(&[1, 4, 5]), ["orders-zk0>1", "orders-zk1>4", "orders-zk2>5"]);

    let read_ports = manifest::read_service(&cluster).unwrap().spec.unwrap().ports.unwrap();
    assert_eq!(read_ports.iter().map(|port| port.port).collect::<Vec<_>>(), [2379, 2181]);
}

#[test]
fn a_zookeeper_connect_string_outlives_scaling_down() {
    let mut cluster = cluster(&json!({ "version": "0.4.1", "replicas": 5, "zookeeper": { "enabled": true } }));
    let published = manifest::Names::of(&cluster).zookeeper_connect();
    cluster.status.get_or_insert_default().zookeeper_connect.clone_from(&published);
    cluster.spec.replicas = 3;

    assert_eq!(manifest::Names::of(&cluster).zookeeper_connect(), published);
    let services = manifest::zookeeper_services(&cluster, &[1, 2, 3].map(Serial).into());
    assert_eq!(services.iter().filter(|(_, service)| service.is_some()).count(), 5);
}

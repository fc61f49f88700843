//! The fuzz target for queries, and the example zone that it shares with the unit tests.

use std::{net::Ipv4Addr, sync::LazyLock};

use conclave_registry::{Catalog, Instance, NODES};
use conclave_wire::conclave::v1 as pb;
use hickory_proto::op::{Message, ResponseCode};

use crate::{
    Options, Transport, message,
    zone::{View, Zone},
};

const MAX_UDP_BYTES: u16 = 8_192;

static CATALOG: LazyLock<Catalog> = LazyLock::new(|| {
    let at = |service: &str, host: &str| pb::ServiceInstance {
        service: service.to_owned(),
        host: host.to_owned(),
        port: 80,
        ..Default::default()
    };
    // A TTL check is critical until its first heartbeat.
    let critical = vec![pb::InstanceCheck { ttl_ms: 10_000, ..Default::default() }];
    let mut instances = vec![
        pb::ServiceInstance {
            tags: vec!["Blue".into(), "v1.2".into()],
            weight: Some(70_000),
            ..at("web", "192.0.2.1")
        },
        pb::ServiceInstance { port: 81, ..at("web", "192.0.2.1") },
        pb::ServiceInstance { weight: Some(0), ..at("web", "192.0.2.2") },
        pb::ServiceInstance { checks: critical.clone(), ..at("web", "192.0.2.3") },
        at("web", "2001:db8::1"),
        at("web", "web.example"),
        pb::ServiceInstance { checks: critical, ..at("down", "192.0.2.4") },
        at("Api.v1", "192.0.2.5"),
        pb::ServiceInstance { id: "gate".into(), node: "gate".into(), ..at(NODES, "192.0.2.2") },
        at("_jobs", "192.0.2.8"),
        at("named", "db.example"),
        at("alias", "db.rack.node.conclave"),
        at("proxied", "api.v1.service.conclave"),
        at("loop", "loop.service.conclave"),
        pb::ServiceInstance {
            id: "DB.rack".into(),
            node: "DB.rack".into(),
            meta: [("os".into(), "linux".into())].into(),
            ..at(NODES, "api.v1.service.conclave")
        },
        pb::ServiceInstance { weight: Some(0), ..at("api.v1", "192.0.2.7") },
        at("secret.v2", "192.0.2.6"),
    ];
    for (service, count) in [("ten", 10), ("huge", 3000)] {
        instances.extend((0..count).map(|n| at(service, &Ipv4Addr::from_bits(0x0a00_0001 + n).to_string())));
    }
    let revision = 7;
    let instances = instances.into_iter().map(|one| Instance::try_from(one).expect("a valid instance"));
    Catalog::from_instances(revision, instances)
});

/// Responds from the example zone, in which the service `secret.v2` is not readable.
pub(crate) fn respond(request: &[u8], transport: Transport) -> Option<Vec<u8>> {
    let domain = "conclave".parse().expect("a valid domain");
    let zone = Zone::new(Options {
        domain,
        datacenter: "dc1".into(),
        ttl_seconds: 5,
        max_addresses: 8,
        max_udp_bytes: MAX_UDP_BYTES,
        resolves_hosts: false,
        allowed: vec![],
    });
    let view = View {
        catalog: &CATALOG,
        external: &|_| Vec::new(),
        may_read: &|name| name != "secret.v2",
        may_see_node_of: &|instance| &*instance.service != "secret.v2",
        visible_part: &Some,
        server: Ipv4Addr::LOCALHOST.into(),
    };
    Some(
        message::respond(request, transport, MAX_UDP_BYTES, |query, capacity| zone.answer(&view, query, capacity))?
            .bytes,
    )
}

/// Every response is valid, fits a datagram, matches its request, and would not be answered in turn.
pub fn query(request: &[u8]) {
    let Some(response) = respond(request, Transport::Udp) else { return };
    let message = Message::from_vec(&response).expect("a valid response");
    assert_ne!(message.metadata.response_code, ResponseCode::ServFail);
    assert!(response.len() <= usize::from(MAX_UDP_BYTES));
    assert_eq!(response[..2], request[..2]);
    assert_eq!(respond(&response, Transport::Udp), None);
}

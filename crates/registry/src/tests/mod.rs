//! Tests of the parts that need no running member.

mod catalog;
mod formats;
mod frameworks;
mod health;
mod large_services;
mod slots;
mod targets;

use conclave_wire::conclave::v1 as pb;

use crate::Instance;

fn request(service: &str, id: &str, checks: impl Into<Vec<pb::InstanceCheck>>) -> pb::ServiceInstance {
    let (service, id, host) = (service.into(), id.into(), "10.0.0.7".into());
    pb::ServiceInstance { service, id, host, port: 80, checks: checks.into(), ..Default::default() }
}

fn instance(checks: impl Into<Vec<pb::InstanceCheck>>) -> Instance {
    request("web", "a", checks).try_into().unwrap()
}

fn ttl() -> pb::InstanceCheck {
    pb::InstanceCheck { ttl_ms: 1_000, ..Default::default() }
}

fn tcp(address: &str) -> pb::InstanceCheck {
    pb::InstanceCheck { tcp: address.into(), ..Default::default() }
}

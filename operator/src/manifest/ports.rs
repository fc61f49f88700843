//! Named ports. Services and the charts' network policies refer to them by name.

use k8s_openapi::{
    api::core::v1::{ContainerPort, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};

use super::{CLIENT_PORT, METRICS_PORT, PEER_PORT};

pub(super) const CLIENT: Port = Port::tcp("client", CLIENT_PORT);
pub(super) const PEER: Port = Port::tcp("peer", PEER_PORT);
pub(super) const METRICS: Port = Port::tcp("metrics", METRICS_PORT);

#[derive(Clone, Copy)]
pub(super) struct Port {
    name: &'static str,
    pub(super) number: u16,
    /// `None` means TCP.
    protocol: Option<&'static str>,
}

impl Port {
    pub(super) const fn tcp(name: &'static str, number: u16) -> Self {
        Self { name, number, protocol: None }
    }

    pub(super) const fn udp(name: &'static str, number: u16) -> Self {
        Self { name, number, protocol: Some("UDP") }
    }

    pub(super) fn in_container(self) -> ContainerPort {
        ContainerPort {
            name: Some(self.name.to_owned()),
            container_port: self.number.into(),
            protocol: self.protocol.map(str::to_owned),
            ..ContainerPort::default()
        }
    }

    /// During a rollout, the named target selects only the Pods that already have the port.
    pub(super) fn in_service(self) -> ServicePort {
        ServicePort {
            name: Some(self.name.to_owned()),
            port: self.number.into(),
            protocol: self.protocol.map(str::to_owned),
            target_port: Some(IntOrString::String(self.name.to_owned())),
            ..ServicePort::default()
        }
    }
}

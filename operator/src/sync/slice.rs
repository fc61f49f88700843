//! EndpointSlices: the little that the sync keeps of each, and those that it writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use k8s_openapi::{
    api::{
        core::v1::ObjectReference,
        discovery::v1::{self as discovery, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::ResourceExt;

use super::{
    intent::{Import, Port},
    scope::ObjectName,
};

pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";
pub(super) const MANAGER_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
pub(super) const MANAGER: &str = "sync.conclave.dev";
pub(super) const POD_CONTROLLER: &str = "endpointslice-controller.k8s.io";
const MIRRORING_CONTROLLER: &str = "endpointslicemirroring-controller.k8s.io";
pub(super) const INSTALLATION_LABEL: &str = "conclave.dev/installation";

/// The slices of one Service, by name.
pub(super) type Slices = BTreeMap<String, Arc<Slice>>;

#[derive(Debug)]
pub(super) struct Slice {
    pub(super) service: String,
    pub(super) version: String,
    pub(super) origin: Origin,
    /// Whether one of Kubernetes' own controllers wrote it.
    pub(super) is_from_kubernetes: bool,
    /// The UID of the first owner.
    pub(super) owner: Option<String>,
    pub(super) is_ipv6: bool,
    pub(super) ports: Vec<(Port, u16)>,
    pub(super) endpoints: Vec<Endpoint>,
    /// Empty unless this installation wrote the slice.
    pub(super) pods: PodsByIp,
}

pub(super) type PodsByIp = BTreeMap<IpAddr, Arc<Pod>>;

/// The Pod of an endpoint. It is in the slice's namespace.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) node: String,
}

impl Pod {
    fn of(endpoint: &discovery::Endpoint) -> Option<(IpAddr, Arc<Self>)> {
        let ObjectReference { name, uid, .. } = endpoint.target_ref.clone()?;
        let node = endpoint.node_name.clone().unwrap_or_default();
        let pod = Self { name: name.unwrap_or_default(), uid: uid.unwrap_or_default(), node };
        Some((endpoint.addresses.first()?.parse().ok()?, Arc::new(pod)))
    }

    fn reference(&self, namespace: &str) -> ObjectReference {
        ObjectReference {
            kind: Some("Pod".to_owned()),
            namespace: Some(namespace.to_owned()),
            name: Some(self.name.clone()),
            uid: Some(self.uid.clone()),
            ..Default::default()
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Origin {
    /// Not written by a sync. Such a slice usually lists the Service's Pods.
    Native,
    ThisInstallation,
    OtherInstallation,
}

#[derive(Debug)]
pub(super) struct Endpoint {
    pub(super) ip: IpAddr,
    pub(super) is_ready: bool,
    pub(super) is_terminating: bool,
    pub(super) zone: String,
}

impl Slice {
    pub(super) fn new(slice: &EndpointSlice, installation: &str) -> Self {
        let label = |key: &str| slice.labels().get(key).map(String::as_str);
        let origin = match (label(MANAGER_LABEL), label(INSTALLATION_LABEL)) {
            (Some(MANAGER), Some(name)) if name == installation => Origin::ThisInstallation,
            (Some(MANAGER), _) => Origin::OtherInstallation,
            _ => Origin::Native,
        };
        let ports = slice.ports.iter().flatten().cloned().filter_map(|port| {
            let EndpointPort { name, protocol, app_protocol, port: number } = port;
            Some((Port { name: name.unwrap_or_default(), protocol, app_protocol }, number?.try_into().ok()?))
        });
        Self {
            service: label(SERVICE_LABEL).unwrap_or_default().to_owned(),
            version: slice.resource_version().unwrap_or_default(),
            origin,
            is_from_kubernetes: matches!(label(MANAGER_LABEL), Some(POD_CONTROLLER | MIRRORING_CONTROLLER)),
            owner: slice.owner_references().first().map(|owner| owner.uid.clone()),
            is_ipv6: slice.address_type == "IPv6",
            ports: ports.collect(),
            endpoints: slice.endpoints.iter().filter_map(Endpoint::new).collect(),
            pods: slice.endpoints.iter().filter(|_| origin == Origin::ThisInstallation).filter_map(Pod::of).collect(),
        }
    }

    pub(super) fn port(&self, name: &str) -> Option<u16> {
        self.ports.iter().find(|(port, _)| port.name == name).map(|(_, number)| *number)
    }

    /// Returns the endpoints with their addresses for one port of the Service.
    pub(super) fn addresses(&self, port_name: &str) -> impl Iterator<Item = (SocketAddr, &Endpoint)> + use<'_> {
        let number = self.port(port_name);
        self.endpoints.iter().filter_map(move |endpoint| Some((SocketAddr::new(endpoint.ip, number?), endpoint)))
    }
}

impl Endpoint {
    fn new(endpoint: &discovery::Endpoint) -> Option<Self> {
        let EndpointConditions { ready, serving, terminating } = endpoint.conditions.clone().unwrap_or_default();
        Some(Self {
            // Kubernetes gives no meaning to further addresses.
            ip: endpoint.addresses.first()?.parse().ok()?,
            // With `publishNotReadyAddresses`, `ready` is always true.
            is_ready: ready != Some(false) && serving != Some(false) && terminating != Some(true),
            is_terminating: terminating == Some(true),
            zone: endpoint.zone.clone().unwrap_or_default(),
        })
    }
}

/// Makes `seen` equal to `current`. Returns the slices that this added, and those that it removed or replaced.
pub(super) fn catch_up(seen: &mut Slices, current: &Slices) -> (Vec<Arc<Slice>>, Vec<Arc<Slice>>) {
    let mut removed = Vec::new();
    seen.retain(|name, slice| {
        let is_current = current.get(name).is_some_and(|current| Arc::ptr_eq(current, slice));
        if !is_current {
            removed.push(Arc::clone(slice));
        }
        is_current
    });

    let mut added = Vec::new();
    for (name, slice) in current {
        if !seen.contains_key(name) {
            seen.insert(name.clone(), Arc::clone(slice));
            added.push(Arc::clone(slice));
        }
    }
    (added, removed)
}

/// Builds a slice without a name. `ips` must be of one family.
pub(super) fn build(
    service: &ObjectName,
    installation: &str,
    import: &Import,
    port: u16,
    ips: &BTreeSet<IpAddr>,
    pods: &PodsByIp,
) -> EndpointSlice {
    let (namespace, service) = (service.namespace.as_str(), service.name.as_str());
    let labels = [(SERVICE_LABEL, service), (MANAGER_LABEL, MANAGER), (INSTALLATION_LABEL, installation)];
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Service".to_owned(),
        name: service.to_owned(),
        uid: import.owner.clone(),
        controller: Some(true),
        // That would need the permission to update the Service's finalizers.
        block_owner_deletion: None,
    };
    let endpoints = ips.iter().map(|ip| discovery::Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(EndpointConditions { ready: Some(true), serving: Some(true), terminating: Some(false) }),
        // The API server would refuse the slice for an empty name.
        node_name: pods.get(ip).map(|pod| pod.node.clone()).filter(|node| !node.is_empty()),
        target_ref: pods.get(ip).map(|pod| pod.reference(namespace)),
        ..Default::default()
    });
    let ports = import.ports(port).into_iter().map(|(Port { name, protocol, app_protocol }, number)| EndpointPort {
        name: Some(name),
        protocol,
        app_protocol,
        port: Some(number.into()),
    });

    EndpointSlice {
        metadata: ObjectMeta {
            generate_name: Some(format!("{service}-conclave-")),
            labels: Some(labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into()),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        address_type: if ips.first().is_some_and(IpAddr::is_ipv6) { "IPv6" } else { "IPv4" }.to_owned(),
        endpoints: endpoints.collect(),
        ports: Some(ports.collect()),
    }
}

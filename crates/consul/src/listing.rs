//! Selects and encodes the results of catalog and health queries.

use std::{collections::BTreeMap, sync::Arc};

use conclave_api::JsonReply;
use conclave_registry::{Health, Instance, Service};

use crate::json::{self, Array, CatalogEntry, Check, HealthEntry, Node, NodeServices, Object, node_name};

pub(crate) fn instances(services: &[Arc<Service>]) -> impl Iterator<Item = &Instance> + Clone {
    services.iter().flat_map(|service| service.instances()).map(Arc::as_ref)
}

/// Selects instances of a service.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Filter {
    pub(crate) tags: Vec<String>,
    pub(crate) passing: bool,
}

/// A query about one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ServiceView {
    Health,
    Catalog,
    Checks,
}

impl ServiceView {
    pub(crate) fn write(self, out: &mut JsonReply, service: &Service, filter: &Filter, datacenter: &str) {
        let all = service.instances().iter().map(Arc::as_ref);
        let tagged = all.clone().filter(|instance| filter.tags.iter().all(|tag| instance.has_tag(tag)));
        match self {
            Self::Health => {
                let selected = tagged.filter(|instance| !filter.passing || instance.health() == Health::Passing);
                out.encode(&Array(selected.map(|instance| HealthEntry::of(instance, datacenter))));
            }
            Self::Catalog => out.encode(&Array(tagged.map(|instance| CatalogEntry::of(instance, datacenter)))),
            Self::Checks => out.encode(&Array(all.flat_map(Check::all))),
        }
    }
}

/// A query about all services.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum List {
    Services,
    Nodes,
    NodeServiceMap,
    NodeServiceArray,
    NodeChecks,
    ChecksInState,
}

impl List {
    /// `argument` is the node or the state, if the query has one.
    pub(crate) fn write(self, out: &mut JsonReply, services: &[Arc<Service>], argument: &str, datacenter: &str) {
        let on_node = instances(services).filter(|instance| node_name(instance).eq_ignore_ascii_case(argument));
        let node = || on_node.clone().next().map(|instance| Node::of(instance, datacenter));
        match self {
            Self::Services => out.encode(&Object(services.iter().map(|service| (service.name(), service.tags())))),
            Self::Nodes => {
                let mut nodes = BTreeMap::new();
                for instance in instances(services) {
                    nodes.entry(node_name(instance)).or_insert(instance);
                }
                out.encode(&Array(nodes.values().map(|instance| Node::of(instance, datacenter))));
            }
            Self::NodeServiceMap => {
                let services = Object(on_node.clone().map(|instance| (&instance.id, json::Service::of(instance))));
                out.encode(&node().map(|node| NodeServices { node: Some(node), services }));
            }
            Self::NodeServiceArray => {
                out.encode(&NodeServices { node: node(), services: Array(on_node.map(json::Service::of)) })
            }
            Self::NodeChecks => out.encode(&Array(on_node.flat_map(Check::all))),
            Self::ChecksInState => {
                let checks = instances(services).flat_map(Check::at_least_one);
                out.encode(&Array(checks.filter(|check| argument == "any" || check.status == argument)));
            }
        }
    }
}

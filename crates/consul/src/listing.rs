//! Selects and encodes the results of catalog and health queries.
//!
//! [`Criteria`] are the simple selectors, such as `?tag`, and apply to instances. A [`ReplyFilter`] holds the
//! `?filter` expression, and applies to the JSON entries. A node's record is stored as an [`Instance`] too (`is_node`).

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use conclave_api::{JsonReply, Principal};
use conclave_registry::{Health, Instance, Service, UUID_BYTES};

use crate::{
    json::{self, Array, CatalogEntry, Check, HealthEntry, Node, NodeServices, Object},
    reply_filter::ReplyFilter,
};

/// The parameters `?tag`, `?passing` and `?node-meta`, which select instances.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct Criteria {
    pub(crate) tags: Vec<String>,
    pub(crate) passing: bool,
    /// `NAME:VALUE` pairs that the instance's node must have.
    pub(crate) node_meta: Vec<String>,
}

impl Criteria {
    fn selects_node(&self, instance: &Instance) -> bool {
        let meta = instance.described_node().map_or(&[][..], |node| &node.meta);
        let mut wanted = self.node_meta.iter().map(|pair| pair.split_once(':').unwrap_or((pair, "")));
        wanted.all(|wanted| meta.iter().any(|(name, value)| (&**name, &**value) == wanted))
    }
}

/// A query about one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ServiceView {
    Health,
    Catalog,
    Checks,
}

impl ServiceView {
    pub(crate) fn write(
        self,
        out: &mut JsonReply,
        service: &Service,
        criteria: &Criteria,
        filter: &ReplyFilter,
        datacenter: &str,
    ) {
        let all = service.instances().iter().map(Arc::as_ref).filter(|instance| criteria.selects_node(instance));
        let tagged = all.clone().filter(|instance| criteria.tags.iter().all(|tag| instance.has_tag(tag)));
        match self {
            Self::Health => {
                let selected = tagged.filter(|instance| !criteria.passing || instance.health() == Health::Passing);
                out.encode(&Array(
                    selected.map(|instance| HealthEntry::of(instance, datacenter)).filter(|entry| filter.keeps(entry)),
                ));
            }
            Self::Catalog => out.encode(&Array(
                tagged.map(|instance| CatalogEntry::of(instance, datacenter)).filter(|entry| filter.keeps(entry)),
            )),
            Self::Checks => out.encode(&Array(all.flat_map(Check::all).filter(|check| filter.keeps(check)))),
        }
    }
}

/// A query about all services.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum List {
    Services,
    Nodes,
    NodeServiceMap,
    NodeServiceArray,
    NodeChecks,
    ChecksInState,
}

/// The input of a [`List`].
pub(crate) struct Listing {
    /// The services to search. The records of nodes are the instances of one special service.
    pub(crate) services: Vec<Arc<Service>>,
    /// For a query about one node, its record and instances. `services` then omits the registered services.
    pub(crate) on_node: Vec<Arc<Instance>>,
    /// The caller, unless it may see everything.
    pub(crate) limited_reader: Option<Principal>,
    /// The node's name or UUID, for a query about one node. For [`List::ChecksInState`], a check status or `any`.
    pub(crate) argument: String,
    pub(crate) criteria: Criteria,
    pub(crate) datacenter: String,
}

impl Listing {
    /// The records and instances from which the caller may learn about a node.
    fn instances(&self) -> impl Iterator<Item = &Instance> + Clone {
        let all = self.services.iter().flat_map(|service| service.instances()).chain(&self.on_node).map(Arc::as_ref);
        all.filter(|instance| self.may_see_node_of(instance))
    }

    fn may_see_node_of(&self, instance: &Instance) -> bool {
        self.limited_reader.as_ref().is_none_or(|reader| reader.may_see_node_of(instance))
    }

    fn may_read(&self, service: &str) -> bool {
        self.limited_reader.as_ref().is_none_or(|reader| reader.may_read(service))
    }

    /// Maps the names of services to their tags. With a filter, only the tags of the matching instances count.
    fn write_services(&self, out: &mut JsonReply, filter: &ReplyFilter) {
        let services = self.services.iter().filter(|service| self.may_read(service.name()));
        if filter.keeps_all() && self.criteria.node_meta.is_empty() {
            return out.encode(&Object(services.map(|service| (service.name(), service.tags()))));
        }

        let mut tags = BTreeMap::<&str, BTreeSet<&str>>::new();
        for instance in services.flat_map(|service| service.instances()) {
            // An expression could reveal the fields of a hidden node.
            let is_match = filter.keeps_all()
                || (self.may_see_node_of(instance) && filter.keeps(&CatalogEntry::of(instance, &self.datacenter)));
            if is_match && self.criteria.selects_node(instance) {
                tags.entry(&instance.service).or_default().extend(instance.tags.iter().map(|tag| &**tag));
            }
        }
        out.encode(&tags);
    }

    /// Returns the name of the node whose UUID is the argument, or `None` if the argument is to be used as a name. Only
    /// `catalog/node` and `catalog/node-services` accept a UUID, and only if no node has it as its name.
    fn node_named_by_id(&self, list: List) -> Option<String> {
        let id = &self.argument;
        let may_be_id = matches!(list, List::NodeServiceMap | List::NodeServiceArray) && id.len() == UUID_BYTES;
        if !may_be_id || self.instances().any(|instance| instance.node_name().eq_ignore_ascii_case(id)) {
            return None;
        }

        let found = nodes(self.instances()).into_iter().find(|one| Node::of(one, &self.datacenter).has_id(id))?;
        Some(found.node_name().into_owned())
    }

    pub(crate) fn write(&self, list: List, out: &mut JsonReply, filter: &ReplyFilter) {
        let Self { argument, criteria, datacenter, .. } = self;
        let node_name = self.node_named_by_id(list).unwrap_or_else(|| argument.clone());

        let is_listed = |instance: &&Instance| !instance.is_node() && self.may_read(&instance.service);

        // These are lazy, and each list uses only some of them.
        let selected = self.instances().filter(|instance| criteria.selects_node(instance));
        let on_node = self.instances().filter(|instance| instance.node_name().eq_ignore_ascii_case(&node_name));
        let node = || nodes(on_node.clone()).first().map(|instance| Node::of(instance, datacenter));
        let node_services =
            on_node.clone().filter(is_listed).map(json::Service::on_node).filter(|service| filter.keeps(service));

        match list {
            List::Services => self.write_services(out, filter),
            List::Nodes => {
                out.encode(&Array(
                    nodes(selected)
                        .iter()
                        .map(|instance| Node::of(instance, datacenter))
                        .filter(|node| filter.keeps(node)),
                ));
            }
            List::NodeServiceMap => {
                let services = Object(node_services.map(|service| (service.id, service)));
                out.encode(&node().map(|node| NodeServices { node: Some(node), services }));
            }
            List::NodeServiceArray => out.encode(&NodeServices { node: node(), services: Array(node_services) }),
            List::NodeChecks => {
                let service_checks = on_node.clone().filter(is_listed).flat_map(Check::all);
                out.encode(&Array(
                    node_checks(on_node.clone()).chain(service_checks).filter(|check| filter.keeps(check)),
                ));
            }
            List::ChecksInState => {
                // Traefik reloads only when this list changes, so an instance without checks must appear too.
                let service_checks = selected.clone().filter(is_listed).flat_map(Check::all_or_placeholder);
                let checks = node_checks(selected)
                    .chain(service_checks)
                    .filter(|check| argument == "any" || check.status == argument);
                out.encode(&Array(checks.filter(|check| filter.keeps(check))));
            }
        }
    }
}

/// Returns one instance per node, from which to describe that node, sorted by node name.
///
/// A node need not have a record, so nodes are found through their instances. Each instance refers to its node's record
/// if there is one (`described_node`), and the instance with the newest record is chosen. A stored record wins over the
/// one that is generated for a cluster member.
fn nodes<'a>(instances: impl Iterator<Item = &'a Instance>) -> Vec<&'a Instance> {
    let rank = |instance: &Instance| instance.described_node().map(|node| node.mod_revision);
    let mut nodes = BTreeMap::new();
    for instance in instances {
        let best = nodes.entry(instance.node_name().to_ascii_lowercase()).or_insert(instance);
        if rank(instance) > rank(best) {
            *best = instance;
        }
    }
    nodes.into_values().collect()
}

/// The checks of the instances' nodes, each once. A member's node can have both a stored and a generated record.
fn node_checks<'a>(instances: impl Iterator<Item = &'a Instance>) -> impl Iterator<Item = Check<'a>> + Clone {
    let records = instances.filter_map(Instance::described_node);
    let distinct: BTreeMap<_, _> = records.map(|node| ((&node.suffix, node.create_revision), node)).collect();
    Vec::from_iter(distinct.into_values()).into_iter().flat_map(Check::all)
}

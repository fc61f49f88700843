//! Finds the records for a DNS query, such as `web.service.conclave`, in the [`Catalog`] of registered services.
//!
//! An *instance* is one address of a service, and a *node* is the machine that it runs on.
//!
//! A name that does not exist gets NXDOMAIN. One that exists, but has no records of the queried type, gets an empty
//! answer (`Answer::default()`). That includes every name with other names below it.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use conclave_registry::{Catalog, Host, Instance, MEMBERS_SERVICE, Service};
use hickory_proto::{
    op::{Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{CNAME, NS, PTR, SOA, SRV, TXT},
    },
};

use crate::{
    Options,
    message::Answer,
    name::{Subject, absolute, reversed_address},
    targets::{Selection, Target},
};

/// The longest chain of CNAME records that is followed. An instance's address may be another name in this zone.
const MAX_ALIASES: usize = 8;

/// The data that one query may see.
pub(crate) struct View<'a> {
    pub(crate) catalog: &'a Catalog,
    /// Returns whether the client may read the service with this name.
    pub(crate) may_read: &'a dyn Fn(&str) -> bool,
    /// Returns whether the client may learn about a node from this instance or record.
    pub(crate) may_see_node_of: &'a dyn Fn(&Instance) -> bool,
    /// Removes the instances on nodes that are hidden from the client.
    pub(crate) visible_part: &'a dyn Fn(Arc<Service>) -> Option<Arc<Service>>,
    /// The address that received the query.
    pub(crate) server: IpAddr,
    /// Returns the known addresses of a host outside the zone.
    pub(crate) external: &'a dyn Fn(&Name) -> Vec<IpAddr>,
}

impl View<'_> {
    /// Finds a registered service, or the built-in one that lists the cluster's voters.
    fn select<'t>(&self, service: &str, tag: Option<&'t str>) -> Option<Selection<'t>> {
        let (_index, registered) = self.catalog.lookup_paced(service, self.may_read);
        let service = match registered {
            Some(registered) => registered,
            None if service == MEMBERS_SERVICE && (self.may_read)(service) => self.catalog.members()?,
            None => return None,
        };
        Some(Selection { service: (self.visible_part)(service)?, tag })
    }

    /// Finds an instance that gives the address of the node `name`. The first readable one of these is returned:
    ///
    /// 1. The node's own record, which the catalog keeps as an instance of a hidden service.
    /// 2. Any instance on that node.
    /// 3. A voter of this cluster with that node name or `--name`.
    /// 4. Anything on the node whose ID is `name`.
    fn node(&self, name: &str) -> Option<Arc<Instance>> {
        if let Some(record) = self.catalog.node_record(name)
            && (self.may_see_node_of)(&record)
        {
            return Some(record);
        }

        let is_named = |member: &&Arc<Instance>| {
            // A member's only metadata is its `--name`.
            let mut names = member.meta.iter().map(|(_, value)| value).chain([&member.node]);
            names.any(|candidate| candidate.eq_ignore_ascii_case(name)) && (self.may_see_node_of)(member)
        };
        self.readable_on_node(name)
            .or_else(|| self.catalog.members()?.instances().iter().find(is_named).cloned())
            .or_else(|| self.node_by_id(name))
    }

    fn node_by_id(&self, id: &str) -> Option<Arc<Instance>> {
        let record = self.catalog.nodes_with_id(id).pop()?;
        self.readable_on_node(&record.node)
    }

    fn readable_on_node(&self, node: &str) -> Option<Arc<Instance>> {
        self.catalog.on_node(node).into_iter().find(|instance| (self.may_see_node_of)(instance))
    }

    /// The visible nodes at an address, and their instances there. Those with their node's address come first.
    fn at_address(&self, address: &Host) -> Vec<Arc<Instance>> {
        let mut found = self.catalog.nodes_at(address);
        found.extend(self.catalog.instances_at(address));
        if let Some(members) = self.catalog.members() {
            found.extend_from_slice(members.instances());
        }

        found.retain(|one| one.host == *address && (self.may_see_node_of)(one));
        found.sort_by_key(|one| !has_address_of_node(one));
        found
    }

    /// Finds the service for `[TAG.]NAME`, in which both parts may contain dots. For `a.b.c`, it tries the service
    /// `a.b.c`, then `b.c` with the tag `a`, and then `c` with the tag `a.b`.
    fn select_dotted<'t>(&self, name: &'t str) -> Option<Selection<'t>> {
        self.select(name, None).or_else(|| splits(name).find_map(|(tag, service)| self.select(service, Some(tag))))
    }
}

/// Whether the instance has a named or registered node, and shares that node's address.
fn has_address_of_node(instance: &Instance) -> bool {
    (!instance.node.is_empty() || instance.node_record.is_some()) && instance.node_host() == instance.host
}

/// Formats a node's metadata entry for a TXT record. The prefix `rfc1035-` asks for the value without its name.
fn metadata_text(name: &str, value: &str) -> String {
    if name.starts_with("rfc1035-") { value.to_owned() } else { format!("{name}={value}") }
}

/// Returns the text before and after each dot.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('.').map(|(dot, _)| (&name[..dot], &name[dot + 1..]))
}

/// The label that follows a name, as in `NAME.service` or `NAME.node`.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Parent {
    Service,
    Node,
}

/// The names that exist only because a service or node name contains dots, such as `v1` for the service `api.v1`.
#[derive(Default)]
struct Suffixes(HashMap<Parent, SuffixTable>);

#[derive(Default)]
struct SuffixTable {
    /// The catalog's registration index when the table was built. The table is rebuilt once that differs.
    registration_index: i64,
    /// For each suffix, instances that give rise to it. The suffix exists only for a client that may see one of them.
    sources: HashMap<String, Vec<Arc<Instance>>>,
}

impl SuffixTable {
    /// Reads the index before the services. If a registration arrives in between, the table has an old index and is
    /// rebuilt at its next use. In the other order, a table that lacks the registration would pass as current.
    fn build(catalog: &Catalog, parent: Parent) -> Self {
        let mut table = Self { registration_index: catalog.registration_index(), ..Self::default() };
        for service in catalog.services().into_iter().chain(catalog.node_records()) {
            match parent {
                Parent::Service => table.add(service.name(), &service.instances()[0]),
                Parent::Node => {
                    service.instances().iter().for_each(|instance| table.add(&instance.node_name(), instance))
                }
            }
        }
        table
    }

    fn add(&mut self, name: &str, source: &Arc<Instance>) {
        for (_, suffix) in splits(name) {
            self.sources.entry(suffix.to_ascii_lowercase()).or_default().push(Arc::clone(source));
        }
    }
}

impl Suffixes {
    /// Returns whether `name` is a suffix that the client may see. First rebuilds the table if it is outdated.
    fn contains(&mut self, view: &View<'_>, parent: Parent, name: &str) -> bool {
        let table = self.0.entry(parent).or_default();
        if table.registration_index != view.catalog.registration_index() {
            *table = SuffixTable::build(view.catalog, parent);
        }
        table.sources.get(name).into_iter().flatten().any(|source| match parent {
            Parent::Service => (view.may_read)(&source.service),
            Parent::Node => (view.may_see_node_of)(source),
        })
    }
}

pub(crate) struct Zone {
    options: Options,
    suffixes: RefCell<Suffixes>,
}

impl Zone {
    pub(crate) fn new(options: Options) -> Self {
        Self { options, suffixes: RefCell::default() }
    }

    /// Answers a query. `capacity` limits how many of a service's addresses or SRV records are chosen.
    pub(crate) fn answer(&self, view: &View<'_>, query: &Query, capacity: usize) -> Answer {
        let supported = matches!(query.query_class, DNSClass::IN | DNSClass::ANY)
            && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        if !supported {
            return Answer::error(ResponseCode::Refused);
        }
        // The subject is what the name refers to, such as a service or a node. A name outside the domain has none.
        let Some(subject) = self.options.domain.subject(&query.name, &self.options.datacenter) else {
            return self.answer_reverse(view, query).unwrap_or_else(|| Answer::error(ResponseCode::Refused));
        };

        let mut answer =
            self.find(view, &subject, query, capacity).unwrap_or_else(|| Answer::error(ResponseCode::NXDomain));
        if matches!(query.query_type, RecordType::A | RecordType::AAAA | RecordType::ANY) {
            self.follow_aliases(view, query.query_type, capacity, &mut answer.records);
        }
        if answer.records.is_empty() {
            // Resolvers cache a negative answer for the TTL of this record (RFC 2308).
            answer.authority = Some(self.record(self.options.domain.child(&[]), self.soa(view)));
        }
        answer
    }

    /// Answers a PTR query with the node, or else a service, at the address. Returns `None` if there is neither: this
    /// server has no authority over the reverse zones, so it must refuse the query and not deny that the name exists.
    fn answer_reverse(&self, view: &View<'_>, query: &Query) -> Option<Answer> {
        let Options { domain, datacenter, .. } = &self.options;
        let address = reversed_address(&query.name)?;
        if query.query_type != RecordType::PTR {
            return None;
        }

        let name = view.at_address(&Host::Ip(address)).iter().find_map(|instance| {
            match domain.host_name(&instance.node_name(), "node", datacenter) {
                Some(node) if has_address_of_node(instance) => Some(node),
                // The node's name is not valid in DNS, and its record has no service to name instead.
                _ if instance.is_node() => None,
                _ if !(view.may_read)(&instance.service) => None,
                _ => domain.host_name(&instance.service, "service", datacenter),
            }
        })?;
        Some(self.answer_with(query, [RData::PTR(PTR(name))]))
    }

    /// Adds what a final CNAME record leads to, because stub resolvers do not look it up (RFC 1034, section 4.3.2).
    fn follow_aliases(&self, view: &View<'_>, kind: RecordType, capacity: usize, records: &mut Vec<Record>) {
        for _ in 0..MAX_ALIASES {
            let Some(RData::CNAME(CNAME(target))) = records.last().map(|record| &record.data) else { return };
            let is_loop = records.iter().any(|record| record.name == *target);
            if is_loop {
                return;
            }

            let found = self.resolve(view, target, kind, capacity);
            if found.is_empty() {
                return;
            }
            records.extend(found);
        }
    }

    /// The A or AAAA records, or both for ANY, of a host inside or outside the zone, or its alias.
    fn resolve(&self, view: &View<'_>, host: &Name, kind: RecordType, capacity: usize) -> Vec<Record> {
        let query = Query::query(host.clone(), kind);
        if let Some(subject) = self.options.domain.subject(host, &self.options.datacenter) {
            return self.find(view, &subject, &query, capacity).unwrap_or_default().records;
        }
        let addresses = (view.external)(host).into_iter().map(RData::from);
        self.answer_with(&query, addresses.filter(|data| [data.record_type(), RecordType::ANY].contains(&kind))).records
    }

    /// Returns `None` if the name does not exist.
    fn find(&self, view: &View<'_>, subject: &Subject, query: &Query, capacity: usize) -> Option<Answer> {
        Some(match subject {
            Subject::Apex => {
                self.answer_by_type(query, [self.soa(view), RData::NS(NS(self.options.domain.child(&["ns"])))])
            }
            Subject::NameServer => self.answer_by_type(query, [view.server.into()]),
            Subject::Address(address) => self.answer_by_type(query, [(*address).into()]),
            // `_NAME._TAG.service` (RFC 2782).
            Subject::Underscored { service, tag } => {
                self.answer_service(view, &view.select(service, tag.as_deref())?, query, capacity)
            }
            Subject::Service(name) => match view.select_dotted(name) {
                Some(selection) => self.answer_service(view, &selection, query, capacity),
                // `_TAG.service` may have names of the form `_NAME._TAG.service` below it.
                None if name.rsplit('.').next().is_some_and(|last| last.starts_with('_')) => Answer::default(),
                // `v1.service` exists if there is a service `api.v1` below it.
                None if self.suffixes.borrow_mut().contains(view, Parent::Service, name) => Answer::default(),
                None => return None,
            },
            Subject::Node(name) => match view.node(name) {
                Some(on_node) => self.answer_node(&on_node, query),
                None if self.suffixes.borrow_mut().contains(view, Parent::Node, name) => Answer::default(),
                None => return None,
            },
            // A name that exists only to have others below it.
            Subject::Intermediate => Answer::default(),
            Subject::Unknown => return None,
        })
    }

    /// Answers with the first item of `data` that has the queried type. For ANY, that is the very first item.
    fn answer_by_type(&self, query: &Query, data: impl IntoIterator<Item = RData>) -> Answer {
        let wanted = |data: &RData| [data.record_type(), RecordType::ANY].contains(&query.query_type);
        self.answer_with(query, data.into_iter().find(wanted))
    }

    /// As in Consul, a node resolves whatever its health.
    fn answer_node(&self, on_node: &Instance, query: &Query) -> Answer {
        const MAX_STRING_BYTES: usize = 255;

        if query.query_type == RecordType::TXT {
            // Each metadata entry is one record.
            let meta = on_node.described_node().into_iter().flat_map(|node| &node.meta);
            let texts = meta.map(|(name, value)| metadata_text(name, value)).filter(|text| !text.is_empty());
            let data = texts.filter_map(|text| TXT::try_new(text.as_bytes().chunks(MAX_STRING_BYTES)).ok());
            return self.answer_with(query, data.map(RData::TXT));
        }
        match on_node.node_host() {
            Host::Ip(address) => self.answer_by_type(query, [address.into()]),
            Host::Name(name) => self.answer_with(query, absolute(&name).map(|name| RData::CNAME(CNAME(name)))),
        }
    }

    fn answer_service(&self, view: &View<'_>, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        match query.query_type {
            // Java's JNDI sends ANY when it wants several types. As from Consul, it gets the addresses.
            RecordType::A | RecordType::AAAA | RecordType::CNAME | RecordType::ANY => {
                self.answer_hosts(selection, query, capacity)
            }
            RecordType::SRV => self.answer_srv(view, selection, query, capacity),
            _ => Answer::default(),
        }
    }

    fn answer_hosts(&self, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        let hosts = selection.hosts();
        // A CNAME record cannot accompany addresses, so host names are used only if no instance has an address.
        if hosts.ipv4.is_empty() && hosts.ipv6.is_empty() {
            let alias = hosts.names.sample(1, &mut rand::rng()).pop();
            return self.answer_with(query, alias.map(|(name, _)| RData::CNAME(CNAME(name.clone()))));
        }
        let families: &[_] = match query.query_type {
            RecordType::A => &[&hosts.ipv4],
            RecordType::AAAA => &[&hosts.ipv6],
            RecordType::ANY => &[&hosts.ipv4, &hosts.ipv6],
            _ => &[],
        };
        let count = self.options.max_addresses.min(capacity);
        let chosen = families.iter().flat_map(|addresses| addresses.sample(count, &mut rand::rng()));
        self.answer_with(query, chosen.take(capacity).map(|(address, _)| (*address).into()))
    }

    fn answer_srv(&self, view: &View<'_>, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        const PRIORITY: u16 = 1;

        let endpoints = selection.endpoints();
        let mut answer = Answer::default();
        let mut resolved = BTreeSet::<&Target>::new();
        for ((host, port), weight) in endpoints.sample(capacity, &mut rand::rng()) {
            let target = match host {
                Target::Name(name) => Name::clone(name),
                Target::Address(address) => self.options.domain.address_name(*address),
            };

            // Add the addresses of each host once, even if it has several ports.
            let space = capacity.saturating_sub(answer.additional.len());
            if space > 0 && !resolved.contains(host) {
                resolved.insert(host);
                match host {
                    Target::Name(name) => answer.additional.extend(self.addresses_of(view, name, space)),
                    Target::Address(address) => answer.additional.push(self.record(target.clone(), (*address).into())),
                }
            }

            let data = SRV::new(PRIORITY, u16::try_from(*weight).unwrap_or(u16::MAX), *port, target);
            answer.records.push(self.record(query.name.clone(), RData::SRV(data)));
        }
        answer
    }

    /// The addresses of an SRV target, for the answer's additional section. Without them, HAProxy would query this
    /// server for the target, and be refused if the target is outside the zone.
    fn addresses_of(&self, view: &View<'_>, host: &Name, capacity: usize) -> Vec<Record> {
        let of_kind = |kind| {
            let mut records = self.resolve(view, host, kind, capacity);
            // A name with a CNAME record may have no other, so clients must follow an alias themselves.
            records.retain(|record| record.data.record_type() == kind);
            records
        };
        [RecordType::A, RecordType::AAAA].into_iter().flat_map(of_kind).collect()
    }

    fn soa(&self, view: &View<'_>) -> RData {
        let [server, contact] = ["ns", "hostmaster"].map(|label| self.options.domain.child(&[label]));
        // Serial numbers wrap.
        let serial = view.catalog.index() as u32;
        // These times in seconds are for secondary servers, which this zone cannot have.
        let refresh = 3600;
        let retry = 600;
        let expire = 86_400;
        RData::SOA(SOA::new(server, contact, serial, refresh, retry, expire, self.options.ttl_seconds))
    }

    fn answer_with(&self, query: &Query, data: impl IntoIterator<Item = RData>) -> Answer {
        let records = data.into_iter().map(|data| self.record(query.name.clone(), data)).collect();
        Answer { records, ..Answer::default() }
    }

    fn record(&self, name: Name, data: RData) -> Record {
        Record::from_rdata(name, self.options.ttl_seconds, data)
    }
}

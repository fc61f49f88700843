//! Finds the records for a query.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
};

use conclave_registry::{Catalog, Host, Instance, MEMBERS_SERVICE, NODES, Service};
use hickory_proto::{
    op::{Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{CNAME, HINFO, NS, PTR, SOA, SRV, TXT},
    },
};

use crate::{
    Options,
    message::Answer,
    name::{Subject, absolute, reversed_address},
    targets::{Selection, Target},
};

/// Ends a loop of instances whose addresses name each other.
const MAX_ALIASES: usize = 8;

/// The data that one query may see.
pub(crate) struct View<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) may_read: &'a dyn Fn(&str) -> bool,
    /// The address that received the query.
    pub(crate) server: IpAddr,
    /// Returns the known addresses of a host outside the zone.
    pub(crate) external: &'a dyn Fn(&Name) -> Vec<IpAddr>,
}

impl View<'_> {
    fn select<'t>(&self, service: &str, tag: Option<&'t str>) -> Option<Selection<'t>> {
        let members = || (service == MEMBERS_SERVICE).then(|| self.members())?;
        Some(Selection { service: self.catalog.lookup(service, self.may_read).1.or_else(members)?, tag })
    }

    fn members(&self) -> Option<Arc<Service>> {
        self.catalog.members().filter(|_| (self.may_read)(MEMBERS_SERVICE))
    }

    /// Returns the record of a node, or an instance on it. A member also has the node name of its `--name`.
    fn node(&self, name: &str) -> Option<Arc<Instance>> {
        let is_named = |member: &&Arc<Instance>| {
            member.meta.iter().map(|(_, member)| member).chain([&member.node]).any(|own| own.eq_ignore_ascii_case(name))
        };
        let record = self.catalog.node_record(name).filter(|_| (self.may_read)(NODES));
        record
            .or_else(|| self.catalog.on_node(name).into_iter().find(|instance| (self.may_read)(&instance.service)))
            .or_else(|| self.members()?.instances().iter().find(is_named).cloned())
            .or_else(|| self.node_by_id(name))
    }

    fn node_by_id(&self, id: &str) -> Option<Arc<Instance>> {
        let record = self.catalog.nodes_with_id(id).pop()?;
        self.catalog.on_node(&record.node).into_iter().find(|instance| (self.may_read)(&instance.service))
    }

    /// The readable nodes and instances at an address. Those whose node has the address come first.
    fn at_address(&self, address: &Host) -> Vec<Arc<Instance>> {
        let mut found = self.catalog.nodes_at(address);
        found.extend(self.catalog.instances_at(address));
        if let Some(members) = self.catalog.members() {
            found.extend_from_slice(members.instances());
        }

        found.retain(|one| one.host == *address && (self.may_read)(&one.service));
        found.sort_by_key(|one| !has_address_of_node(one));
        found
    }

    /// Splits `[TAG.]NAME` so that the service name is as long as possible.
    fn select_dotted<'t>(&self, name: &'t str) -> Option<Selection<'t>> {
        self.select(name, None).or_else(|| splits(name).find_map(|(tag, service)| self.select(service, Some(tag))))
    }
}

fn has_address_of_node(instance: &Instance) -> bool {
    (!instance.node.is_empty() || instance.node_record.is_some()) && instance.node_host() == instance.host
}

/// Returns the text before and after each dot.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('.').map(|(dot, _)| (&name[..dot], &name[dot + 1..]))
}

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
    registration_index: i64,
    /// For each suffix, the services whose readers may know of it.
    services: HashMap<String, BTreeSet<String>>,
}

impl SuffixTable {
    fn build(catalog: &Catalog, parent: Parent) -> Self {
        let mut table = Self { registration_index: catalog.registration_index(), ..Self::default() };
        for service in catalog.services().into_iter().chain(catalog.node_records()) {
            match parent {
                Parent::Service => table.add(service.name(), &service),
                Parent::Node => {
                    service.instances().iter().for_each(|instance| table.add(&instance.node_name(), &service))
                }
            }
        }
        table
    }

    fn add(&mut self, name: &str, service: &Service) {
        for (_, suffix) in splits(name) {
            self.services.entry(suffix.to_ascii_lowercase()).or_default().insert(service.name().to_owned());
        }
    }
}

impl Suffixes {
    fn contains(&mut self, view: &View<'_>, parent: Parent, name: &str) -> bool {
        let table = self.0.entry(parent).or_default();
        if table.registration_index != view.catalog.registration_index() {
            *table = SuffixTable::build(view.catalog, parent);
        }
        table.services.get(name).is_some_and(|services| services.iter().any(|service| (view.may_read)(service)))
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

    /// Answers with at most `capacity` records.
    pub(crate) fn answer(&self, view: &View<'_>, query: &Query, capacity: usize) -> Answer {
        let supported = matches!(query.query_class, DNSClass::IN | DNSClass::ANY)
            && !matches!(query.query_type, RecordType::AXFR | RecordType::IXFR);
        if !supported {
            return Answer::error(ResponseCode::Refused);
        }
        let Some(subject) = self.options.domain.subject(&query.name, &self.options.datacenter) else {
            return self.reverse(view, query).unwrap_or_else(|| Answer::error(ResponseCode::Refused));
        };

        let mut answer =
            self.find(view, &subject, query, capacity).unwrap_or_else(|| Answer::error(ResponseCode::NXDomain));
        if matches!(query.query_type, RecordType::A | RecordType::AAAA) {
            self.follow_aliases(view, query.query_type, capacity, &mut answer.records);
        }
        if answer.records.is_empty() {
            // Resolvers cache a negative answer for the TTL of this record (RFC 2308).
            answer.authority = Some(self.record(self.options.domain.child(&[]), self.soa(view)));
        }
        answer
    }

    /// Names the node, or else a service, at an address. The reverse zones are not ours, so there is no negative answer.
    fn reverse(&self, view: &View<'_>, query: &Query) -> Option<Answer> {
        let Options { domain, datacenter, .. } = &self.options;
        let address = reversed_address(&query.name).filter(|_| query.query_type == RecordType::PTR)?;
        let name = view.at_address(&Host::Ip(address)).iter().find_map(|one| {
            let node = domain.host_name(&one.node_name(), "node", datacenter).filter(|_| has_address_of_node(one));
            node.or_else(|| domain.host_name(&one.service, "service", datacenter).filter(|_| !one.is_node()))
        })?;
        Some(self.records(query, [RData::PTR(PTR(name))]))
    }

    /// Adds what a final CNAME record leads to, because stub resolvers do not look it up (RFC 1034, section 4.3.2).
    fn follow_aliases(&self, view: &View<'_>, kind: RecordType, capacity: usize, records: &mut Vec<Record>) {
        for _ in 0..MAX_ALIASES {
            let Some(RData::CNAME(CNAME(target))) = records.last().map(|record| &record.data) else { return };
            if records.iter().any(|record| record.name == *target) {
                return;
            }

            let found = self.resolve(view, target, kind, capacity);
            if found.is_empty() {
                return;
            }
            records.extend(found);
        }
    }

    /// The A or AAAA records of a host inside or outside the zone, or its alias.
    fn resolve(&self, view: &View<'_>, host: &Name, kind: RecordType, capacity: usize) -> Vec<Record> {
        let query = Query::query(host.clone(), kind);
        if let Some(subject) = self.options.domain.subject(host, &self.options.datacenter) {
            return self.find(view, &subject, &query, capacity).unwrap_or_default().records;
        }
        let addresses = (view.external)(host).into_iter().map(RData::from);
        self.records(&query, addresses.filter(|data| data.record_type() == kind)).records
    }

    /// Returns `None` if the name does not exist.
    fn find(&self, view: &View<'_>, subject: &Subject, query: &Query, capacity: usize) -> Option<Answer> {
        Some(match subject {
            Subject::Apex => self.fixed(query, [self.soa(view), RData::NS(NS(self.options.domain.child(&["ns"])))]),
            Subject::NameServer => self.fixed(query, [view.server.into()]),
            Subject::Address(address) => self.fixed(query, [(*address).into()]),
            Subject::Underscored { service, tag } => {
                self.service(view, &view.select(service, tag.as_deref())?, query, capacity)
            }
            Subject::Service(name) => match view.select_dotted(name) {
                Some(selection) => self.service(view, &selection, query, capacity),
                // `_TAG.service` may have names of the form `_NAME._TAG.service` below it.
                None if name.rsplit('.').next().is_some_and(|last| last.starts_with('_')) => Answer::default(),
                None => self.suffixes.borrow_mut().contains(view, Parent::Service, name).then(Answer::default)?,
            },
            Subject::Node(name) => match view.node(name) {
                Some(on_node) => self.node(&on_node, query),
                None => self.suffixes.borrow_mut().contains(view, Parent::Node, name).then(Answer::default)?,
            },
            Subject::Intermediate => Answer::default(),
            Subject::Unknown => return None,
        })
    }

    /// Answers for a name that has one record of each of these types.
    fn fixed(&self, query: &Query, data: impl IntoIterator<Item = RData>) -> Answer {
        let wanted = |data: &RData| [data.record_type(), RecordType::ANY].contains(&query.query_type);
        self.records(query, data.into_iter().find(wanted))
    }

    /// As in Consul, a node resolves whatever its health.
    fn node(&self, on_node: &Instance, query: &Query) -> Answer {
        const MAX_STRING_BYTES: usize = 255;

        if query.query_type == RecordType::TXT {
            let meta = on_node.described_node().into_iter().flat_map(|node| &node.meta);
            let texts =
                meta.map(
                    |(name, value)| {
                        if name.starts_with("rfc1035-") { value.to_string() } else { format!("{name}={value}") }
                    },
                );
            let texts = texts.filter(|text| !text.is_empty());
            let data = texts.filter_map(|text| TXT::try_new(text.as_bytes().chunks(MAX_STRING_BYTES)).ok());
            return self.records(query, data.map(RData::TXT));
        }
        match on_node.node_host() {
            Host::Ip(address) => self.fixed(query, [address.into()]),
            Host::Name(name) => self.records(query, absolute(&name).map(|name| RData::CNAME(CNAME(name)))),
        }
    }

    fn service(&self, view: &View<'_>, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        match query.query_type {
            RecordType::A | RecordType::AAAA | RecordType::CNAME => self.hosts(selection, query, capacity),
            RecordType::SRV => self.endpoints(view, selection, query, capacity),
            RecordType::ANY => self.records(query, [RData::HINFO(HINFO::new("RFC8482".to_owned(), String::new()))]),
            _ => Answer::default(),
        }
    }

    fn hosts(&self, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        let hosts = selection.hosts();
        if hosts.ipv4.is_empty() && hosts.ipv6.is_empty() {
            let alias = hosts.names.sample(1, &mut rand::rng()).pop();
            return self.records(query, alias.map(|(name, _)| RData::CNAME(CNAME(name.clone()))));
        }
        let addresses = match query.query_type {
            RecordType::A => &hosts.ipv4,
            RecordType::AAAA => &hosts.ipv6,
            _ => return Answer::default(),
        };
        let chosen = addresses.sample(self.options.max_addresses.min(capacity), &mut rand::rng());
        self.records(query, chosen.into_iter().map(|(address, _)| (*address).into()))
    }

    fn endpoints(&self, view: &View<'_>, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        const PRIORITY: u16 = 1;

        let endpoints = selection.endpoints();
        let mut answer = Answer::default();
        let mut resolved = BTreeSet::new();
        for ((host, port), weight) in endpoints.sample(capacity, &mut rand::rng()) {
            let target = match host {
                Target::Name(name) => Name::clone(name),
                Target::Address(address) => self.options.domain.address_name(*address),
            };
            let space = capacity.saturating_sub(answer.additional.len());
            if space > 0 && resolved.insert(host) {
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

    /// The addresses of an SRV target. HAProxy would ask this server for them, which refuses names outside its zone.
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
        // Serial numbers wrap. The timers are for secondary servers, which this zone cannot have.
        let (serial, refresh, retry, expire) = (view.catalog.index() as u32, 3600, 600, 86_400);
        RData::SOA(SOA::new(server, contact, serial, refresh, retry, expire, self.options.ttl_seconds))
    }

    fn records(&self, query: &Query, data: impl IntoIterator<Item = RData>) -> Answer {
        let records = data.into_iter().map(|data| self.record(query.name.clone(), data)).collect();
        Answer { records, ..Answer::default() }
    }

    fn record(&self, name: Name, data: RData) -> Record {
        Record::from_rdata(name, self.options.ttl_seconds, data)
    }
}

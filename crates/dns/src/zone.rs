//! Finds the records for a query.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashMap},
    net::IpAddr,
};

use conclave_registry::Catalog;
use hickory_proto::{
    op::{Query, ResponseCode},
    rr::{
        DNSClass, Name, RData, Record, RecordType,
        rdata::{CNAME, HINFO, NS, SOA, SRV},
    },
};

use crate::{
    Options,
    message::Answer,
    name::Subject,
    targets::{Selection, Target},
};

/// The data that one query may see.
pub(crate) struct View<'a> {
    pub(crate) catalog: &'a Catalog,
    pub(crate) may_read: &'a dyn Fn(&str) -> bool,
    /// The address that received the query.
    pub(crate) server: IpAddr,
}

impl View<'_> {
    fn select<'t>(&self, service: &str, tag: Option<&'t str>) -> Option<Selection<'t>> {
        let service = self.catalog.service_ignoring_case(service).filter(|service| (self.may_read)(service.name()))?;
        Some(Selection { service, tag })
    }

    /// Splits `[TAG.]NAME` so that the service name is as long as possible.
    fn select_dotted<'t>(&self, name: &'t str) -> Option<Selection<'t>> {
        self.select(name, None).or_else(|| splits(name).find_map(|(tag, service)| self.select(service, Some(tag))))
    }
}

/// Returns the text before and after each dot.
fn splits(name: &str) -> impl Iterator<Item = (&str, &str)> {
    name.match_indices('.').map(|(dot, _)| (&name[..dot], &name[dot + 1..]))
}

/// The names that exist only because a service name contains dots, such as `v1` for the service `api.v1`.
#[derive(Default)]
struct Suffixes {
    catalog_index: i64,
    services: HashMap<String, Vec<String>>,
}

impl Suffixes {
    fn contains(&mut self, view: &View<'_>, name: &str) -> bool {
        let catalog_index = view.catalog.index();
        if self.catalog_index != catalog_index {
            *self = Self { catalog_index, ..Self::default() };
            for service in view.catalog.services() {
                for (_, suffix) in splits(service.name()) {
                    self.services.entry(suffix.to_ascii_lowercase()).or_default().push(service.name().to_owned());
                }
            }
        }
        self.services.get(name).is_some_and(|services| services.iter().any(|service| (view.may_read)(service)))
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
        let subject = self.options.domain.subject(&query.name, &self.options.datacenter);
        let Some(subject) = subject.filter(|_| supported) else { return Answer::error(ResponseCode::Refused) };
        let mut answer =
            self.find(view, &subject, query, capacity).unwrap_or_else(|| Answer::error(ResponseCode::NXDomain));
        if answer.records.is_empty() {
            // Resolvers cache a negative answer for the TTL of this record (RFC 2308).
            answer.authority = Some(self.record(self.options.domain.child(&[]), self.soa(view)));
        }
        answer
    }

    /// Returns `None` if the name does not exist.
    fn find(&self, view: &View<'_>, subject: &Subject, query: &Query, capacity: usize) -> Option<Answer> {
        Some(match subject {
            Subject::Apex => self.fixed(query, [self.soa(view), RData::NS(NS(self.options.domain.child(&["ns"])))]),
            Subject::NameServer => self.fixed(query, [view.server.into()]),
            Subject::Address(address) => self.fixed(query, [(*address).into()]),
            Subject::Underscored { service, tag } => {
                self.service(&view.select(service, tag.as_deref())?, query, capacity)
            }
            Subject::Service(name) => match view.select_dotted(name) {
                Some(selection) => self.service(&selection, query, capacity),
                None => self.suffixes.borrow_mut().contains(view, name).then(Answer::default)?,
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

    fn service(&self, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        match query.query_type {
            RecordType::A | RecordType::AAAA | RecordType::CNAME => self.hosts(selection, query, capacity),
            RecordType::SRV => self.endpoints(selection, query, capacity),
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

    fn endpoints(&self, selection: &Selection<'_>, query: &Query, capacity: usize) -> Answer {
        const PRIORITY: u16 = 1;
        let (mut answer, mut resolved) = (Answer::default(), BTreeSet::new());
        for ((target, port), weight) in selection.endpoints().sample(capacity, &mut rand::rng()) {
            let target = match target {
                Target::Name(name) => Name::clone(name),
                Target::Address(address) => {
                    let name = self.options.domain.address_name(*address);
                    if resolved.insert(*address) {
                        answer.additional.push(self.record(name.clone(), (*address).into()));
                    }
                    name
                }
            };
            let data = SRV::new(PRIORITY, u16::try_from(*weight).unwrap_or(u16::MAX), *port, target);
            answer.records.push(self.record(query.name.clone(), RData::SRV(data)));
        }
        answer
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

//! Selects the instances that an answer names.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use conclave_registry::{Host, Instance, Service};
use hickory_proto::rr::Name;
use rand::{Rng, RngExt};

use crate::name::absolute;

/// How often [`Weighted::sample`] draws for each wanted value, before it ranks all values instead.
const DRAWS_PER_VALUE: usize = 4;

/// Distinct values with positive weights. A record set must not contain duplicates (RFC 2181, section 5).
pub(crate) struct Weighted<T> {
    entries: Box<[(T, u32)]>,
    /// For each entry, the sum of the weights up to and including it.
    totals: Box<[u64]>,
}

impl<T: Ord> FromIterator<(T, u32)> for Weighted<T> {
    fn from_iter<I: IntoIterator<Item = (T, u32)>>(values: I) -> Self {
        let mut sums = BTreeMap::<T, u32>::new();
        for (value, weight) in values.into_iter().filter(|(_, weight)| *weight > 0) {
            let sum = sums.entry(value).or_default();
            *sum = sum.saturating_add(weight);
        }

        let totals = sums.values().scan(0, |total, weight| {
            *total += u64::from(*weight);
            Some(*total)
        });
        Self { totals: totals.collect(), entries: sums.into_iter().collect() }
    }
}

impl<T> Weighted<T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Draws up to `count` values without replacement, in the order drawn, because most clients use only the first.
    pub(crate) fn sample(&self, count: usize, random: &mut impl Rng) -> Vec<&(T, u32)> {
        let mut drawn = Vec::new();
        let mut positions = BTreeSet::new();

        // A few values of many are found without visiting the others. A draw that repeats a value is ignored.
        let max_draws = count.saturating_mul(DRAWS_PER_VALUE);
        if max_draws < self.entries.len() {
            for _ in 0..max_draws {
                let point = random.random_range(0..self.totals[self.totals.len() - 1]);
                let position = self.totals.partition_point(|total| *total <= point);
                if positions.insert(position) {
                    drawn.push(&self.entries[position]);
                }
                if drawn.len() == count {
                    return drawn;
                }
            }
        }

        // Each other value gets a random rank, distributed exponentially with its weight as the rate. Its chance to have
        // the lowest rank is then proportional to its weight.
        let mut random_rank = |weight: u32| -random.random::<f32>().ln() / weight as f32;
        let others = self.entries.iter().enumerate().filter(|(position, _)| !positions.contains(position));
        let mut ranked: Vec<_> = others.map(|(_, entry)| (random_rank(entry.1), entry)).collect();
        let missing = count - drawn.len();
        if missing < ranked.len() {
            ranked.select_nth_unstable_by(missing, |(a, _), (b, _)| a.total_cmp(b));
            ranked.truncate(missing);
        }
        ranked.sort_unstable_by(|(a, _), (b, _)| a.total_cmp(b));
        drawn.extend(ranked.into_iter().map(|(_, entry)| entry));
        drawn
    }
}

/// The hosts of a service, for A, AAAA and CNAME records.
pub(crate) struct Hosts {
    pub(crate) ipv4: Weighted<IpAddr>,
    pub(crate) ipv6: Weighted<IpAddr>,
    pub(crate) names: Weighted<Name>,
}

/// The host of an SRV record.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Address(IpAddr),
    Name(Box<Name>),
}

impl Target {
    fn of(instance: &Instance) -> Option<Self> {
        match &instance.host {
            Host::Ip(address) => Some(Self::Address(address.to_canonical())),
            Host::Name(name) => absolute(name).map(|name| Self::Name(name.into())),
        }
    }
}

/// The instances of a service that receive traffic and have the tag, if there is one.
pub(crate) struct Selection<'a> {
    pub(crate) service: Arc<Service>,
    pub(crate) tag: Option<&'a str>,
}

impl Selection<'_> {
    pub(crate) fn hosts(&self) -> Arc<Hosts> {
        let addresses = |family: fn(&IpAddr) -> bool| {
            self.weighted(|instance| Some(instance.host.ip()?.to_canonical()).filter(family))
        };
        self.cached(|| Hosts {
            ipv4: addresses(IpAddr::is_ipv4),
            ipv6: addresses(IpAddr::is_ipv6),
            names: self.weighted(|instance| match &instance.host {
                Host::Name(name) => absolute(name),
                Host::Ip(_) => None,
            }),
        })
    }

    /// The hosts and ports, for SRV records.
    pub(crate) fn endpoints(&self) -> Arc<Weighted<(Target, u16)>> {
        self.cached(|| self.weighted(|instance| Some((Target::of(instance)?, instance.port))))
    }

    fn cached<T: Send + Sync + 'static>(&self, build: impl FnOnce() -> T) -> Arc<T> {
        // The service caches by key and by type, so `hosts` and `endpoints` can share a key. Tags are in lowercase
        // here, so no tag equals "ALL".
        self.service.cached(self.tag.unwrap_or("ALL").as_bytes(), |_| build())
    }

    /// Collects a value of each selected instance. An unhealthy one has the weight 0, which [`Weighted`] omits.
    fn weighted<T: Ord>(&self, value: impl Fn(&Instance) -> Option<T>) -> Weighted<T> {
        let tagged =
            self.service.instances().iter().filter(|instance| self.tag.is_none_or(|tag| instance.has_tag(tag)));
        tagged.filter_map(|instance| Some((value(instance)?, instance.effective_weight()))).collect()
    }
}

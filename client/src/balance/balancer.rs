//! Splits instances into a local and a remote group, and picks from one of them.

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    error::Error,
    instance::{Calls, Instance, Member, Pick},
    members::Members,
    method::{Candidates, Chooser, Method},
    zone::local_share,
};
use crate::hash::{fraction, xxh64};

/// Maximum instances per balancer; larger updates are rejected. A ring of this size uses about 170 MB.
pub const MAX_INSTANCES: usize = 16_384;

/// Chooses an instance for each call, using a [`Method`].
///
/// Set the instances with [`update`](Self::update) and choose one with [`pick`](Self::pick). The balancer uses no lock
/// or clock. To share it, wrap it in a mutex; most methods take well under a microsecond.
pub struct Balancer {
    /// The local zone. If `None`, all instances count as local.
    zone: Option<String>,
    local: Group,
    remote: Group,
    /// Fraction of calls sent to local instances while remote ones are also available.
    local_share: f64,
    rng: SmallRng,
}

debug_fields!(Balancer { zone: zone });

/// A set of instances and the method's state for it.
struct Group {
    members: Members,
    chooser: Box<dyn Chooser>,
}

impl Balancer {
    /// Creates an empty balancer. Pass a random `seed`: clients with the same seed make the same choices.
    pub fn new(method: Method, seed: u64) -> Result<Self, Error> {
        let group = || Ok(Group { members: Members::default(), chooser: method.chooser()? });
        let rng = SmallRng::seed_from_u64(seed);
        Ok(Self { zone: None, local: group()?, remote: group()?, local_share: 1.0, rng })
    }

    /// Creates a balancer that stays in `zone` while enough of it is healthy, and sends only the overflow elsewhere.
    /// `method` applies both inside and outside the zone. Only keys in the overflow leave the zone.
    ///
    /// The balancer does not know how many clients a zone has, so instances in a zone with many clients and few
    /// instances will be busier than others.
    pub fn nearest_zone(zone: impl Into<String>, method: Method, seed: u64) -> Result<Self, Error> {
        Ok(Self { zone: Some(zone.into()), ..Self::new(method, seed)? })
    }

    /// Replaces the set of instances, given in any order. Remaining instances keep their position in the rotation and
    /// their in-flight counts. On error, nothing changes. O(n log n).
    pub fn update(&mut self, mut instances: Vec<Instance>) -> Result<(), Error> {
        if instances.len() > MAX_INSTANCES {
            return Err(Error::TooManyInstances { instances: instances.len(), max: MAX_INSTANCES });
        }
        instances.sort_unstable_by(|a, b| a.id.cmp(&b.id));
        if let Some(pair) = instances.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(Error::NamedTwice { id: pair[0].id.clone() });
        }

        let known = self.local.members.list().iter().chain(self.remote.members.list()).map(Member::id);
        let has_left = |id: &&str| instances.binary_search_by(|instance| instance.id.as_str().cmp(id)).is_err();
        let removed = known.filter(has_left).map(str::to_owned).collect::<Vec<_>>();
        self.change(instances, &removed);
        Ok(())
    }

    /// Like [`Self::update`], but takes only the differences, at O(log n) each. No ID may be in both lists, and the
    /// caller must keep the set within [`MAX_INSTANCES`].
    pub(crate) fn change(&mut self, updated: Vec<Instance>, removed: &[String]) {
        for id in removed {
            self.local.members.remove(id);
            self.remote.members.remove(id);
        }
        for Instance { id, weight, zone, healthy } in updated {
            let is_local = self.zone.as_ref().is_none_or(|local_zone| *local_zone == zone);
            let Self { local, remote, .. } = self;
            let (group, other) = if is_local { (local, remote) } else { (remote, local) };
            // A known instance keeps its count of calls in flight, even if its zone has changed.
            let known = other.members.remove(&id).or_else(|| group.members.get(&id).cloned());
            let calls = known.map_or_else(|| Calls::new(id), |member| member.calls);
            group.members.set(Member { calls, weight, healthy });
        }

        self.local_share = local_share(self.local.members.totals(), self.remote.members.totals());
        self.local.update_chooser(&mut self.rng);
        self.remote.update_chooser(&mut self.rng);
    }

    /// Picks an instance for the next call. Hashing methods send equal keys to the same instance, and calls without a
    /// key to a random one. Other methods ignore `key`.
    pub fn pick(&mut self, key: Option<&[u8]>) -> Result<Pick, Error> {
        self.pick_other(key, &[])
    }

    /// Picks an instance that is not in `tried`, for a retry or hedge. Equal keys also get the same second choice.
    pub fn pick_other(&mut self, key: Option<&[u8]>, tried: &[Pick]) -> Result<Pick, Error> {
        let key_hash = key.map_or_else(|| self.rng.random(), |key| xxh64(key, 0));
        // Hashing methods choose the instance by `key_hash`. Hash it again, so that the choice of group is independent.
        let stays_local = fraction(xxh64(&key_hash.to_le_bytes(), 0)) < self.local_share;
        let Self { local, remote, rng, .. } = self;
        let (first, second) = if stays_local { (local, remote) } else { (remote, local) };
        let picked = first.pick(tried, key_hash, rng).or_else(|| second.pick(tried, key_hash, rng));
        picked.ok_or_else(|| self.no_instance_error(tried.len()))
    }

    fn no_instance_error(&self, tried: usize) -> Error {
        let local = self.local.members.totals();
        let remote = self.remote.members.totals();
        let instances = self.local.members.list().len() + self.remote.members.list().len();
        let healthy = local.healthy + remote.healthy;
        if instances == 0 {
            Error::NoInstances
        } else if healthy == 0 {
            Error::NoneHealthy { instances }
        } else if local.effective_weight + remote.effective_weight == 0 {
            Error::NoWeight { healthy }
        } else {
            Error::NoOther { tried }
        }
    }
}

impl Group {
    fn update_chooser(&mut self, rng: &mut SmallRng) {
        let replaced = self.members.take_replaced();
        self.chooser.update(&self.members, &replaced, rng);
    }

    fn pick(&mut self, tried: &[Pick], key_hash: u64, rng: &mut SmallRng) -> Option<Pick> {
        let mut tried = tried.iter().filter_map(|pick| self.members.index_of(pick.id())).collect::<Vec<_>>();
        tried.sort_unstable();
        tried.dedup();
        let candidates = Candidates { members: &self.members, tried: &tried };
        let picked = self.chooser.pick(&candidates, key_hash, rng)?;
        Some(Pick::new(&self.members.list()[picked].calls))
    }
}

//! Consistent hashing with a shared table, in which a slot moves after its data is copied.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{check_slots, slot_of, table::Table};
use crate::{
    Error,
    store::{Attempts, KeyPrefix, Store, check_name, decode, encode, require},
    txn,
};

const RECIPE: &str = "ring";
const KEY: &str = "placement";

#[derive(Serialize, Deserialize)]
struct Settings {
    slots: u32,
}

/// A ring of equal slots (the third strategy of DeCandia et al., *Dynamo*, 2007, section 6.2).
///
/// [`plan`](Self::plan) sets each slot's destination. Ownership changes only when a client has copied the slot and
/// calls [`moved`](Self::moved). Nodes are just names; their liveness is not checked.
#[derive(Clone, Debug)]
pub struct Ring {
    prefix: KeyPrefix,
    slots: u32,
}

/// A pending move of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Move {
    pub slot: u32,
    pub from: String,
    pub to: String,
    /// The number of the plan that requires the move.
    pub plan: u32,
}

/// An in-memory snapshot of a ring.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Placement {
    /// The number of the current plan.
    plan: u32,
    /// Each slot's owner once all moves are complete.
    goal: Table,
    /// Current owners of the slots that have yet to move.
    behind: BTreeMap<u32, String>,
    #[serde(skip)]
    slots: u32,
    #[serde(skip)]
    revision: i64,
}

impl Placement {
    /// Returns the node that owns `key`, or `None` before the first plan.
    #[must_use]
    pub fn owner(&self, key: &[u8]) -> Option<&str> {
        self.node(slot_of(key, self.slots))
    }

    /// Returns the current owner of `slot`.
    #[must_use]
    pub fn node(&self, slot: u32) -> Option<&str> {
        self.behind.get(&slot).map(String::as_str).or_else(|| self.goal.node(slot))
    }

    /// Returns the nodes of the current plan, with their weights.
    #[must_use]
    pub fn weights(&self) -> BTreeMap<String, u32> {
        self.goal.nodes.iter().cloned().collect()
    }

    /// Returns the pending moves.
    #[must_use]
    pub fn moves(&self) -> Vec<Move> {
        let to_move = |(&slot, from): (_, &String)| {
            Some(Move { slot, from: from.clone(), to: self.goal.node(slot)?.to_owned(), plan: self.plan })
        };
        self.behind.iter().filter_map(to_move).collect()
    }

    /// Returns a revision that rises with each change. Send it with requests so that a node can detect that it or the
    /// caller is stale.
    #[must_use]
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Previews the result of [`Ring::plan`].
    #[must_use]
    pub fn planned(&self, nodes: &BTreeMap<String, u32>) -> Self {
        // With the same nodes and weights, the current plan and its pending moves stay valid.
        if nodes.iter().eq(self.goal.nodes.iter().map(|(name, weight)| (name, weight))) {
            return self.clone();
        }
        let goal = Table::balanced(self.slots, nodes.clone(), |slot| self.node(slot));
        let moving = (0..self.slots).filter(|slot| self.node(*slot) != goal.node(*slot));
        let behind = moving.filter_map(|slot| Some((slot, self.node(slot)?.to_owned()))).collect();
        Self { plan: self.plan.wrapping_add(1), goal, behind, ..*self }
    }
}

impl Ring {
    /// Creates the ring if needed. Ten slots per node, at the largest expected size, keep shares within 10%.
    ///
    /// # Errors
    /// [`Error::BadArgument`], also if it exists with a different slot count, or [`Error::Foreign`].
    pub async fn declare(store: &(impl Store + Clone), name: &str, slots: u32) -> Result<Self, Error> {
        check_slots("slots", slots)?;
        let prefix = KeyPrefix::new(store, name);
        // The last argument names the setting that a later declaration cannot change.
        prefix.declare(RECIPE, json!(Settings { slots }), Some("slots")).await?;
        Ok(Self { prefix, slots })
    }

    /// Opens an existing ring.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn open(store: &(impl Store + Clone), name: &str) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        let Settings { slots } = prefix.settings(RECIPE).await?;
        check_slots("slots", slots).map(|()| Self { prefix, slots })
    }

    #[must_use]
    pub fn slots(&self) -> u32 {
        self.slots
    }

    /// Reads the current placement.
    ///
    /// # Errors
    /// [`Error::Foreign`], or any request error.
    pub async fn placement(&self) -> Result<Placement, Error> {
        let (placement, _) = self.read().await?;
        Ok(placement)
    }

    /// Waits for a placement other than `known`.
    ///
    /// # Errors
    /// Same as [`Ring::placement`].
    pub async fn changed(&self, known: &Placement) -> Result<Placement, Error> {
        loop {
            let (placement, revision) = self.read().await?;
            if placement.revision != known.revision {
                return Ok(placement);
            }
            self.prefix.store.changed(self.prefix.one(KEY), revision).await?;
        }
    }

    /// Sets the nodes and their weights, and returns the required moves. Cancels the moves of a previous, different
    /// plan.
    ///
    /// # Errors
    /// [`Error::BadArgument`]; otherwise the same as [`Ring::placement`].
    pub async fn plan(&self, nodes: &BTreeMap<String, u32>) -> Result<Vec<Move>, Error> {
        // The number of nodes has the same limits as that of slots. An overflow becomes 0, which is rejected too.
        check_slots("nodes", nodes.len().try_into().unwrap_or(0))?;
        require(nodes.values().any(|weight| *weight > 0), "at least one node needs a weight above 0")?;
        nodes.keys().try_for_each(|name| check_name("the name of a node", name))?;
        Ok(self.change(|placement| Ok(placement.planned(nodes))).await?.moves())
    }

    /// Completes moves whose data has been copied. Idempotent.
    ///
    /// # Errors
    /// [`Error::Conflict`] if there is a newer plan; nothing is changed.
    pub async fn moved(&self, moves: &[Move]) -> Result<(), Error> {
        let changed = self.change(|mut placement| {
            for finished in moves {
                if finished.plan != placement.plan {
                    return Err(Error::Conflict);
                }
                placement.behind.remove(&finished.slot);
            }
            Ok(placement)
        });
        changed.await.map(drop)
    }

    /// Updates the placement by compare-and-swap.
    async fn change(&self, change: impl Fn(Placement) -> Result<Placement, Error>) -> Result<Placement, Error> {
        let mut attempts = Attempts::default();
        loop {
            let next = change(self.placement().await?)?;
            if self.prefix.swap(KEY, next.revision, encode(&next)).await? {
                return Ok(next);
            }
            attempts.back_off(&*self.prefix.store).await?;
        }
    }

    /// Returns the placement, and the store's revision at the time of the read.
    async fn read(&self) -> Result<(Placement, i64), Error> {
        let ([found], revision) = self.prefix.read([txn::read(self.prefix.one(KEY))]).await?;
        let placement = match found.kvs.first() {
            Some(kv) => Placement { revision: kv.mod_revision, ..decode(kv)? },
            None => Placement::default(),
        };
        Ok((Placement { slots: self.slots, ..placement }, revision))
    }
}

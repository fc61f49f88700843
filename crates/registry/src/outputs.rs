//! Limits how often the text of a heartbeat is stored as its check's [`Check::output`]. Storing each would wake every
//! watcher of the service.
//!
//! While a check keeps its status, the first new output is stored, and after that one per [`STORE_AFTER`]. The outputs
//! in between stay in the memory of the member that received them, which shows them through
//! [`Registry::with_latest_outputs`].

use std::{
    collections::HashMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use conclave_storage::sync::lock;

use crate::{Catalog, Change, Check, Instance, InstanceKey, Registry};

/// The least time between two stored outputs of a check whose status is unchanged.
const STORE_AFTER: Duration = Duration::from_secs(180);
const MAX_OUTPUTS: usize = 16_384;

/// Identifies a period in which one check had one status.
#[derive(PartialEq, Eq, Hash)]
struct Period {
    instance: InstanceKey,
    create_revision: i64,
    check: Box<str>,
    transitions: u32,
}

impl Period {
    fn of(instance: &Instance, check: &Check) -> Self {
        Self {
            instance: instance.key(),
            create_revision: instance.create_revision,
            check: check.id.clone(),
            transitions: check.transitions,
        }
    }

    /// A catalog that lags the store may not show the period yet, which must not count as its end.
    fn has_ended(&self, catalog: &Catalog) -> bool {
        let continues = |instance: Arc<Instance>| {
            instance.create_revision == self.create_revision
                && instance.checks.iter().any(|check| check.id == self.check && check.transitions <= self.transitions)
        };
        catalog.revision() >= self.create_revision && !catalog.instance(&self.instance).is_some_and(continues)
    }
}

struct Output {
    /// The output that was in the store when `latest` arrived. Once the store has another, `latest` is no longer shown.
    stored: Box<str>,
    latest: Box<str>,
    /// When this member last let an output of the check be stored.
    stored_at: Option<Instant>,
}

#[derive(Default)]
struct Table {
    outputs: HashMap<Period, Output>,
    cleared_at: Option<Instant>,
    /// The number of outputs that [`DeferredOutputs::forget_ended`] last kept.
    kept: usize,
}

fn is_due(last: Option<Instant>, now: Instant) -> bool {
    last.is_none_or(|last| now.duration_since(last) >= STORE_AFTER)
}

impl Table {
    /// Records a check's latest output. Returns `None` if that is the stored one, or if the table is full.
    fn update(&mut self, instance: &Instance, check: &Check, latest: &str, now: Instant) -> Option<&mut Output> {
        let is_stored = *check.output == *latest;
        // There is nothing to update, so avoid the allocations of a `Period`.
        if is_stored && self.outputs.is_empty() {
            return None;
        }
        // A table that is more than half full never doubles, so `forget_ended` would not make room.
        if self.outputs.len() >= MAX_OUTPUTS && is_due(self.cleared_at, now) {
            *self = Self { cleared_at: Some(now), ..Self::default() };
        }

        let period = Period::of(instance, check);
        // An existing entry is always updated, or it would keep showing an older output. A new entry is added only for
        // an output that differs from the stored one.
        let stored_at = match self.outputs.get(&period) {
            Some(output) => output.stored_at,
            None if is_stored || self.outputs.len() >= MAX_OUTPUTS => return None,
            None => None,
        };
        let output = Output { stored: check.output.clone(), latest: latest.into(), stored_at };
        let output = self.outputs.entry(period).insert_entry(output).into_mut();
        (!is_stored).then_some(output)
    }
}

/// The outputs that this member has received.
#[derive(Default)]
pub(crate) struct DeferredOutputs(Mutex<Table>);

impl DeferredOutputs {
    /// Removes the outputs of periods that have ended, if the table has doubled since the last removal.
    pub(crate) fn forget_ended(&self, catalog: &Catalog) {
        let mut table = lock(&self.0);
        if table.outputs.len() > 2 * table.kept {
            table.outputs.retain(|period, _| !period.has_ended(catalog));
            table.kept = table.outputs.len();
        }
    }

    pub(crate) fn remember(&self, instance: &Instance, check: &Check, latest: &str, now: Instant) {
        lock(&self.0).update(instance, check, latest, now);
    }

    /// Limits how often outputs are stored. `current` is the stored instance, and `next` is the instance after
    /// `heartbeat`, which the caller is about to store.
    ///
    /// If a check keeps its status and had an output stored recently, this puts the stored output back into `next`.
    /// It does the same if the table is full, in which case the new output is lost.
    pub(crate) fn revert_output_unless_due(
        &self,
        heartbeat: &Change,
        current: &Instance,
        next: &mut Instance,
        now: Instant,
    ) {
        for (check, next) in current.checks.iter().zip(&mut next.checks) {
            if !heartbeat.renews(&check.id) || check.status != next.status {
                continue;
            }
            match lock(&self.0).update(current, check, &next.output, now) {
                // Leave the new output in `next`, so that the caller stores it.
                Some(output) if is_due(output.stored_at, now) => output.stored_at = Some(now),
                // Keep the stored output.
                _ => next.output.clone_from(&check.output),
            }
        }
    }
}

impl Registry {
    /// Returns an instance with the outputs that this member has received but not stored.
    #[must_use]
    pub fn with_latest_outputs(&self, instance: &Arc<Instance>) -> Arc<Instance> {
        let table = lock(&self.deferred_outputs.0);
        let mut updated = Arc::clone(instance);
        for (position, check) in instance.checks.iter().enumerate() {
            if let Some(output) =
                table.outputs.get(&Period::of(instance, check)).filter(|output| output.stored == check.output)
            {
                Arc::make_mut(&mut updated).checks[position].output.clone_from(&output.latest);
            }
        }
        updated
    }
}

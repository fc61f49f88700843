//! Follows a service without copying its unchanged instances.

use std::{collections::BTreeSet, sync::Arc};

use super::{DiscoveredInstance, Discovery};
use crate::{ChangeListener, Error};

/// The difference between two states of a service. Both lists are in ID order, and no ID is in both.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServiceChanges {
    /// The instances that are new or have changed.
    pub updated: Vec<DiscoveredInstance>,
    /// The IDs of the instances that have left.
    pub removed: Vec<String>,
}

/// Reports the changes of a service; see [`Discovery::changes`]. It logs and skips invalid records.
pub struct ServiceWatcher {
    service: Discovery,
    listener: ChangeListener,
    /// What the reader knows, in ID order. `None` before the first report.
    reported: Option<Vec<Arc<DiscoveredInstance>>>,
    /// The IDs of the invalid records, which have been logged.
    rejected: BTreeSet<String>,
}

debug_fields!(ServiceWatcher { service: service });

impl ServiceWatcher {
    pub(super) fn new(service: &Discovery) -> Self {
        Self { service: service.clone(), listener: service.subscribe(), reported: None, rejected: BTreeSet::new() }
    }

    /// The first call returns all instances, even if there are none. Each later one waits until the service differs
    /// from what was reported, also across outages and restores. Cancelling a call loses nothing.
    ///
    /// # Errors
    /// The error that stopped the discovery.
    pub async fn next(&mut self) -> Result<ServiceChanges, Error> {
        if self.reported.is_none() {
            return Ok(self.take_changes());
        }
        loop {
            self.listener.next().await?;
            let changes = self.take_changes();
            if changes != ServiceChanges::default() {
                return Ok(changes);
            }
        }
    }

    /// Returns the changes since the previous report, without waiting.
    pub(super) fn take_changes(&mut self) -> ServiceChanges {
        let (current, rejected) = self.service.shared_instances();
        for record in rejected.iter().filter(|record| !self.rejected.contains(&record.id)) {
            tracing::warn!("{record}");
        }
        self.rejected = rejected.into_iter().map(|record| record.id).collect();

        let mut changes = ServiceChanges::default();
        let mut former = self.reported.iter().flatten().peekable();
        for instance in &current {
            while let Some(gone) = former.next_if(|known| known.id < instance.id) {
                changes.removed.push(gone.id.clone());
            }
            if former.next_if(|known| known.id == instance.id) != Some(instance) {
                changes.updated.push(DiscoveredInstance::clone(instance));
            }
        }
        changes.removed.extend(former.map(|gone| gone.id.clone()));
        self.reported = Some(current);
        changes
    }
}

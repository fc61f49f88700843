//! The lease of an export, and the marker through which the next leader finds it.
//!
//! A renewal needs write permission for every key on the lease. Each export therefore has its own, so that a withdrawn
//! permission lets no other expire.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use conclave_client::{Client, Delete, Error, Keys, Put};
use futures::{StreamExt, stream};
use tokio::time::Instant;

use crate::sync::{flags::Settings, scope::ObjectName, term::Term};

const RETRY_DELAY: Duration = Duration::from_secs(1);
const CONCURRENT_RENEWALS: usize = 16;
/// By default, a restore raises the revision by at least this much.
const RESTORE_GAP: i64 = 1_000_000_000;

/// A key on the export's lease, whose value is the exported name, a space, and the UID of the sync's own namespace.
pub(in crate::sync) struct Marker {
    pub(in crate::sync) name: String,
    pub(in crate::sync) namespace_uid: String,
    pub(in crate::sync) lease: i64,
    /// Whether a restore brought it back. Its sync may be gone for good, and writes it again otherwise.
    pub(in crate::sync) is_restored: bool,
}

pub(in crate::sync) async fn markers(client: &Client, settings: &Settings) -> Result<Vec<(ObjectName, Marker)>, Error> {
    let prefix = settings.marker_prefix();
    let listing = client.list(&Keys::prefix(prefix.clone())).await?;
    let markers = listing.kvs.iter().filter_map(|kv| {
        let (namespace, name) = str::from_utf8(&kv.key[prefix.len()..]).ok()?.split_once('/')?;
        let service = ObjectName { namespace: namespace.to_owned(), name: name.to_owned() };
        let (exported, uid) = str::from_utf8(&kv.value).ok()?.split_once(' ')?;
        let is_restored = listing.revision - kv.mod_revision >= RESTORE_GAP;
        Some((
            service,
            Marker { name: exported.to_owned(), namespace_uid: uid.to_owned(), lease: kv.lease, is_restored },
        ))
    });
    Ok(markers.collect())
}

/// Tries once to renew the leases of all exports. That needs no lock. A known `namespace_uid` excludes those of others.
pub(in crate::sync) async fn renew_all(client: &Client, settings: &Settings, namespace_uid: Option<&str>) {
    let mut markers = markers(client, settings).await.unwrap_or_default();
    markers.retain(|(_, marker)| namespace_uid.is_none_or(|uid| uid == marker.namespace_uid));
    let renew = |(_, marker): (ObjectName, Marker)| async move { _ = client.renew_lease(marker.lease).await };
    stream::iter(markers).for_each_concurrent(CONCURRENT_RENEWALS, renew).await;
}

/// The Service and the last renewal of each lease. Several Services can export one name, and the lease tells their
/// records apart.
#[derive(Default)]
pub(in crate::sync) struct Leases(Mutex<BTreeMap<i64, (ObjectName, SystemTime)>>);

impl Leases {
    fn locked(&self) -> MutexGuard<'_, BTreeMap<i64, (ObjectName, SystemTime)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a lease, or records its renewal.
    pub(in crate::sync) fn insert(&self, lease: i64, service: &ObjectName) {
        self.locked().insert(lease, (service.clone(), SystemTime::now()));
    }

    pub(in crate::sync) fn oldest_renewal(&self) -> SystemTime {
        self.locked().values().map(|(_, renewed)| *renewed).min().unwrap_or_else(SystemTime::now)
    }

    /// Returns `None` for an unknown lease.
    pub(super) fn belongs_to(&self, lease: i64, service: &ObjectName) -> Option<bool> {
        self.locked().get(&lease).map(|(owner, _)| owner == service)
    }
}

pub(super) struct Lease<'t> {
    term: &'t Term,
    service: &'t ObjectName,
    marker: Option<Marker>,
    /// The ID for the next grant. It is kept across failures, so that retries leave no trail of leases.
    next_id: i64,
    /// Whether an earlier term granted the lease. Its TTL may then differ from today's setting.
    is_inherited: bool,
    has_wrong_ttl: bool,
    /// A lease that was replaced, and may still have records.
    replaced: Option<i64>,
    renew_at: Instant,
    /// Why the last renewal failed.
    failure: Option<Error>,
}

impl<'t> Lease<'t> {
    pub(super) fn new(term: &'t Term, service: &'t ObjectName, marker: Option<Marker>) -> Self {
        Self {
            term,
            service,
            is_inherited: marker.is_some(),
            marker,
            next_id: rand::random_range(1..i64::MAX),
            has_wrong_ttl: false,
            replaced: None,
            renew_at: Instant::now(),
            failure: None,
        }
    }

    /// Returns 0 if there is no lease.
    pub(super) fn id(&self) -> i64 {
        self.marker.as_ref().map_or(0, |marker| marker.lease)
    }

    /// Returns the name under which the lease's records are.
    pub(super) fn name(&self) -> Option<&str> {
        self.marker.as_ref().map(|marker| marker.name.as_str())
    }

    pub(super) fn needs_replacement(&self) -> bool {
        self.has_wrong_ttl || self.marker.as_ref().is_some_and(|marker| marker.is_restored)
    }

    pub(super) fn renew_at(&self) -> Option<Instant> {
        self.marker.as_ref().map(|_| self.renew_at)
    }

    pub(super) fn failure(&self) -> Option<&Error> {
        self.failure.as_ref()
    }

    fn marker_key(&self) -> String {
        format!("{}{}/{}", self.term.settings.marker_prefix(), self.service.namespace, self.service.name)
    }

    pub(super) async fn renew_if_due(&mut self) {
        if self.renew_at().is_none_or(|at| at > Instant::now()) {
            return;
        }
        if let Some(replaced) = self.replaced {
            _ = self.term.conclave.renew_lease(replaced).await;
        }

        match self.term.conclave.renew_lease(self.id()).await {
            Ok(ttl) => {
                for lease in self.replaced.into_iter().chain([self.id()]) {
                    self.term.leases.insert(lease, self.service);
                }
                self.has_wrong_ttl = self.is_inherited && ttl != self.term.settings.export_ttl;
                self.renew_at = Instant::now() + self.term.settings.renewal_interval();
                self.failure = None;
            }
            Err(Error::SessionLost) => self.forget(),
            Err(error) => {
                self.renew_at = Instant::now() + RETRY_DELAY;
                self.failure = Some(error);
            }
        }
    }

    /// Grants a new lease, and writes its marker.
    pub(super) async fn replace(&mut self, name: &str) -> Result<(), Error> {
        let lease = self.next_id;
        self.term.conclave.grant_lease_with_id(lease, self.term.settings.export_ttl).await?;
        let namespace_uid = self.term.namespace_uid.clone();
        let marker = Marker { name: name.to_owned(), namespace_uid, lease, is_restored: false };
        let value = format!("{name} {}", marker.namespace_uid);
        self.term.commit(vec![Put::new(self.marker_key(), value).lease(lease).into()]).await?;

        self.term.leases.insert(lease, self.service);
        self.replaced = self.marker.replace(marker).map(|former| former.lease);
        self.next_id = rand::random_range(1..i64::MAX);
        self.is_inherited = false;
        self.has_wrong_ttl = false;
        // An earlier attempt may have granted the lease long ago.
        self.renew_at = Instant::now();
        Ok(())
    }

    /// Lets the replaced lease expire. Call it once all records have moved.
    pub(super) fn drop_replaced(&mut self) {
        if let Some(replaced) = self.replaced.take() {
            self.term.leases.locked().remove(&replaced);
        }
    }

    /// Deletes the marker, and lets the lease expire.
    pub(super) async fn give_up(&mut self) -> Result<(), Error> {
        self.term.commit(vec![Delete::key(self.marker_key()).into()]).await?;
        self.forget();
        Ok(())
    }

    /// Records that the lease is gone.
    pub(super) fn forget(&mut self) {
        self.term.leases.locked().remove(&self.id());
        self.drop_replaced();
        self.marker = None;
        self.has_wrong_ttl = false;
        self.failure = None;
    }
}

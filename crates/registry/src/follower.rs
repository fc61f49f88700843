//! Keeps the catalog, a member's in-memory copy of all services, equal to the store.
//!
//! Every member runs [`run`] as a background task. It follows the local store, and is unrelated to Raft's followers.
//!
//! 1. Wait until something needs the catalog.
//! 2. Scan the store for all instances ([`load`]).
//! 3. Read the change log, the history of the keys, to learn which instances to read again ([`advance`]). If the log
//!    has a gap, scan again while the previous catalog is still served.
//! 4. Return to step 1 once the catalog is no longer needed.
//!
//! Three fields of the [`Registry`] show the need for the catalog. `options.preload` is set if a front end such as DNS
//! is enabled. Each use of the catalog sets `used`, which this task clears. A request that waits for the catalog wakes
//! this task through `demand`.
//!
//! An *endpoint record* is the key from which etcd clients learn an instance's address. A *managed* instance was
//! registered through the registry, which writes that record. A *plain* record was defined by a client directly. An
//! *exposed* prefix is a key prefix besides `SERVICE/` that holds records of a service.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use conclave_node::handle::Handle;
use conclave_state::mvcc::{self, ReadView};
use conclave_storage::types::Revision;
use percent_encoding::percent_decode_str;
use tokio::{task::yield_now, time::timeout};

use crate::{
    Catalog, Instance, InstanceKey, Registry,
    catalog::{Totals, Updates},
    keys::EXPOSED,
    store::{self, Sources},
};

/// How often the idle task checks whether the need for the catalog has begun or ended.
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Without `preload`, and without managed or absent instances, the catalog is unloaded when it has been unused for this long.
const UNLOAD_AFTER: Duration = Duration::from_secs(60);
/// The pause after writes that changed no instance, so that a busy store is read in batches.
const BATCH_PAUSE: Duration = Duration::from_millis(5);
/// Keys to read before other tasks of the thread may run.
const SCAN_CHUNK_KEYS: usize = 256;
const LOG_CHUNK_BYTES: usize = 256 << 10;
/// A larger revision is not read into memory; the store is scanned instead.
const MAX_REVISION_BYTES: usize = 16 << 20;

/// The change log cannot bring the catalog up to date, so the whole store must be scanned.
struct ScanNeeded;

pub(crate) async fn run(registry: &Registry, handle: &Handle) {
    loop {
        wait_until_needed(registry, handle).await;
        follow(registry, handle).await;
        registry.catalog.unload();
    }
}

/// Returns once a front end or a request needs the catalog. The checks of managed instances need it too, and so do the
/// metrics while an instance is absent.
async fn wait_until_needed(registry: &Registry, handle: &Handle) {
    let mut checked_revision = Revision(0);
    while !registry.options.preload && !registry.used.load(Relaxed) {
        let revision = handle.read_view().position.revision;
        if revision != checked_revision && store::is_registry_in_use(&handle.read_view()) {
            return;
        }
        checked_revision = revision;
        let _ = timeout(IDLE_POLL_INTERVAL, registry.demand.notified()).await;
    }
}

/// Loads the catalog and keeps it current. Returns when it is no longer needed.
async fn follow(registry: &Registry, handle: &Handle) {
    let catalog = &registry.catalog;
    let mut sources = load(registry, &handle.read_view()).await;
    let mut last_needed = Instant::now();
    loop {
        let is_in_demand = if registry.options.preload { true } else { registry.used.swap(false, Relaxed) };
        if is_in_demand || catalog.totals().managed > 0 {
            last_needed = Instant::now();
        } else if last_needed.elapsed() > UNLOAD_AFTER {
            if !store::is_registry_in_use(&handle.read_view()) {
                return;
            }
            last_needed = Instant::now();
        }

        if handle.read_view().position.revision.0 == catalog.revision() {
            let _ = timeout(IDLE_POLL_INTERVAL, handle.applied_more()).await;
            continue;
        }

        let index_before = catalog.index();
        let must_scan = advance(registry, handle, &sources).await.is_err();
        if must_scan || has_space_for_ignored(registry) {
            sources = load(registry, &handle.read_view()).await;
        }
        // The catalog's index changes only if an instance does. A request that waits for the catalog ends the pause.
        if catalog.index() == index_before {
            let _ = timeout(BATCH_PAUSE, registry.demand.notified()).await;
        } else {
            registry.deferred_outputs.forget_ended(catalog);
        }
        yield_now().await;
    }
}

/// Whether records were ignored at the limit, and the catalog is now below 90% of both its limits. The margin keeps a
/// nearly full catalog from scanning the store after every removal.
fn has_space_for_ignored(registry: &Registry) -> bool {
    let totals = registry.catalog.totals();
    let options = &registry.options;
    registry.counters.incomplete.load(Relaxed)
        && totals.instances < options.max_instances - options.max_instances / 10
        && totals.text_bytes < options.max_text_bytes() / 10 * 9
}

/// Replaces the catalog's contents with the instances in `view`. Returns the mapping from keys to instances.
async fn load(registry: &Registry, view: &ReadView) -> Sources {
    let sources = Sources::read(view);
    let revision = view.position.revision.0;
    registry.counters.incomplete.store(false, Relaxed);
    let mut batch = Batch {
        registry,
        view,
        sources: &sources,
        totals: Totals::default(),
        updates: Updates::default(),
        nodes: BTreeMap::new(),
    };

    // Known instances come first, so that they keep their place in a full catalog. This pass also removes those that
    // are gone from the store, which the scan cannot find. When the scan meets a known instance, `add` skips it.
    for service in registry.catalog.services().into_iter().chain(registry.catalog.node_records()) {
        for instances in service.instances().chunks(SCAN_CHUNK_KEYS) {
            instances.iter().for_each(|instance| batch.add(instance.key(), revision, Some(instance.as_ref())));
            yield_now().await;
        }
    }

    let mut ranges = sources.ranges();
    while let Some(range) = ranges.pop() {
        let mut keys = Vec::new();
        let remainder = store::scan(view, range, SCAN_CHUNK_KEYS, &mut |kv| {
            keys.extend(sources.instances_of(kv.key, kv.value));
        });
        ranges.extend(remainder);
        keys.into_iter().for_each(|key| batch.add(key, revision, None));
        yield_now().await;
    }

    tracing::info!(instances = batch.totals.instances, revision, "loaded the service catalog");
    registry.catalog.apply(revision, batch.updates);
    sources
}

/// Applies the changes since the catalog's revision.
async fn advance(registry: &Registry, handle: &Handle, sources: &Sources) -> Result<(), ScanNeeded> {
    let view = handle.read_view();
    let catalog = &registry.catalog;
    let first = Revision(catalog.revision()).next();
    let mut changed = changed_instances(&view, sources, first, registry.options.max_instances).await?;
    add_instances_of_nodes(catalog, &mut changed);
    // An open view does not protect history from a compaction, so `changed` is incomplete if one has reached `first`.
    // A compaction at exactly `first` counts too: it drops the values that `first` overwrote or deleted, and those
    // values tell which instances have disappeared.
    if handle.read_view().position.compacted >= first {
        return Err(ScanNeeded);
    }

    let mut batch = Batch {
        registry,
        view: &view,
        sources,
        totals: catalog.totals(),
        updates: Updates::default(),
        nodes: BTreeMap::new(),
    };
    for (count, (key, revision)) in (1..).zip(changed) {
        let known = catalog.instance(&key);
        if let Some(known) = &known {
            batch.totals.remove(known);
        }
        batch.add(key, revision, known.as_deref());
        if count % SCAN_CHUNK_KEYS == 0 {
            yield_now().await;
        }
    }
    catalog.apply(view.position.revision.0, batch.updates);
    Ok(())
}

/// Adds the instances that run on each changed node, because an instance holds its node's record.
///
/// A *node* is a machine, as in Consul. The catalog stores it as an instance of a reserved service, and the `suffix` of
/// its key is the node's percent-encoded name.
fn add_instances_of_nodes(catalog: &Catalog, changed: &mut BTreeMap<InstanceKey, i64>) {
    let nodes = changed.iter().filter(|(key, _)| key.is_node());
    let nodes: Vec<_> = nodes.map(|(key, revision)| (key.suffix.clone(), *revision)).collect();
    for (suffix, revision) in nodes {
        for instance in catalog.on_node(&percent_decode_str(&suffix).decode_utf8_lossy()) {
            let last = changed.entry(instance.key()).or_default();
            *last = revision.max(*last);
        }
    }
}

/// Returns the instances that may have changed from revision `next` on, each with the revision of its last change.
async fn changed_instances(
    view: &ReadView,
    sources: &Sources,
    mut next: Revision,
    max_instances: usize,
) -> Result<BTreeMap<InstanceKey, i64>, ScanNeeded> {
    let mut changed = BTreeMap::new();
    loop {
        // Read the next chunk of the change log.
        let chunk = mvcc::feed_matching(&view.view, view.position, next, LOG_CHUNK_BYTES, MAX_REVISION_BYTES, &|key| {
            sources.parts_to_read(key)
        })
        .map_err(|_| ScanNeeded)?;

        for change in chunk.changes.iter().flat_map(|(_, changes)| changes) {
            // The set of exposed prefixes has changed, which can affect keys that the log does not mention.
            if change.kv.key.starts_with(EXPOSED) {
                return Err(ScanNeeded);
            }
            // The previous value shows which instance a deleted or overwritten record described.
            let versions = change.prev.iter().chain([&change.kv]);
            let keys = versions.flat_map(|kv| sources.instances_of(&kv.key, &kv.value));
            changed.extend(keys.map(|key| (key, change.kv.mod_revision)));
        }

        let revision_is_too_large = chunk.next == next;
        if revision_is_too_large || changed.len() > max_instances {
            return Err(ScanNeeded);
        }
        next = chunk.next;
        if next > view.position.revision {
            return Ok(changed);
        }
        yield_now().await;
    }
}

/// Collects updates within the catalog's limits.
struct Batch<'a> {
    registry: &'a Registry,
    view: &'a ReadView,
    sources: &'a Sources,
    /// What counts against the limits so far. `load` starts from zero, because it adds every instance again. `advance`
    /// starts from the catalog's totals, and subtracts each known instance before adding it.
    totals: Totals,
    updates: Updates,
    /// The records of nodes by suffix, so that the instances of a node share one.
    nodes: BTreeMap<Box<str>, Arc<Instance>>,
}

impl Batch<'_> {
    /// Reads an instance from the store, and adds it to `updates` and to `totals`, which must not count it yet. `known`
    /// is its state in the catalog. If a known instance is gone from the store, the update removes it.
    ///
    /// A full catalog ignores a plain record that is new, and drops one that has grown. Managed instances are exempt,
    /// because the limits were checked when they registered.
    fn add(&mut self, key: InstanceKey, revision: i64, known: Option<&Instance>) {
        if self.updates.contains(&key) {
            return;
        }

        let Registry { options, counters, .. } = self.registry;
        let exceeds_count = known.is_none() && self.totals.instances >= options.max_instances;
        let is_full = exceeds_count || self.totals.text_bytes >= options.max_text_bytes();
        let grows = |instance: &Instance| known.is_none_or(|known| instance.text_bytes() > known.text_bytes());
        let mut instance = self.sources.instance(self.view, &key);
        if is_full && instance.as_ref().is_some_and(|instance| !instance.managed && grows(instance)) {
            instance = None;
            let was_incomplete = counters.incomplete.swap(true, Relaxed);
            if !was_incomplete {
                tracing::warn!(instance = %key, "service catalog is full; ignoring records above --registry-max-instances");
            }
        }

        if let Some(instance) = &mut instance {
            if let Some(node) = &mut instance.node_record {
                *node = self.shared_node_record(node);
            }
            self.totals.add(instance);
        }
        if known.is_some() || instance.is_some() {
            self.updates.insert(key, revision, instance.map(Arc::new));
        }
    }

    /// Each read of an instance decodes its own copy of its node's record. Returns one copy for all of them to share,
    /// which is the catalog's if that is equal.
    fn shared_node_record(&mut self, node: &Arc<Instance>) -> Arc<Instance> {
        let in_catalog = || self.registry.catalog.instance(&node.key()).filter(|record| record == node);
        let shared =
            self.nodes.entry(node.suffix.clone()).or_insert_with(|| in_catalog().unwrap_or_else(|| Arc::clone(node)));
        Arc::clone(shared)
    }
}

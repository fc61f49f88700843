//! The health checks that clients define as keys under [`CHECKS_PREFIX`]. The leader runs them. The checks of the
//! Registry API are in `conclave-registry`.
//!
//! A check with a record publishes it while the instance is healthy (`publish`). A check without one renews the lease of its key.
//!
//! *Bounds.* [`MAX_CHECKS`]; a probe connects only to an address that was checked against `--health-checks-targets`,
//! follows no redirects, and ends at the check's timeout.

mod publish;

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_node::{handle::Handle, metrics::CheckCounters};
use conclave_registry::{CHECKS_PREFIX, Opinion, Question, Registry, probe::Definition};
use conclave_state::state;
use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::{etcdserverpb::RangeRequest, mvccpb::KeyValue};
use tokio::task::AbortHandle;

use publish::Publication;

/// Maximum number of checks. Beyond it, only the first in key order run.
const MAX_CHECKS: i64 = 10_000;
/// Polling interval for added and removed checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A running check.
struct Running {
    /// The modification revision of the check's key.
    revision: i64,
    task: AbortHandle,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Starts the health checks. Must be called within a `LocalSet`.
pub(super) fn start(handle: &Handle, registry: Arc<Registry>, counts: &Arc<CheckCounters>) {
    let handle = handle.clone();
    let counts = Arc::clone(counts);
    tokio::task::spawn_local(async move {
        let (mut running, mut seen) = (BTreeMap::new(), Revision(0));
        loop {
            let (status, position) = (handle.status(), handle.read_view().position);
            if status.leader != Some(status.member) {
                (running, seen) = (BTreeMap::new(), Revision(0));
            } else if position.revision != seen {
                seen = position.revision;
                let request = check_definitions(&handle);
                running.retain(|key: &Bytes, check: &mut Running| {
                    request.get(key).is_some_and(|kv| kv.mod_revision == check.revision)
                });
                for (key, kv) in request {
                    let revision = kv.mod_revision;
                    running.entry(key).or_insert_with(|| {
                        let check = keep(handle.clone(), Arc::clone(&registry), kv, Arc::clone(&counts));
                        Running { revision, task: tokio::task::spawn_local(check).abort_handle() }
                    });
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
}

/// Returns the keys that define checks, from the local view.
fn check_definitions(handle: &Handle) -> BTreeMap<Bytes, KeyValue> {
    let view = handle.read_view();
    let (key, range_end) = (Bytes::from_static(CHECKS_PREFIX), state::prefix_end(CHECKS_PREFIX));
    let range = RangeRequest { key, range_end, limit: MAX_CHECKS, ..Default::default() };
    let found = state::query(&range).and_then(|query| state::range_reply(&view.view, view.position, &query));
    let found = found.expect("the present state can be read");
    if found.more {
        tracing::warn!(
            made = MAX_CHECKS,
            asked = found.count,
            "too many health checks; ignoring those above the limit"
        );
    }
    found.kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect()
}

/// Probes once. If the target does not answer, it is enough that it passes for another voter.
async fn check(handle: &Handle, registry: &Registry, kv: &KeyValue, probe: &Definition) -> Result<(), String> {
    let outcome = probe.check(registry.options()).await;
    if outcome.may_be_local() {
        let key = String::from_utf8_lossy(&kv.key).into_owned();
        let question = Question { key, check: String::new(), revision: kv.mod_revision };
        if Box::pin(registry.ask_others(handle, &question, probe.time_limit())).await == Opinion::Passed {
            return Ok(());
        }
    }
    outcome.reason().map_or(Ok(()), |reason| Err(reason.to_owned()))
}

/// Probes repeatedly until the check's key is removed.
async fn keep(handle: Handle, registry: Arc<Registry>, kv: KeyValue, counts: Arc<CheckCounters>) {
    let key = kv.key.escape_ascii().to_string();
    let (probe, publication) =
        match Definition::parse(&kv.value).and_then(|probe| Ok((probe, Publication::parse(&kv)?))) {
            Ok(check) => check,
            Err(reason) => {
                tracing::warn!(key, reason, "cannot run health check");
                return;
            }
        };
    let _counted = counts.begin();
    let (mut previous, mut last_error, mut failing_for, mut probed) = (None, None, Duration::ZERO, Instant::now());
    loop {
        let outcome = check(&handle, &registry, &kv, &probe).await;
        if previous != Some(outcome.is_ok()) {
            match &outcome {
                Ok(()) => tracing::info!(key, "health check passed"),
                Err(reason) => tracing::warn!(key, reason, "health check failed"),
            }
            previous = Some(outcome.is_ok());
        }
        counts.ended(outcome.is_ok());
        // Time in which this member did not probe does not count against the instance.
        let round = std::mem::replace(&mut probed, Instant::now()).elapsed().min(probe.max_round_time());
        failing_for = if outcome.is_ok() { Duration::ZERO } else { failing_for + round };
        let applied = match (&publication, outcome) {
            (Some(publication), Ok(())) => publication.passed(&handle).await,
            (Some(publication), Err(_)) => publication.failed(&handle, failing_for).await,
            (None, Ok(())) => handle.lease_renew(LeaseId(kv.lease)).await.map(drop),
            (None, Err(_)) => Ok(()),
        };
        if let Some(error) = applied.err().filter(|error| Some(*error) != last_error) {
            tracing::warn!(key, %error, "cannot apply the result of a health check");
        }
        last_error = applied.err();
        tokio::time::sleep(probe.interval()).await;
    }
}

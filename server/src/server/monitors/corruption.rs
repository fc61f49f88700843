//! Compares the members' data at start-up (`InitialCorruptCheck`), periodically on the leader (`--corrupt-check-time`),
//! and at the last compaction (`CompactHashCheck`). As in etcd, these checks are off by default, because each reads
//! every member's entire key space.
//!
//! Each member reports its hash at a revision on its peer port (`/members/hashkv`, see `http`). A mismatch raises the
//! CORRUPT alarm for voters that differ from the majority of voters, or for member 0 if there is no majority. All
//! members then reject writes, and the named member stops serving (see `fence`). A member without a vote gets no alarm,
//! so that writes continue. The leader asks it to verify its own data instead. Unreachable or lagging members are
//! compared next time.

mod comparison;
mod decision;
mod fence;

use std::{sync::Arc, time::Duration};

use conclave_node::{handle::Handle, startup::error::EXIT_IDENTITY};
use conclave_state::alarm::{Alarm, Kind};
use conclave_storage::{
    failure::Failure,
    types::{MemberId, Revision},
};
use tokio::task::JoinHandle;

use crate::{config::Config, peer::PeerPages};
use comparison::Comparison;
use decision::Decision;

/// Timeout for a hash request. Hashing ten million keys takes about as long as etcd's 7 s request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for the start-up check (etcd's request timeout). Slower members are skipped.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(7);
/// Asks for a comparison at this member's current revision.
const CURRENT_REVISION: Revision = Revision(0);

/// Compares this member with the voters before it serves clients.
///
/// # Errors
/// Fails if the data differs at the same revision and this member does not agree with a majority.
pub(crate) async fn before_serving(handle: &Handle, pages: &Arc<PeerPages>, config: &Config) -> Result<(), Failure> {
    if !config.checks.initial {
        return Ok(());
    }
    // There is nothing to compare if this member is alone, or could not compute its own hash.
    let Some(comparison) = Comparison::with_voters(handle, pages, CURRENT_REVISION, STARTUP_TIMEOUT).await else {
        return Ok(());
    };
    let revision = comparison.revision;
    let result = comparison.decision();
    tracing::info!(?result, revision = revision.0, "compared the key space with the other members");
    let local = handle.status().member;
    match result {
        Decision::AllAgree => {
            tracing::info!("initial corruption checking passed; no corruption");
            Ok(())
        }
        Decision::MajorityAgrees | Decision::TooFewCompared => Ok(()),
        Decision::Corrupt(members) if !members.contains(&local) => Ok(()),
        Decision::Corrupt(_) | Decision::NoMajority => Err(Failure {
            code: EXIT_IDENTITY,
            cause: "data-corrupt",
            text: format!(
                "this member's keys differ from the other members' at revision {revision} (--feature-gates \
                 InitialCorruptCheck). Nothing was changed. Save a copy of the data directory, then replace this \
                 member (docs/operations/replacing-a-member.md)"
            ),
        }),
    }
}

/// Starts the periodic checks. Must be called within a `LocalSet`.
pub(crate) fn start(handle: &Handle, pages: &Arc<PeerPages>, config: &Config) {
    // This task takes the member out of service if any check finds that its data differs, so it always runs.
    fence::start(handle, pages, config);
    if !config.checks.periodic.is_zero() {
        tokio::task::spawn_local(check_periodically(handle.clone(), Arc::clone(pages), config.checks.periodic));
    }
    if let Some(interval) = config.checks.compacted {
        tokio::task::spawn_local(check_compactions(handle.clone(), Arc::clone(pages), interval));
    }
}

/// While this member leads, compares the members at the current revision.
async fn check_periodically(handle: Handle, pages: Arc<PeerPages>, interval: Duration) {
    let mut non_voter_check = None;
    loop {
        tokio::time::sleep(interval).await;
        if !is_leader(&handle) {
            continue;
        }

        let is_conclusive = compare_members(&handle, &pages, CURRENT_REVISION, &mut non_voter_check).await;
        if is_conclusive {
            tracing::info!("finished peer corruption check");
        }
    }
}

/// While this member leads, compares the members once at each new compacted revision.
async fn check_compactions(handle: Handle, pages: Arc<PeerPages>, interval: Duration) {
    let mut non_voter_check = None;
    let mut checked = Revision::NEVER;
    loop {
        tokio::time::sleep(interval).await;
        let compacted = handle.read_view().position.compacted;
        let is_new = compacted > checked && compacted > Revision(0);
        if !is_leader(&handle) || !is_new {
            continue;
        }

        let is_conclusive = compare_members(&handle, &pages, compacted, &mut non_voter_check).await;
        if is_conclusive {
            tracing::info!(revision = compacted.0, "finished compaction hash check");
            checked = compacted;
        }
    }
}

fn is_leader(handle: &Handle) -> bool {
    let status = handle.status();
    status.leader == Some(status.member)
}

/// Compares the voters, and raises the alarm if they differ. Returns false if the check is inconclusive: it found no
/// difference, but not all voters could be compared.
///
/// The non-voters are compared in the task `non_voter_check`, one round at a time, so that they delay neither an
/// alarm nor the next check.
async fn compare_members(
    handle: &Handle,
    pages: &Arc<PeerPages>,
    revision: Revision,
    non_voter_check: &mut Option<JoinHandle<()>>,
) -> bool {
    // A member clears its alarm when it exits to repair itself, which may happen during the comparison.
    // That alarm must not be raised again.
    let earlier_alarms = handle.alarms();
    let Some(comparison) = Comparison::with_voters(handle, pages, revision, REQUEST_TIMEOUT).await else {
        return false;
    };
    let revision = comparison.revision;
    let result = comparison.decision();
    if non_voter_check.as_ref().is_none_or(JoinHandle::is_finished) {
        *non_voter_check = Some(tokio::task::spawn_local(comparison.check_non_voters()));
    }

    let corrupt = match result {
        Decision::AllAgree => return true,
        Decision::MajorityAgrees | Decision::TooFewCompared => {
            tracing::warn!(revision = revision.0, "not all members could be compared");
            return false;
        }
        Decision::Corrupt(members) => members,
        // There is no majority. ID 0 raises the alarm for the entire cluster.
        Decision::NoMajority => vec![MemberId(0)],
    };

    for member in corrupt {
        if earlier_alarms.contains(&Alarm { kind: Kind::CORRUPT, member }) {
            continue;
        }
        let id = format_args!("{:x}", member.0);
        tracing::error!(member = %id, revision = revision.0, "a member's data differs from the other members'");
        if let Err(error) = handle.report_corrupt(member).await {
            tracing::error!(member = %id, %error, "cannot raise the CORRUPT alarm; the next check will retry");
        }
    }
    true
}

//! Takes this member out of service when its state differs from the majority's, whichever check found that.
//!
//! One task runs for the life of the member:
//!
//! 1. When a CORRUPT alarm names this member, or the leader asks it to verify its data, it suspends client calls.
//! 2. It compares its hash with the voters' hashes, and resumes if they match. The alarm alone proves nothing: an
//!    administrator can raise it for any member, and it may date from before a repair.
//! 3. If a majority of the voters agree on another hash, the member is *outvoted*. It then *fences* itself: it writes a
//!    marker file that keeps it from serving clients, also after a restart, until its store is replaced.

use std::{fs::File, path::Path, sync::Arc, time::Duration};

use conclave_node::{datadir::diverged_marker, handle::Handle, runtime::readiness::Integrity};
use conclave_replica::raft::driver::Replay;
use conclave_state::{
    alarm::{Alarm, Kind},
    members,
};
use conclave_storage::engine;

use super::{CURRENT_REVISION, Comparison, Decision, REQUEST_TIMEOUT};
use crate::{config::Config, peer::PeerPages};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after an inconclusive comparison is random within this range. A member hashes for one peer at a time, so
/// two members that are verifying must not retry in step.
const RETRY_MS: std::ops::Range<u64> = 500..1_500;
/// How long a member that is about to exit tries to clear its alarm.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(5);

/// Starts the task that fences this member if it diverges. With `--self-heal`, the member then exits, and its next start
/// fetches a snapshot.
///
/// Must be called before the client listeners open.
pub(super) fn start(handle: &Handle, pages: &Arc<PeerPages>, config: &Config) {
    let handle = handle.clone();
    let pages = Arc::clone(pages);
    let marker = diverged_marker(&config.data_dir);
    let heals = config.checks.heals;

    // The log may hold an alarm that is not applied yet, so the data is not trusted until the log is replayed.
    handle.readiness().set_integrity(Integrity::Unverified);
    tokio::task::spawn_local(async move {
        let readiness = handle.readiness();
        tokio::select! {
            // Another check has found the difference.
            () = readiness.wait_for(|now| now.integrity == Integrity::Diverged) => {}
            () = until_outvoted(&handle, &pages) => readiness.set_integrity(Integrity::Diverged),
        }
        tracing::error!(marker = %marker.display(), "this member's data differs from the majority's; not serving clients");
        let marked = write_marker(&marker).inspect_err(|error| tracing::error!(%error, "cannot write the marker file"));
        if heals {
            exit_to_repair(&handle, marked.is_ok()).await;
        }
    });
}

/// Exits once the other voters can repair this member.
///
/// The alarm blocks writes in the whole cluster, so it is cleared first if the marker was written (`is_marked`).
/// Otherwise it stays, as the only thing that keeps this member from serving after a restart.
async fn exit_to_repair(handle: &Handle, is_marked: bool) {
    tracing::warn!("keeping the store until a quorum of other voters is healthy and not named in a CORRUPT alarm");
    while !handle.may_discard_store() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    if is_marked {
        let cleared = tokio::time::timeout(CLEAR_TIMEOUT, handle.clear_alarm(own_alarm(handle))).await;
        if !matches!(cleared, Ok(Ok(()))) {
            tracing::warn!("cannot clear this member's CORRUPT alarm; run `conclavectl alarm disarm`");
        }
    }
    engine::exit_on_corruption("its data differs from the majority's");
}

fn own_alarm(handle: &Handle) -> Alarm {
    Alarm { kind: Kind::CORRUPT, member: handle.status().member }
}

/// Compares this member with the voters whenever it is a *suspect*, and suspends client calls meanwhile. Completes only
/// if it differs from their majority, so on a healthy member it never does.
///
/// The member becomes a suspect when a new alarm names it, or when the leader asks it to verify its data. It is no
/// suspect, or no longer one, in these cases:
///
/// - Its hash matched the majority's. An alarm that stays raised does not make it a suspect again.
/// - There is no other voter to compare with.
/// - It is a voter, and no alarm names it.
async fn until_outvoted(handle: &Handle, pages: &Arc<PeerPages>) {
    let readiness = handle.readiness();
    let alarm = own_alarm(handle);
    readiness.wait_for(|now| now.replay == Replay::Done).await;

    let mut was_named = false;
    let mut is_suspect = false;
    loop {
        let is_named = handle.alarms().contains(&alarm);
        let is_requested = readiness.take_verification_request();
        let is_newly_named = is_named && !was_named;
        was_named = is_named;
        if is_suspect || is_requested || is_newly_named {
            let voters = members::all(&handle.read_view().view).voters();
            let can_compare = voters.has_other_than(alarm.member);
            // A non-voter's alarm is cleared only so that writes resume, which says nothing about its data.
            let is_cleared_voter = !is_named && voters.contains(alarm.member);
            is_suspect = can_compare && !is_cleared_voter;
        }
        if !is_suspect {
            readiness.set_integrity(Integrity::Trusted);
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }

        readiness.set_integrity(Integrity::Unverified);
        let comparison = Comparison::with_voters(handle, pages, CURRENT_REVISION, REQUEST_TIMEOUT).await;
        match comparison.as_ref().map(Comparison::decision) {
            Some(Decision::Corrupt(members)) if members.contains(&alarm.member) => return,
            // In each of these cases a majority agrees, and this member does not differ from it.
            Some(Decision::AllAgree | Decision::MajorityAgrees | Decision::Corrupt(_)) => {
                tracing::warn!("this member was reported as corrupt, but its keys match the majority's");
                is_suspect = false;
            }
            Some(Decision::TooFewCompared | Decision::NoMajority) | None => {
                tokio::time::sleep(Duration::from_millis(rand::random_range(RETRY_MS))).await;
            }
        }
    }
}

fn write_marker(path: &Path) -> std::io::Result<()> {
    File::create(path)?.sync_all()?;
    // Sync the directory too, so that the new file survives a crash.
    File::open(path.with_file_name(""))?.sync_all()
}

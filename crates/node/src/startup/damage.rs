//! Decides at start-up whether the other members can replace this member's damaged data.
//!
//! Start-up first calls [`open_store`]. If the log then fails to open, or does not fit the store, it calls
//! [`check_recoverable`]. `recovery` fetches the data afterwards.
//!
//! The *state* is the applied data in the store. To *quarantine* files is to rename them out of the way instead of
//! deleting them. The *sync watermark* records how far the log was durable. The *HardState* holds Raft's term and vote.
//!
//! # Recoverable damage
//!
//! - The log is corrupt at or below its sync watermark, or lacks a segment.
//! - The log ends below the applied index or starts above it.
//! - The state is partly installed from a snapshot that is gone.
//! - The state is empty, cannot be opened, or was reported as corrupt at run time. Damaged files are quarantined as
//!   `kv.aside` until recovery completes.
//!
//! In each case the HardState must be intact and another voter must be known. The state's term must not exceed the
//! HardState's, which would show that the HardState is a stale copy. Otherwise start-up fails.
//!
//! # Unrecoverable damage
//!
//! - Both HardState slots are damaged, or the log directory is empty. The votes are lost, so only a new member ID is
//!   safe.
//! - The log and state disagree on an entry's term. They come from different members or times, and nothing shows which
//!   is right.

use std::sync::Arc;

use conclave_replica::{
    log::{self, DamagedLog, OpenError},
    startup::{reconcile::Mismatch, recovery::SurvivingState},
};
use conclave_state::{
    members::{self, Member, Members},
    state::State,
};
use conclave_storage::{
    engine::{self, Engine},
    fs::LogIo,
};

use super::{
    config::NodeConfig,
    error::StartError,
    initial_members::first_members,
    recovery_status::Recovery,
    volume::{Area, Volume},
};
use crate::datadir::saved_members;

/// A member that needs recovery before it can start.
pub(crate) struct DamagedMember {
    pub(super) surviving: SurvivingState,
    pub(crate) members: Vec<Member>,
    pub(crate) status: Arc<Recovery>,
}

/// Checks whether the member can recover from `error` using its peers.
///
/// # Errors
/// Returns `error` if it cannot, or another error that explains why.
pub(crate) fn check_recoverable(
    error: StartError,
    config: &NodeConfig,
    dir: &impl Volume,
    state: &State,
    engine: &Engine,
) -> Result<DamagedMember, StartError> {
    let state_is_lost = matches!(error, StartError::Mismatch(Mismatch::StateLost));
    let recoverable = state_is_lost
        || matches!(
            error,
            StartError::Log(OpenError::Corrupt(_))
                | StartError::Mismatch(Mismatch::LogShort { .. } | Mismatch::Hole { .. })
        );
    let identity = dir.identity();
    if !recoverable || !identity.initialised {
        return Err(error);
    }

    let store_is_empty = state.conf_state().is_empty();
    let members = if store_is_empty { members_from_file_or_flags(config, dir) } else { stored_members(engine) };
    let others: Vec<_> = members.iter().map(|member| member.id).filter(|id| *id != identity.member).collect();
    if !knows_another_voter(config, dir, &members) {
        return Err(error);
    }

    let damaged_log = DamagedLog::inspect(dir.files(Area::Log, config), identity.incarnation)?;
    let surviving = SurvivingState::of(identity.member, others, damaged_log.hard_state, state, state_is_lost)?;
    let status = Arc::new(Recovery::new(error.to_string()));
    Ok(DamagedMember { surviving, members: members.into_list(), status })
}

/// Opens the store. If it is damaged and peers have a copy, replaces it with an empty one, which start-up then treats
/// as a lost state.
///
/// 1. If the previous process reported corruption, quarantine the store without opening it.
/// 2. Inspect the store read-only, and fail if opening it for writing would delete the only copy of some data.
/// 3. Open it. If that finds corruption, quarantine the store and open an empty one.
///
/// Nothing is quarantined unless automatic repair (`integrity.heals`) is on.
pub(crate) fn open_store(config: &NodeConfig, dir: &impl Volume) -> Result<Engine, StartError> {
    let open = || dir.open_store(&config.engine);
    if config.integrity.heals {
        // The previous process leaves a report if it exits because of corruption.
        if let Some(found) = dir.damage_report() {
            // If there is no majority without this member, a damaged store that opens is better than waiting forever.
            let voters = members_from_file_or_flags(config, dir).voters();
            let others_have_quorum = voters.has_quorum(|voter| voter != dir.identity().member);
            if !others_have_quorum {
                tracing::error!(target: "conclave", found, "the store is corrupt and the other members cannot form a quorum to repair it: restore a backup");
            } else if !try_quarantine(config, dir, &found)? {
                tracing::error!(target: "conclave", found, "the store is corrupt and cannot be set aside for repair: replace this member");
            }
        }
        dir.reset_damage_report();
    }

    // If the read-only open fails, the open for writing reports the error.
    let inspected = dir.open_store_read_only(&config.engine).ok();
    let unlisted_tables = inspected.as_ref().map_or(Ok(0), Engine::unlisted_tables);
    // Opening for writing deletes the table files that RocksDB's manifest does not list.
    if let (Some(inspected), Ok(1..)) = (inspected, &unlisted_tables) {
        protect_sole_copy(config, dir, &inspected)?;
    }

    let error = match unlisted_tables.and_then(|_| open()) {
        Err(error @ engine::OpenError::Corrupt(_)) => error,
        opened => return Ok(opened?),
    };
    let can_recover = members_from_file_or_flags(config, dir).voters().has_other_than(dir.identity().member);
    if can_recover && config.integrity.heals {
        let is_quarantined = try_quarantine(config, dir, &error.to_string())?;
        if is_quarantined {
            return Ok(open()?);
        }
    }
    Err(error.into())
}

/// Quarantines the store. Returns `false` and keeps it if that would not help, as when the member's votes are lost.
fn try_quarantine(config: &NodeConfig, dir: &impl Volume, found: &str) -> Result<bool, StartError> {
    let identity = dir.identity();
    if !identity.initialised || DamagedLog::inspect(dir.files(Area::Log, config), identity.incarnation).is_err() {
        return Ok(false);
    }
    let Some(quarantined) = dir.quarantine_store()? else { return Ok(false) };
    let quarantined = quarantined.display();
    tracing::error!(target: "conclave", found, %quarantined, "quarantined the corrupt store; recovering from another member's snapshot");
    Ok(true)
}

/// Stops a sole voter from opening its store for writing if that would destroy the remaining data.
///
/// If RocksDB's manifest has lost its last record, RocksDB assumes a crash during the last flush. It reverts to the
/// flush before, and deletes the newer table files. After a real crash that is safe, because the Raft log still has
/// their entries. But if the last flush had completed, the Raft log may have been truncated since, and those files are
/// the only copy. A gap between the store's applied index and the start of the Raft log reveals this case.
fn protect_sole_copy(config: &NodeConfig, dir: &impl Volume, engine: &Engine) -> Result<(), Mismatch> {
    let identity = dir.identity();
    let in_store = stored_members(engine);
    let members = if in_store.is_empty() { members_from_file_or_flags(config, dir) } else { in_store.clone() };
    // A snapshot that is not installed yet also leaves such a gap. A member that has received a snapshot has peers,
    // even if its store lists none.
    let received_snapshot = dir.files_read_only(Area::Snapshots).list().is_ok_and(|files| !files.is_empty());
    if !identity.initialised || received_snapshot || knows_another_voter(config, dir, &members) {
        return Ok(());
    }

    let (applied, _) = State::persisted(engine);
    let inspected_log = log::inspect(&Arc::new(dir.files_read_only(Area::Log)), identity.incarnation);
    if in_store.is_empty() {
        // The store has reverted so far that it lists no members.
        return Err(Mismatch::StateLost);
    }
    let Ok(inspected_log) = inspected_log else { return Ok(()) };
    let (last_truncated, _) = inspected_log.base;
    if last_truncated > applied {
        return Err(Mismatch::Hole { first: last_truncated.next(), applied });
    }
    Ok(())
}

/// Whether a voter other than this member exists. Only a leader can repair a member, so peers without a vote are no
/// help.
///
/// If `members` lists only such peers, the `members` file is checked too. It may show a promotion that the store had
/// not flushed.
fn knows_another_voter(config: &NodeConfig, dir: &impl Volume, members: &Members) -> bool {
    let own = dir.identity().member;
    members.voters().has_other_than(own)
        || (members.has_other_than(own) && members_from_file_or_flags(config, dir).voters().has_other_than(own))
}

fn stored_members(engine: &Engine) -> Members {
    members::all(&engine.view())
}

/// Returns the members when no state is available: from the `members` file, or else from the command line if it yields
/// this cluster's ID.
fn members_from_file_or_flags(config: &NodeConfig, dir: &impl Volume) -> Members {
    let identity = dir.identity();
    let from_flags = || {
        let initial = first_members(config, identity.origin.as_ref()).ok()?;
        if initial.cluster() == identity.cluster { Some(initial.all) } else { None }
    };
    let from_file = saved_members(&dir.files_read_only(Area::Root), identity.cluster);
    from_file.or_else(from_flags).unwrap_or_default().into()
}

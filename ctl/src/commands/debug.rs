//! `debug`: prints the identity, the Raft log or the store in a stopped member's data directory.
//!
//! The store is the RocksDB database with the applied state, and a *family* is one of its column families. The only
//! subcommand that changes the member's data is `skip-entry`, for a log entry that crashes every member.

use std::path::Path;

use conclave_node::datadir::{DataDirError, Origin, OriginKind};
use conclave_offline::inspect::{self, StoppedMember};
use conclave_storage::{
    engine::Family,
    types::{LogIndex, Term},
};

use crate::{
    cli::Debug,
    failure::{Failure, code},
    print::emit,
};

pub(super) fn run(command: &Debug) -> Result<(), Failure> {
    match command {
        Debug::Identity { data_dir } => identity(&open(data_dir)?),
        Debug::HardState { data_dir } => hard_state(&open(data_dir)?),
        Debug::Log { data_dir, from, to } => log(&open(data_dir)?, *from, if *to == 0 { u64::MAX } else { *to }),
        Debug::Store { data_dir, family, limit, values } => store(&open(data_dir)?, family, *limit, *values),
        Debug::SkipEntry { data_dir, index, term } => skip_entry(&open(data_dir)?, LogIndex(*index), Term(*term)),
    }
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(code::ERROR, error.to_string())
}

fn open(path: &Path) -> Result<StoppedMember, Failure> {
    StoppedMember::open(path).map_err(|error| {
        let failure = failed(&error);
        if matches!(error, DataDirError::Locked(_) | DataDirError::LogLocked(_)) {
            failure.hint(
                "Stop the member first. To inspect a running member, use `conclavectl status` or `conclavectl endpoint status`.",
            )
        } else {
            failure
        }
    })
}

/// Prints the member's IDs. The *incarnation* is a random number that identifies this data directory. If a restore or
/// recovery created the directory, its *origin* describes the old cluster that the data came from.
fn identity(stopped: &StoppedMember) -> Result<(), Failure> {
    let identity = stopped.identity();
    let origin = identity.origin.as_ref().map_or_else(String::new, |origin| {
        let Origin { how, cluster, index, revision, began, bumps_to_clock, unix_seconds, by, .. } = origin;
        let began = if *bumps_to_clock { "the clock's revision".to_owned() } else { format!("revision {began}") };
        let how = match how {
            OriginKind::Restored { snapshot } => format!("restored from a snapshot with SHA-256 {snapshot}"),
            OriginKind::Recovered => "recovered".to_owned(),
        };
        format!(
            "origin: {how}, of cluster {:x} at entry {index} and revision {revision}, begun at {began}, by conclave \
             {by} at Unix time {unix_seconds}\n",
            cluster.0
        )
    });
    emit(
        format!(
            "cluster: {:x}\nmember: {:x}\nincarnation: {:016x}\ncreated by: conclave {}\nhas run: {}\n{origin}",
            identity.cluster.0, identity.member.0, identity.incarnation, identity.created_by, identity.initialised
        )
        .as_bytes(),
    )
}

/// Prints Raft's HardState (term, vote and commit index), and the extent of the log:
///
/// - The HardState is stored twice, and `damaged_copy` says that one copy is unreadable.
/// - `log.commit` is the highest commit index that is recorded in the log.
/// - `base` is the entry just before the first one that the log still holds.
/// - `marked` is the sync watermark: the index up to which a loss of entries would be detected.
/// - `torn` is an interrupted write at the end of the log.
fn hard_state(stopped: &StoppedMember) -> Result<(), Failure> {
    let log = stopped.log().map_err(failed)?;
    let state = log.hard_state;
    let (base_index, _) = log.base;
    let (last_index, last_term) = log.last;
    let vote = state.vote.map_or("none".to_owned(), |member| format!("{:x}", member.0));
    let torn = log.torn.map_or("none".to_owned(), |torn| {
        format!("in {} at byte {}, to be truncated at the next start", torn.file, torn.offset)
    });
    let copies = if log.damaged_copy { "one of two, the other is damaged" } else { "both" };

    emit(
        format!(
            "term: {}\nvote: {vote}\ncommit: {} (the log speaks of {})\ncopies: {copies}\nopened: {} times\n\
             first entry: {}\nlast entry: {} of term {}\nnamed by a mark up to: {}\ntorn tail: {torn}\n",
            state.term.0,
            state.commit.0,
            log.commit.0,
            log.epoch,
            base_index.next().0,
            last_index.0,
            last_term.0,
            log.marked.0,
        )
        .as_bytes(),
    )
}

fn log(stopped: &StoppedMember, from: u64, to: u64) -> Result<(), Failure> {
    let log = stopped.log().map_err(failed)?;
    let mut print_result = Ok(());
    // The callback returns whether to continue.
    inspect::entries(&log, LogIndex(from), LogIndex(to), &mut |entry| {
        let text = inspect::describe(entry);
        print_result = emit(format!("{}\tterm {}\t{text}\n", entry.index.0, entry.term.0).as_bytes());
        print_result.is_ok()
    })
    .map_err(failed)?;
    print_result
}

fn store(stopped: &StoppedMember, family_name: &str, limit: u64, values: bool) -> Result<(), Failure> {
    let wanted = |family: &&Family| family_name.is_empty() || family.name() == family_name;
    let families: Vec<Family> = Family::ALL.iter().filter(wanted).copied().collect();
    if families.is_empty() {
        let names: Vec<_> = Family::ALL.iter().map(|family| family.name()).collect();
        return Err(Failure::bad_args(format!("unknown family {family_name:?}"))
            .hint(format!("Use one of {}.", names.join(", "))));
    }
    with_state(stopped, |state| families.into_iter().try_for_each(|family| records(state, family, limit, values)))
}

fn skip_entry(stopped: &StoppedMember, index: LogIndex, term: Term) -> Result<(), Failure> {
    with_state(stopped, |state| stopped.skip_entry(state, index, term).map_err(failed))?;
    let text =
        format!("Skipped entry {index} of term {term}. Do the same on all other members before starting any member.\n");
    emit(text.as_bytes())
}

/// Opens the member's store, and calls `run` with it.
fn with_state(
    stopped: &StoppedMember,
    run: impl FnOnce(&inspect::State) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // Keep RocksDB's info logs out of the data directory.
    let log_dir = tempfile::TempDir::with_prefix("conclavectl-")
        .map_err(|error| failed(format!("cannot create a temporary directory: {error}")))?;
    let state = stopped.state(log_dir.path()).map_err(failed)?;
    run(&state)
}

fn records(state: &inspect::State, family: Family, limit: u64, values: bool) -> Result<(), Failure> {
    let mut count = 0;
    let mut print_result = Ok(());
    state.records(family, &mut |key, value| {
        count += 1;
        let key = inspect::key(family, key);
        let value = if values {
            format!("{:?}", bytes::Bytes::copy_from_slice(value))
        } else {
            format!("{} bytes", value.len())
        };
        print_result = emit(format!("{}\t{key}\t{value}\n", family.name()).as_bytes());
        print_result.is_ok() && (limit == 0 || count < limit)
    });
    print_result
}

//! Incremental backups: entries applied after a snapshot, which a restore replays up to a chosen point.
//!
//! ```text
//! `CNCLVINC`, u32 version, u32 length, conclave.admin.v1.LogResponse, SHA-256 of all preceding bytes
//! ```
//!
//! A file holds any number of concatenated increments. They may overlap but must leave no gap.

use std::{
    fs::File,
    io::{self, BufRead, BufReader, Read},
    ops::ControlFlow,
    path::PathBuf,
};

use bytes::{Buf, BufMut};
use conclave_replica::raft::core::unwrap_change;
use conclave_state::{
    snapshot::SnapshotMeta,
    state::{Committed, LEVEL, Recipients, State, decode_entry},
};
use conclave_storage::types::{LogIndex, Revision, Term};
use conclave_wire::conclave::{admin::v1 as admin, raft::v1::Entry};
use prost::Message as _;
use ring::digest::{Context, SHA256, digest};

const MAGIC: &[u8; 8] = b"CNCLVINC";
const VERSION: u32 = 1;
/// The magic, the version and the length.
const HEAD_BYTES: u64 = 16;
const DIGEST_BYTES: u64 = 32;
/// Maximum increment size. Fits two maximum-size entries, with 16 MiB to spare.
pub const MAX_INCREMENT_BYTES: u64 = 2 * conclave_storage::types::MAX_ENTRY_BYTES as u64 + (16 << 20);

/// Why increments are not applied.
#[derive(Debug, thiserror::Error)]
pub enum BadIncrement {
    #[error("cannot read an incremental backup: {0}")]
    Unread(#[from] io::Error),
    #[error("an incremental backup is truncated or corrupt")]
    Damaged,
    #[error("an incremental backup was written by a later version; restore it with that version")]
    Newer,
    #[error("the incremental backups lack entry {0}")]
    Gap(LogIndex),
    #[error("the incremental backups diverge from the full backup at entry {0}")]
    Foreign(LogIndex),
    #[error("the incremental backups end at revision {0}, before the requested one")]
    Short(Revision),
}

/// Where replay stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Until {
    End,
    /// After this entry. Unlike the revision, the index advances with every write.
    Index(u64),
    /// After the entry that creates this revision.
    Revision(Revision),
    /// Before the first entry proposed after this Unix time in milliseconds, by the proposer's clock.
    Time(i64),
}

/// A file of increments and the point at which replay stops.
#[derive(Clone, Debug)]
pub struct Increments {
    pub file: PathBuf,
    pub until: Until,
}

/// Encodes a member's response as a stored increment.
#[must_use]
pub fn encode_increment(response: &admin::LogResponse) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.put_u32_le(VERSION);
    bytes.put_u32_le(u32::try_from(response.encoded_len()).expect("it came in one message"));
    bytes.extend(response.encode_to_vec());
    bytes.extend(digest(&SHA256, &bytes).as_ref());
    bytes
}

/// Reads one increment.
///
/// # Errors
/// Fails if it is corrupt or from a later version.
pub fn decode_increment(from: &mut impl Read) -> Result<admin::LogResponse, BadIncrement> {
    let mut read_exactly = |length: u64| {
        let mut bytes = Vec::new();
        from.by_ref().take(length.min(MAX_INCREMENT_BYTES)).read_to_end(&mut bytes)?;
        if bytes.len() as u64 == length { Ok(bytes) } else { Err(BadIncrement::Damaged) }
    };

    let head = read_exactly(HEAD_BYTES)?;
    let mut numbers = head.strip_prefix(MAGIC).ok_or(BadIncrement::Damaged)?;
    let version = numbers.get_u32_le();
    let body_bytes = numbers.get_u32_le();
    if version > VERSION {
        return Err(BadIncrement::Newer);
    }

    let body = read_exactly(body_bytes.into())?;
    let mut hasher = Context::new(&SHA256);
    hasher.update(&head);
    hasher.update(&body);
    if hasher.finish().as_ref() != read_exactly(DIGEST_BYTES)? {
        return Err(BadIncrement::Damaged);
    }
    admin::LogResponse::decode(bytes::Bytes::from(body)).map_err(|_| BadIncrement::Damaged)
}

fn decode_committed(logged: admin::LogEntry) -> Result<Committed, BadIncrement> {
    let admin::LogEntry { index, term, membership, data } = logged;
    // The command of a membership change is wrapped in Raft's own message for a configuration change.
    let data = if membership { unwrap_change(&data).map_err(|_| BadIncrement::Damaged)? } else { Some(data) };
    let entry = match data {
        Some(data) if !data.is_empty() => Some(decode_entry(data).map_err(|_| BadIncrement::Damaged)?),
        // Raft's own entries, which begin a term or leave a joint configuration, hold no command.
        _ => None,
    };

    let is_understood = |entry: &Entry| {
        entry.header.as_ref().is_none_or(|header| header.required_level <= LEVEL)
            && entry.command.as_ref().is_some_and(|command| command.kind.is_some())
    };
    if !entry.as_ref().is_none_or(is_understood) {
        return Err(BadIncrement::Newer);
    }
    Ok(Committed { index: LogIndex(index), term: Term(term), entry, membership })
}

/// A callback for an increment's new entries and, if recorded, the revision after the last one.
type Visitor<'e> = dyn FnMut(Vec<Committed>, Option<Revision>) -> Result<ControlFlow<()>, BadIncrement> + 'e;

impl Increments {
    /// Validates the entire file.
    pub(super) fn check(&self, snapshot: &SnapshotMeta) -> Result<(), BadIncrement> {
        self.read(snapshot, &mut |_, _| Ok(ControlFlow::Continue(())))
    }

    /// Replays the increments onto the snapshot's state, using the normal apply code.
    pub(super) fn apply(&self, snapshot: &SnapshotMeta, state: &mut State) -> Result<(), BadIncrement> {
        // A restore has no watchers and no clients, so apply need not collect events or key-values for responses.
        state.set_watched(false);
        state.set_recipients(Recipients::None);
        let revision = |state: &State| state.read_view().position.revision;
        self.read(snapshot, &mut |mut entries, final_revision| {
            // For `Until::Revision`, the count is only a lower bound, so apply that many entries and count again.
            while !entries.is_empty() {
                let count = self.count_before_target(&entries, revision(state));
                if count == 0 {
                    return Ok(ControlFlow::Break(()));
                }
                state.apply(entries.drain(..count).collect()).map_err(|_| BadIncrement::Newer)?;
            }

            // Replay is deterministic, so a different revision means that the entries belong to another history.
            match final_revision {
                Some(expected) if expected != revision(state) => Err(BadIncrement::Foreign(state.applied().0)),
                _ => Ok(ControlFlow::Continue(())),
            }
        })?;

        // The increments may have ended before the target.
        let (applied, _) = state.applied();
        match self.until {
            Until::Revision(wanted) if wanted != revision(state) => Err(BadIncrement::Short(revision(state))),
            Until::Index(wanted) if wanted != applied.0 => Err(BadIncrement::Gap(LogIndex(wanted))),
            _ => Ok(()),
        }
    }

    /// Returns how many entries can be applied without passing the target.
    fn count_before_target(&self, entries: &[Committed], revision: Revision) -> usize {
        let proposed_ms = |committed: &Committed| Some(committed.entry.as_ref()?.header.as_ref()?.wall_clock_ms);
        match self.until {
            Until::End => entries.len(),
            Until::Index(last) => entries.partition_point(|committed| committed.index.0 <= last),
            // An entry makes one revision at most.
            Until::Revision(last) => {
                let revisions_left = usize::try_from(last.0.saturating_sub(revision.0)).unwrap_or(0);
                entries.len().min(revisions_left)
            }
            Until::Time(last) => {
                entries.iter().take_while(|committed| proposed_ms(committed).is_none_or(|ms| ms <= last)).count()
            }
        }
    }

    /// Calls `visit` for each increment, after checking that its entries continue the snapshot's history.
    fn read(&self, snapshot: &SnapshotMeta, visit: &mut Visitor<'_>) -> Result<(), BadIncrement> {
        let mut file = BufReader::new(File::open(&self.file)?);
        let mut last_index = snapshot.index.0;
        let mut last_term = snapshot.term.0;
        while !file.fill_buf()?.is_empty() {
            let increment = decode_increment(&mut file)?;
            let header = increment.header.unwrap_or_default();

            // Increments may overlap, so skip the entries that were visited already.
            let mut new_entries = Vec::new();
            for entry in increment.entries {
                let contradicts_last_entry = entry.index == last_index && entry.term != last_term;
                if header.cluster_id != snapshot.cluster.0 || contradicts_last_entry {
                    return Err(BadIncrement::Foreign(LogIndex(entry.index)));
                }
                if entry.index > last_index + 1 {
                    return Err(BadIncrement::Gap(LogIndex(last_index + 1)));
                }
                if entry.index > last_index {
                    last_index = entry.index;
                    last_term = entry.term;
                    new_entries.push(decode_committed(entry)?);
                }
            }

            // The header's revision is that of the member's applied index, which the entries may not reach.
            let final_revision = (increment.applied_index == last_index).then_some(Revision(header.revision));
            if visit(new_entries, final_revision)?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

//! Chains of incremental backups, stored under `increments` in a backup location.
//!
//! An increment holds a run of Raft log entries. A restore applies them on top of a full backup.
//!
//! Each increment must start with the previous one's last entry. A cluster that is bootstrapped again with the same ID
//! has a different entry at that index, so it cannot continue the old chain. A full backup names the chain that was
//! active when the backup started. Increments are selected by name alone:
//!
//! ```text
//! CHAIN-LAST-TIME-REVISION-MARK.increment
//! ```
//!
//! These are the fields of [`Increment`], in order. `MARK` is the hash of the last entry.

use std::{collections::VecDeque, fmt};

use chrono::{DateTime, TimeDelta, Utc};
use conclave_offline::restore::{MAX_INCREMENT_BYTES, Until, decode_increment, encode_increment};
use conclave_wire::conclave::admin::v1::{LogEntry, LogResponse};
use prost::Message as _;
use ring::digest::{SHA256, digest};

use super::{BackupError, Base, Location, Manifest, store_error::Operation};

pub(super) const INCREMENTS_DIR: &str = "increments";
/// Maximum concurrent requests. Increments are small and numerous.
const CONCURRENCY: usize = 8;

/// An increment's parsed name. Sorts by chain, then by position.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Increment {
    /// The chain's random ID.
    chain: u64,
    /// Index of its last entry.
    pub last: u64,
    /// The chain up to this increment holds every write that was acknowledged up to `time` and `revision`.
    ///
    /// A member may have more new entries than fit in one response. The increment then does not reach the member's
    /// current state, so it repeats the time and revision of the increment before it.
    pub time: DateTime<Utc>,
    pub revision: i64,
    /// Hash of the last entry.
    last_entry_hash: u64,
}

impl fmt::Display for Increment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { chain, last, time, revision, last_entry_hash } = self;
        write!(f, "{chain:016x}-{last:020}-{}-{revision}-{last_entry_hash:016x}.increment", time.timestamp_millis())
    }
}

fn entry_hash(entry: &LogEntry) -> u64 {
    u64::from_be_bytes(*digest(&SHA256, &entry.encode_to_vec()).as_ref().first_chunk().expect("a digest has 32 bytes"))
}

impl Increment {
    pub(super) fn parse(name: &str) -> Option<Self> {
        let fields: Vec<_> = name.strip_suffix(".increment")?.split('-').collect();
        let [chain, last, time, revision, hash] = fields[..] else { return None };
        let parsed = Self {
            chain: u64::from_str_radix(chain, 16).ok()?,
            last: last.parse().ok()?,
            time: DateTime::from_timestamp_millis(time.parse().ok()?)?,
            revision: revision.parse().ok()?,
            last_entry_hash: u64::from_str_radix(hash, 16).ok()?,
        };
        // Reject other spellings of the numbers, because reads and deletions derive the name from the fields.
        (parsed.to_string() == name).then_some(parsed)
    }

    /// Returns the chain ID in manifest format.
    pub fn chain(&self) -> String {
        format!("{:016x}", self.chain)
    }

    /// Names the increment that will hold the log entries of `response`. `before` is the last increment of the chain,
    /// or `None` to start a new chain.
    ///
    /// Returns `None` if the response is empty, or does not start with the last entry of `before`.
    pub fn after(before: Option<Self>, requested_at: DateTime<Utc>, response: &LogResponse) -> Option<Self> {
        let (first, last) = response.entries.first().zip(response.entries.last())?;
        let (time, revision) = match before {
            Some(before) if before.last_entry_hash != entry_hash(first) => return None,
            // The member has more entries, so the time and revision of this response are not covered yet.
            Some(before) if last.index < response.applied_index => (before.time, before.revision),
            // The response reaches the member's applied index, or is the first of a chain.
            _ => (requested_at, response.header?.revision),
        };
        let chain = before.map_or_else(rand::random, |before| before.chain);
        Some(Self { chain, last: last.index, time, revision, last_entry_hash: entry_hash(last) })
    }

    /// Uploads the entries of `response` under this name, encrypted if the location has keys.
    pub async fn store(&self, location: &Location, response: &LogResponse) -> Result<(), BackupError> {
        let location = location.subdirectory(INCREMENTS_DIR);
        let name = self.to_string();
        let sealed = location.keys.sealer().seal_whole(encode_increment(response).into());
        let stored = location.create(&name, sealed.into()).await;
        // An attempt with a lost response may have stored it. Equal names imply equal entries, even if the ciphertext
        // differs.
        if stored.is_err() && location.find_after_error(&name).await.is_some() { Ok(()) } else { stored }
    }

    /// Checks that the chain that ends with this increment is worth extending: this increment can be read, and none
    /// since the full backup `base` is empty. Reading them all could take longer than members keep their log.
    pub async fn check_chain(&self, location: &Location, base: &Manifest) -> Result<(), BackupError> {
        let location = location.subdirectory(INCREMENTS_DIR);
        for (increment, object) in location.list(Self::parse).await? {
            let is_needed = increment.chain == self.chain && increment.last > base.index;
            if is_needed && object.size == 0 {
                return Err(increment.damaged(&location, &"it is empty"));
            }
        }
        self.read(location).await.map(drop)
    }

    /// Deletes the increment, and returns whether it existed.
    pub(super) async fn delete(&self, location: &Location) -> Result<bool, BackupError> {
        location.subdirectory(INCREMENTS_DIR).delete(&self.to_string()).await
    }

    /// Returns the index of the first entry, and the decrypted contents. `location` is the `increments` directory.
    async fn read(self, location: Location) -> Result<(u64, bytes::Bytes), BackupError> {
        let damaged = |reason: &dyn fmt::Display| self.damaged(&location, reason);
        let object =
            location.head(&self.to_string()).await?.filter(|object| (1..=MAX_INCREMENT_BYTES).contains(&object.bytes));
        let object = object.ok_or_else(|| damaged(&"it is missing, empty or too large"))?;
        let stored = location
            .read_chunk(&object, 0, object.bytes)
            .await
            .map_err(|error| location.failed_on(&object.path, Operation::Reading, &error))?;

        let bytes = location.keys.opener().open_whole(stored).map_err(|reason| damaged(&reason))?;
        let entries = decode_increment(&mut &bytes[..]).map_err(|reason| damaged(&reason))?.entries;
        if entries.last().map(entry_hash) != Some(self.last_entry_hash) {
            return Err(damaged(&"its content does not match its name"));
        }
        Ok((entries[0].index, bytes))
    }

    fn damaged(&self, location: &Location, reason: &dyn fmt::Display) -> BackupError {
        BackupError::new(format!("{self} in {}: {reason}", location.display()))
    }
}

/// All increments in a location, sorted.
pub struct Chains(Vec<Increment>);

impl Chains {
    pub async fn list(location: &Location) -> Result<Self, BackupError> {
        let listed = location.subdirectory(INCREMENTS_DIR).list(Increment::parse).await?;
        Ok(Self::new(listed.into_iter().map(|(increment, _)| increment).collect()))
    }

    pub(super) fn new(mut all: Vec<Increment>) -> Self {
        all.sort_unstable();
        Self(all)
    }

    /// Each chain; none is empty.
    pub(super) fn all(&self) -> impl Iterator<Item = &[Increment]> {
        self.0.chunk_by(|a, b| a.chain == b.chain)
    }

    /// The last increment of each chain.
    pub(super) fn ends(&self) -> impl Iterator<Item = Increment> {
        self.all().filter_map(|chain| chain.last().copied())
    }

    /// The chain that a backup names.
    pub fn of(&self, backup: &Manifest) -> &[Increment] {
        // `None` sorts before every ID and equals none, so a backup without a chain gets an empty slice.
        let chain = backup.chain.as_ref().and_then(|chain| u64::from_str_radix(chain, 16).ok());
        let from = &self.0[self.0.partition_point(|increment| Some(increment.chain) < chain)..];
        &from[..from.partition_point(|increment| Some(increment.chain) == chain)]
    }

    /// Returns the increments to apply on top of `backup` to reach `until`. The last may also hold later entries.
    /// The caller must choose a backup that is not later than `until` ([`Manifest::is_before`]).
    ///
    /// # Errors
    /// Fails if the chain ends earlier.
    pub fn increments_to_reach(&self, backup: &Manifest, until: Until) -> Result<&[Increment], BackupError> {
        let chain = self.of(backup);
        let after = &chain[chain.partition_point(|increment| increment.last <= backup.index)..];
        let last_needed = match until {
            Until::End => return Ok(after),
            Until::Index(index) if index == backup.index => return Ok(&[]),
            Until::Index(index) => after.iter().position(|increment| increment.last >= index),
            Until::Revision(revision) if revision.0 == backup.revision => return Ok(&[]),
            Until::Revision(revision) => after.iter().position(|increment| increment.revision >= revision.0),
            Until::Time(ms) => after.iter().position(|increment| increment.time.timestamp_millis() >= ms),
        };

        if let Some(last) = last_needed {
            return Ok(&after[..=last]);
        }

        // The chain ends before `until`. Tell the user how far it reaches.
        let end = Base { backup: backup.clone(), chain_end: after.last().copied() }.end();
        let failure = BackupError::new(format!("the data that is restorable from {} ends at {end}", backup.name))
            .hint(format!("Restore that point with {}.", backup.restore_arguments(Until::Index(end.index))));
        if backup.chain.is_some() {
            return Err(failure);
        }
        Err(failure.hint("`backup run --increments-every=10s` also stores the writes between backups."))
    }
}

impl Manifest {
    /// Returns the arguments of `backup restore` that reach `until` from this backup, in backticks.
    pub fn restore_arguments(&self, until: Until) -> String {
        let point = match until {
            Until::End => "end".to_owned(),
            Until::Index(index) => format!("index={index}"),
            Until::Revision(revision) => format!("revision={revision}"),
            Until::Time(ms) => format!("time={:?}", DateTime::from_timestamp_millis(ms).unwrap_or_default()),
        };
        format!("`{} --to-{point}`", self.name)
    }

    /// Returns whether the backup contains nothing after `until`.
    pub fn is_before(&self, until: Until) -> bool {
        match until {
            Until::End => true,
            Until::Index(index) => self.index <= index,
            Until::Revision(revision) => self.revision <= revision.0,
            // `created` is truncated to seconds.
            Until::Time(ms) => (self.created + TimeDelta::seconds(1)).timestamp_millis() <= ms,
        }
    }
}

/// Reads, decrypts and verifies the increments after a backup, and passes them to `consume` in order.
pub async fn read_increments<E: From<BackupError>>(
    location: &Location,
    backup: &Manifest,
    increments: &[Increment],
    mut consume: impl FnMut(&[u8]) -> Result<(), E>,
) -> Result<(), E> {
    // Reads start lazily, so that only `CONCURRENCY` of them are ahead of the consumer.
    let mut reads =
        increments.iter().map(|increment| tokio::spawn(increment.read(location.subdirectory(INCREMENTS_DIR))));
    let mut in_progress = VecDeque::from_iter(reads.by_ref().take(CONCURRENCY));
    let mut reached_index = backup.index;
    for increment in increments {
        let explain = |failure: BackupError| {
            let end = increments.last().unwrap_or(increment);
            failure.hint(format!(
                "Restoring with {} avoids this increment, and leaves out the later writes up to index {} ({:?}).",
                backup.restore_arguments(Until::Index(reached_index)),
                end.last,
                end.time
            ))
        };

        let next = in_progress.pop_front().expect("each increment is requested before it is needed");
        let (first_index, bytes) = next.await.expect("the task neither panics nor is aborted").map_err(explain)?;
        // Increments overlap by one entry, so even a start at the next index is a gap.
        if first_index > reached_index {
            return Err(explain(increment.damaged(location, &"the preceding increment is missing")).into());
        }
        reached_index = increment.last;
        in_progress.extend(reads.next());
        consume(&bytes)?;
    }
    Ok(())
}

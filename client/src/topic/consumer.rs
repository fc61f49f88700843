//! Consumer groups, which divide a topic's partitions among their consumers and store one offset per partition.
//!
//! An [`Assigner`] distributes numbered *shards* among workers. Each group has one, whose shards are the partitions.
//!
//! `extent/PARTITION` holds the range of offsets that a partition retains, `offset/GROUP/PARTITION` a group's position
//! in it, and `group/GROUP/` the keys of the group's assigner.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use bytes::Bytes;
use conclave_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::{Record, Topic, extent::Extent};
use crate::{
    Error,
    placement::{Assigner, Member, Shard},
    store::{KeyPrefix, Lease, check_name, decode, encode, millis, require},
    txn,
};

/// A group's position in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Progress {
    /// Offsets of the retained records.
    pub kept: Range<u64>,
    /// The first unprocessed offset, or `None` to start at the oldest record.
    pub committed: Option<u64>,
    /// The revision at which `committed` was written, or 0.
    #[serde(skip)]
    committed_at: i64,
}

impl Progress {
    fn next_offset(&self) -> u64 {
        self.committed.unwrap_or(self.kept.start)
    }
}

impl Topic {
    /// Returns the group's assigner. [`Assigner::owners`] lists each partition's consumer.
    ///
    /// # Errors
    /// [`Error::BadArgument`].
    pub fn group(&self, group: &str) -> Result<Assigner, Error> {
        check_name("the name of a group", group)?;
        require(!group.contains('/'), "a group name must not contain a slash")?;
        Ok(Assigner { prefix: self.prefix.below(format_args!("group/{group}")), shards: self.options.partitions })
    }

    /// Joins a consumer group. Every group receives all records. `name` is only for display.
    ///
    /// # Errors
    /// [`Error::SessionLost`] or [`Error::BadArgument`].
    pub async fn consumer(&self, session: &(impl Lease + Clone), group: &str, name: &str) -> Result<Consumer, Error> {
        let weight = 1;
        let member = self.group(group)?.join(session, name, weight).await?;
        Ok(Consumer {
            topic: self.clone(),
            group: group.to_owned(),
            member,
            next_partition: 0,
            postponed_until_ms: BTreeMap::new(),
        })
    }

    /// Returns the group's position in each partition.
    ///
    /// # Errors
    /// [`Error::Foreign`].
    pub async fn progress(&self, group: &str) -> Result<Vec<Progress>, Error> {
        let prefix = &self.prefix;
        let ([extents, offsets], _) =
            prefix.read([prefix.all("extent/"), prefix.all(format!("offset/{group}/"))].map(txn::read)).await?;
        let partition = |kv: &KeyValue| {
            let number = prefix.suffix(kv).rsplit('/').next().and_then(|number| number.parse::<usize>().ok());
            number
                .filter(|number| *number < self.options.partitions as usize)
                .ok_or_else(|| Error::foreign(kv, "invalid partition number"))
        };

        let mut all = vec![Progress::default(); self.options.partitions as usize];
        for kv in &extents.kvs {
            all[partition(kv)?].kept = decode::<Extent>(kv)?.offsets();
        }
        for kv in &offsets.kvs {
            let progress = &mut all[partition(kv)?];
            progress.committed = Some(decode(kv)?);
            progress.committed_at = kv.mod_revision;
        }
        Ok(all)
    }

    /// Sets a group's offset, to replay records or skip trimmed or unprocessable ones. A batch in progress can then no
    /// longer be committed.
    ///
    /// # Errors
    /// [`Error::NoSuch`] if the offset is neither a retained record nor the end.
    pub async fn seek(&self, group: &str, partition: u32, offset: u64) -> Result<(), Error> {
        // This validates the name.
        self.group(group)?;
        let (extent, _) = self.prefix.get::<Extent>(&self.extent_key(partition)?).await?;
        let kept = extent.unwrap_or_default().offsets();
        if !(kept.start..=kept.end).contains(&offset) {
            return Err(Error::NoSuch(format!("offset {offset}: the partition has {kept:?}")));
        }
        self.prefix
            .write(Vec::new(), vec![txn::put(self.offset_key(group, partition), encode(&offset))])
            .await
            .map(drop)
    }

    pub(super) fn offset_key(&self, group: &str, partition: u32) -> Bytes {
        self.prefix.key(format_args!("offset/{group}/{partition:04}"))
    }
}

/// A member of a consumer group. Dropping it passes its partitions to the others.
#[derive(Debug)]
pub struct Consumer {
    topic: Topic,
    group: String,
    member: Member,
    /// The partition to check first.
    next_partition: u32,
    /// By partition.
    postponed_until_ms: BTreeMap<u32, u64>,
}

/// Consecutive records of one partition, redelivered until committed.
#[derive(Clone)]
#[must_use = "uncommitted records are delivered again"]
pub struct Batch {
    /// The partition's number, fencing token and ownership state.
    pub partition: Shard,
    /// Offset of the first record.
    pub offset: u64,
    /// Truncate it to commit only a part.
    pub records: Vec<Record>,
    prefix: KeyPrefix,
    /// The key of the group's offset.
    offset_key: Bytes,
    /// The revision of that key when the batch was read.
    committed_at: i64,
    /// The original number of records. A commit never advances further.
    returned: usize,
}

debug_fields!(Batch { partition: partition, offset: offset });

impl Consumer {
    /// Gives up a batch, and makes [`poll`](Self::poll) skip its partition for `delay`. The other partitions continue.
    pub fn retry_in(&mut self, batch: &Batch, delay: Duration) {
        let until_ms = self.topic.prefix.store.steady_ms() + millis(delay);
        self.postponed_until_ms.insert(batch.partition.number(), until_ms);
    }

    /// Waits for up to `max` records from the group's offset, rotating through partitions. Partitions move only during
    /// this call, so graceful joins and exits cause no duplicate batches. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Trimmed`] on each turn of a trimmed partition, until a client [seeks](Topic::seek).
    /// [`Error::SessionLost`].
    pub async fn poll(&mut self, max: usize) -> Result<Batch, Error> {
        txn::check_batch(max)?;
        let topic = &self.topic;
        let prefix = &topic.prefix;
        loop {
            // Acquire and give up partitions, as the group's current assignment requires.
            let (moves, revision) = self.member.step().await?;
            if !moves.revoked.is_empty() {
                // The next step releases the revoked partitions.
                continue;
            }

            // Of the owned partitions with unread records, take the first at or after `next_partition`. For lower
            // numbers the subtraction wraps to a large value, so they come last: from 2, the order is 2, 3, 0, 1.
            let progress = topic.progress(&self.group).await?;
            let now_ms = prefix.store.steady_ms();
            self.postponed_until_ms.retain(|_, until_ms| *until_ms > now_ms);
            let due = self.member.shards().filter(|shard| !self.postponed_until_ms.contains_key(&shard.number()));
            let own = due.filter_map(|shard| Some((shard, progress.get(shard.number() as usize)?)));
            let with_unread = own.filter(|(_, position)| position.next_offset() < position.kept.end);
            let Some((shard, position)) =
                with_unread.min_by_key(|(shard, _)| shard.number().wrapping_sub(self.next_partition))
            else {
                // The range covers `extent/`, `group/` and `offset/`: new records, reassignments and seeks.
                // It ends at `offset0` because `0` is the character after `/`.
                let for_ms = self.postponed_until_ms.values().min().map(|until_ms| until_ms - now_ms);
                prefix.wait(&*self.member.lease, prefix.between("extent/", "offset0"), revision, for_ms).await?;
                continue;
            };
            self.next_partition = shard.number() + 1;

            let records = topic.read(shard.number(), position.next_offset(), max).await?;
            if records.is_empty() {
                return Err(Error::NoSuch(format!(
                    "record {} in partition {}: it was deleted by hand",
                    position.next_offset(),
                    shard.number()
                )));
            }
            return Ok(Batch {
                partition: shard.clone(),
                offset: position.next_offset(),
                returned: records.len(),
                records,
                prefix: prefix.clone(),
                offset_key: topic.offset_key(&self.group, shard.number()),
                committed_at: position.committed_at,
            });
        }
    }
}

impl Batch {
    /// Advances the group's offset past these records.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the partition was reassigned or its offset changed.
    pub async fn commit(self) -> Result<(), Error> {
        let next = self.offset + self.records.len().min(self.returned) as u64;
        let conditions = vec![self.partition.fence(), txn::written_at(self.offset_key.clone(), self.committed_at)];
        let written_at = self.prefix.write(conditions, vec![txn::put(self.offset_key, encode(&next))]).await?;
        if written_at.is_some() { Ok(()) } else { Err(Error::Fenced) }
    }
}

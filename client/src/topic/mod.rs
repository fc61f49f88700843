//! A partitioned log of records, read by consumer groups.
//!
//! ```no_run
//! # use conclave_client::{Client, Error, Session, topic::{Record, Topic, TopicOptions}};
//! # async fn run(client: &Client, session: &Session) -> Result<(), Error> {
//! let topic = Topic::declare(client, "orders", TopicOptions::default()).await?;
//! topic.append(topic.partition_of(b"anna"), &[Record::new("anna", "paid")]).await?;
//!
//! let mut consumer = topic.consumer(session, "billing", "web-17").await?;
//! loop {
//!     let batch = consumer.poll(64).await?;
//!     println!("{:?}", batch.records);
//!     batch.commit().await?;
//! }
//! # }
//! ```
//!
//! *Invariants*
//!
//! - A partition's offsets have no gaps and are never reused.
//! - Only a partition's owner can commit, and only records that it received.
//! - Retention deletes a record only if the topic has a group, and every group has committed the record.
//!   [`TopicOptions::drop_unread`] lifts that rule, and a consumer that misses records then gets an error.
//!
//! Guarantees, failures, and when to use Kafka instead: `docs/clients/recipes.md`.
//! Costs: `docs/internals/recipe-keys.md`.

mod consumer;
mod extent;
mod groups;

use std::ops::Range;

use bytes::Bytes;
pub use consumer::{Batch, Consumer, Progress};
use extent::{Addition, Extent};
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::{
    Compare, Error, Keys,
    placement::{check_slots, slot_of},
    store::{Attempts, KeyPrefix, MAX_BATCH_BYTES, Store, decode, decode_settings, encode, is_prefix_full, require},
    txn,
};

const RECIPE: &str = "topic";

/// Settings stored with a topic. Limits are per partition; the oldest records are dropped in steps of
/// about 1/16 of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicOptions {
    /// Number of partitions, which cannot change. Defaults to 16.
    pub partitions: u32,
    /// Records to retain. Defaults to 100,000.
    pub keep_records: u64,
    /// Bytes of keys and values to retain. Defaults to 64 MiB.
    pub keep_bytes: u64,
    /// Retention time. Defaults to one week.
    pub keep_ms: u64,
    /// Whether the limits also drop records that a group has not committed, or of a topic without a group. Otherwise
    /// an append that would need to fails with [`Error::TopicFull`].
    ///
    /// The default, `None`, keeps the setting of an existing topic. A new one then drops such records only if one of its
    /// limits is below the default.
    #[serde(default = "drops_unread", skip_serializing_if = "is_drop_unread")]
    pub drop_unread: Option<bool>,
}

/// Stored settings of layout version 1 have no `drop_unread`, and mean that it is true.
fn drops_unread() -> Option<bool> {
    Some(true)
}

fn is_drop_unread(setting: &Option<bool>) -> bool {
    *setting == drops_unread()
}

impl TopicOptions {
    /// A user who only raises a limit wants to keep more, and has not chosen to lose records to the other limits.
    fn has_lowered_limit(self) -> bool {
        let default = Self::default();
        self.keep_records < default.keep_records
            || self.keep_bytes < default.keep_bytes
            || self.keep_ms < default.keep_ms
    }
}

impl Default for TopicOptions {
    fn default() -> Self {
        Self { partitions: 16, keep_records: 100_000, keep_bytes: 64 << 20, keep_ms: 7 * 86_400_000, drop_unread: None }
    }
}

/// A record in a topic.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Record {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
}

impl Record {
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self { key: key.into(), value: value.into() }
    }
}

/// A topic; see [the module](self). Every method can also return a request error.
#[derive(Clone, Debug)]
pub struct Topic {
    prefix: KeyPrefix,
    options: TopicOptions,
}

impl Topic {
    /// Creates the topic or replaces all its limits. It owns all keys under `name/`.
    ///
    /// # Errors
    /// [`Error::BadArgument`], also if it exists with a different partition count, or [`Error::Foreign`].
    pub async fn declare(store: &(impl Store + Clone), name: &str, options: TopicOptions) -> Result<Self, Error> {
        Self::configure(store, name, |stored| *stored = options).await
    }

    /// Creates the topic or changes some of its limits. `change` edits the stored options, or the defaults for a new
    /// topic. It runs again if another client changes them meanwhile.
    ///
    /// # Errors
    /// As for [`Topic::declare`].
    pub async fn configure(
        store: &(impl Store + Clone),
        name: &str,
        change: impl Fn(&mut TopicOptions),
    ) -> Result<Self, Error> {
        let change_and_check = move |options: &mut TopicOptions| {
            let stored_setting = options.drop_unread;
            change(options);
            options.drop_unread = options.drop_unread.or(stored_setting).or(Some(options.has_lowered_limit()));
            check_slots("partitions", options.partitions)?;
            let lowest_limit = options.keep_records.min(options.keep_bytes).min(options.keep_ms);
            require(lowest_limit > 0, "retention limits must be above 0")
        };

        let prefix = KeyPrefix::new(store, name);
        let immutable_field = Some("partitions");
        let options = prefix.configure(RECIPE, immutable_field, change_and_check).await?;
        Ok(Self { prefix: prefix.with_reserve(), options })
    }

    /// Opens an existing topic.
    ///
    /// # Errors
    /// [`Error::NoSuch`] or [`Error::Foreign`].
    pub async fn open(store: &(impl Store + Clone), name: &str) -> Result<Self, Error> {
        let prefix = KeyPrefix::new(store, name);
        let options: TopicOptions = prefix.settings(RECIPE).await?;
        check_slots("partitions", options.partitions).map(|()| Self { prefix: prefix.with_reserve(), options })
    }

    /// Returns the options as they were when the topic was opened. Appends always apply the current limits.
    #[must_use]
    pub fn options(&self) -> TopicOptions {
        self.options
    }

    /// Returns the partition for `key`. Use it to keep a key's records in order.
    #[must_use]
    pub fn partition_of(&self, key: &[u8]) -> u32 {
        slot_of(key, self.options.partitions)
    }

    /// Atomically appends up to [`MAX_BATCH`](crate::store::MAX_BATCH) records and returns the first offset.
    ///
    /// # Errors
    /// [`Error::TopicFull`], [`Error::TooLarge`], [`Error::NoSuch`] or [`Error::Contended`]; nothing was appended.
    pub async fn append(&self, partition: u32, records: &[Record]) -> Result<u64, Error> {
        txn::check_batch(records.len())?;
        self.trim_and_append(partition, records).await
    }

    /// Drops expired records. Needed only for idle topics, because each append trims its partition.
    ///
    /// # Errors
    /// [`Error::Contended`].
    pub async fn trim(&self) -> Result<(), Error> {
        for partition in 0..self.options.partitions {
            self.trim_and_append(partition, &[]).await?;
        }
        Ok(())
    }

    /// Applies retention, appends `records`, and returns the offset at which they start. The partition's [`Extent`]
    /// tracks which offsets it retains.
    async fn trim_and_append(&self, partition: u32, records: &[Record]) -> Result<u64, Error> {
        let bytes: usize = records.iter().map(|record| record.key.len() + record.value.len()).sum();
        if bytes > MAX_BATCH_BYTES {
            return Err(Error::TooLarge { max_bytes: MAX_BATCH_BYTES });
        }

        let prefix = &self.prefix;
        let extent_suffix = self.extent_key(partition)?;
        let mut attempts = Attempts::default();
        loop {
            // With the limits that it read on open, a running producer would delete what a raised limit should keep.
            let reads = [txn::read(prefix.one(&extent_suffix)), txn::read(prefix.one("about")), prefix.read_reserve()];
            let ([extent, about, reserve], _) = prefix.read(reads).await?;
            let limits = about.kvs.first().map(decode_settings).transpose()?.unwrap_or(self.options);
            let mod_revision = extent.kvs.first().map_or(0, |kv| kv.mod_revision);
            let mut extent = extent.kvs.first().map(decode::<Extent>).transpose()?.unwrap_or_default();

            let before = extent.offsets();
            let addition =
                Addition { records: records.len() as u64, bytes: bytes as u64, now_ms: prefix.store.wall_ms() };
            let same_groups = self.apply_retention(partition, &mut extent, addition, &limits).await?;
            let dropped = before.start..extent.offsets().start;
            if records.is_empty() && dropped.is_empty() {
                return Ok(before.end);
            }

            // The records and the extent change together, unless another producer came first.
            let mut conditions = vec![txn::written_at(prefix.key(&extent_suffix), mod_revision)];
            let deletion = (!dropped.is_empty()).then(|| txn::delete(self.record_keys(partition, dropped)));
            if deletion.is_some() {
                // A delayed write must not delete records after their limit was raised.
                conditions
                    .push(txn::written_at(prefix.key("about"), about.kvs.first().map_or(0, |kv| kv.mod_revision)));
                conditions.extend(same_groups);
            }
            let put_extent = |extent: &Extent| txn::put(prefix.key(&extent_suffix), encode(extent));
            let trim_only = deletion.clone().map(|deletion| vec![put_extent(&extent), deletion]);
            extent.append(addition, &limits);
            let put =
                |(offset, record): (_, &Record)| txn::put(self.record_key(partition, offset), record.encode_to_vec());
            let writes = (before.end..).zip(records).map(put).chain([put_extent(&extent)]).chain(deletion).collect();

            let reserved_keys = if records.is_empty() { 0 } else { self.keys_per_group() };
            match (prefix.add_work(&reserve, reserved_keys, conditions.clone(), writes).await, trim_only) {
                (Ok(Some(_)), _) => return Ok(before.end),
                (Ok(None), _) => {}
                // A prefix quota does not subtract the deletion, so that must come first.
                (Err(error), Some(writes)) if is_prefix_full(&error) => _ = prefix.write(conditions, writes).await?,
                (Err(error), _) => return Err(error),
            }
            attempts.back_off(&*prefix.store).await?;
        }
    }

    /// Drops the records beyond the limits from `extent`, as far as the groups allow. If it had to ask the groups, it returns
    /// the condition under which their answer still holds.
    async fn apply_retention(
        &self,
        partition: u32,
        extent: &mut Extent,
        addition: Addition,
        limits: &TopicOptions,
    ) -> Result<Option<Compare>, Error> {
        // Most appends drop nothing, and need not read the groups.
        let needs_groups = limits.drop_unread == Some(false) && extent.next_drop(addition, limits) > 0;
        let readers = if needs_groups { Some(self.readers(partition).await?) } else { None };
        let (slowest, same_groups) = readers.map(|readers| (readers.slowest, readers.are_unchanged)).unzip();

        extent.apply_retention(addition, limits, slowest.as_ref().map_or(u64::MAX, |(committed, _)| *committed));
        match slowest {
            Some((_, group)) if addition.records > 0 && extent.is_too_full_for(addition, limits) => {
                Err(Error::TopicFull { partition, group })
            }
            _ => Ok(same_groups),
        }
    }

    /// A group with one consumer has a plan and that consumer's key, and an owner and an offset for each partition.
    fn keys_per_group(&self) -> u32 {
        2 + 2 * self.options.partitions
    }

    /// Reads up to `max` records from `offset`, without a consumer group. The result is empty at the partition's end.
    ///
    /// # Errors
    /// [`Error::Trimmed`] or [`Error::NoSuch`].
    pub async fn read(&self, partition: u32, offset: u64, max: usize) -> Result<Vec<Record>, Error> {
        txn::check_batch(max)?;
        let wanted = [
            self.prefix.one(self.extent_key(partition)?),
            self.record_keys(partition, offset..offset.saturating_add(max as u64)),
        ];
        let ([extent, records], _) = self.prefix.read(wanted.map(txn::read)).await?;
        let extent = extent.kvs.first().map(decode::<Extent>).transpose()?.unwrap_or_default();
        let first = extent.offsets().start;
        if offset < first {
            return Err(Error::Trimmed { partition, first });
        }

        let read = (offset..=u64::MAX).zip(&records.kvs).map(|(offset, kv)| {
            if kv.key != self.record_key(partition, offset) {
                return Err(Error::foreign(kv, "the record before it was deleted"));
            }
            Record::decode(kv.value.clone()).map_err(|error| Error::foreign(kv, error))
        });
        read.collect()
    }

    /// Returns the key of the partition's [`Extent`], without the topic's prefix.
    fn extent_key(&self, partition: u32) -> Result<String, Error> {
        if partition >= self.options.partitions {
            return Err(Error::NoSuch(format!("partition {partition}")));
        }
        Ok(format!("extent/{partition:04}"))
    }

    fn record_key(&self, partition: u32, offset: u64) -> Bytes {
        self.prefix.key(format_args!("record/{partition:04}/{offset:020}"))
    }

    fn record_keys(&self, partition: u32, offsets: Range<u64>) -> Keys {
        Keys::between(self.record_key(partition, offsets.start), self.record_key(partition, offsets.end))
    }
}

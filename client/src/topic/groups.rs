//! The groups of a topic as a whole: which one is furthest behind, and how to remove one.
//!
//! A group exists from its first consumer or seek until it is removed, because it has keys under `group/GROUP/` or
//! `offset/GROUP/` for that long.

use std::collections::BTreeMap;

use super::Topic;
use crate::{
    Compare, Error,
    store::{Attempts, decode, require},
    txn,
};

/// How far the groups have read one partition.
pub(super) struct Readers {
    /// The lowest committed offset and its group. Without a group, it is 0 and an empty name: the first group needs all
    /// records.
    pub(super) slowest: (u64, String),
    /// Fails if a consumer has joined since, because its group may be new.
    pub(super) are_unchanged: Compare,
}

impl Topic {
    pub(super) async fn readers(&self, partition: u32) -> Result<Readers, Error> {
        let prefix = &self.prefix;
        let ([assigners, offsets], revision) =
            prefix.read([prefix.all("group/"), prefix.all("offset/")].map(txn::read)).await?;

        // A group without an offset in this partition needs all its records.
        let mut committed = BTreeMap::new();
        for kv in assigners.kvs.iter().chain(&offsets.kvs) {
            let group = prefix.suffix(kv).split('/').next().unwrap_or_default();
            let offset = committed.entry(group).or_insert(0);
            if kv.key == self.offset_key(group, partition) {
                *offset = decode::<u64>(kv)?;
            }
        }

        let slowest = committed.into_iter().map(|(group, offset)| (offset, group.to_owned())).min().unwrap_or_default();
        Ok(Readers { slowest, are_unchanged: txn::none_written_after(prefix.all("group/"), revision) })
    }

    /// Forgets a group and its offsets, so that the topic no longer keeps records for it.
    ///
    /// # Errors
    /// [`Error::NoSuch`], or [`Error::BadArgument`] if the group has a consumer.
    pub async fn remove_group(&self, group: &str) -> Result<(), Error> {
        let prefix = &self.prefix;
        let assigner = self.group(group)?.prefix;
        let ranges = [assigner.all(""), prefix.all(format!("offset/{group}/"))];

        let mut attempts = Attempts::default();
        loop {
            let wanted = [assigner.all("worker/"), ranges[0].clone(), ranges[1].clone()];
            let ([consumers, assignment, offsets], revision) = prefix.read(wanted.map(txn::count)).await?;
            if assignment.count + offsets.count == 0 {
                return Err(Error::NoSuch(format!("group {group:?}")));
            }
            require(consumers.count == 0, "the group has a consumer; stop it first")?;

            let has_no_consumer = txn::none_written_after(assigner.all("worker/"), revision);
            if prefix.write(vec![has_no_consumer], ranges.clone().map(txn::delete).into()).await?.is_some() {
                return Ok(());
            }
            attempts.back_off(&*prefix.store).await?;
        }
    }
}

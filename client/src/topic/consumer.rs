//! Groups: an assigner whose shards are the partitions, and an offset for each.

use std::ops::Range;

use bytes::Bytes;
use conclave_proto::mvccpb::KeyValue;
use serde::Serialize;

use super::{Record, Topic, extent::Extent};
use crate::{
    Error,
    placement::{Assigner, Member, Shard},
    store::{Home, Lease, check_name, decode, encode, require},
    txn,
};

/// Where a group stands in one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Progress {
    /// The offsets of the records that are there.
    pub kept: Range<u64>,
    /// The first that it has not handled. None: it begins with the oldest.
    pub committed: Option<u64>,
    #[serde(skip)]
    committed_at: i64,
}

impl Progress {
    fn next(&self) -> u64 {
        self.committed.unwrap_or(self.kept.start)
    }
}

impl Topic {
    /// Who of a group has which partition: [`Assigner::owners`].
    ///
    /// # Errors
    /// [`Error::BadArgument`].
    pub fn group(&self, group: &str) -> Result<Assigner, Error> {
        check_name("the name of a group", group)
            .and(require(!group.contains('/'), "the name of a group has a slash"))?;
        Ok(Assigner { home: self.home.below(format_args!("group/{group}")), shards: self.options.partitions })
    }

    /// Joins a group, of which each gets all records. `name` is for people who look.
    ///
    /// # Errors
    /// [`Error::SessionLost`]; [`Error::BadArgument`].
    pub async fn consumer(&self, session: &(impl Lease + Clone), group: &str, name: &str) -> Result<Consumer, Error> {
        let member = self.group(group)?.join(session, name, 1).await?;
        Ok(Consumer { topic: self.clone(), group: group.to_owned(), member, turn: 0 })
    }

    /// By partition.
    ///
    /// # Errors
    /// [`Error::Foreign`].
    pub async fn progress(&self, group: &str) -> Result<Vec<Progress>, Error> {
        let (home, mut all) = (&self.home, vec![Progress::default(); self.options.partitions as usize]);
        let ([extents, offsets], _) =
            home.read([home.all("extent/"), home.all(format!("offset/{group}/"))].map(txn::read)).await?;
        let partition = |kv: &KeyValue| {
            let number = home.rest(kv).rsplit('/').next().and_then(|number| number.parse::<usize>().ok());
            number
                .filter(|number| *number < self.options.partitions as usize)
                .ok_or_else(|| Error::foreign(kv, "no partition"))
        };
        for kv in &extents.kvs {
            all[partition(kv)?].kept = decode::<Extent>(kv)?.offsets();
        }
        for kv in &offsets.kvs {
            let one = &mut all[partition(kv)?];
            (one.committed, one.committed_at) = (Some(decode(kv)?), kv.mod_revision);
        }
        Ok(all)
    }

    /// Has a group go on at this offset: back to read again, or forward over what is trimmed or cannot be handled. A batch that
    /// is under way cannot be committed afterwards.
    ///
    /// # Errors
    /// [`Error::NoSuch`] if it is neither that of a record nor the end.
    pub async fn seek(&self, group: &str, partition: u32, offset: u64) -> Result<(), Error> {
        self.group(group)?;
        let kept = self.home.get::<Extent>(&self.extent_key(partition)?).await?.0.unwrap_or_default().offsets();
        if !(kept.start..=kept.end).contains(&offset) {
            return Err(Error::NoSuch(format!("offset {offset}: the partition has {kept:?}")));
        }
        self.home.write(Vec::new(), vec![txn::put(self.offset_key(group, partition), encode(&offset))]).await.map(drop)
    }

    fn offset_key(&self, group: &str, partition: u32) -> Bytes {
        self.home.key(format_args!("offset/{group}/{partition:04}"))
    }
}

/// One of a group. Dropped, its partitions go to the others.
pub struct Consumer {
    topic: Topic,
    group: String,
    member: Member,
    /// The partition that is looked at first.
    turn: u32,
}

/// Records of one partition that follow each other. They are given again until they are committed.
#[must_use = "what is not committed is given again"]
pub struct Batch {
    /// Its number, its fencing token, and whether it is still this consumer's.
    pub partition: Shard,
    /// That of the first record.
    pub offset: u64,
    /// Truncate it to commit only a part.
    pub records: Vec<Record>,
    home: Home,
    key: Bytes,
    seen: i64,
    given: usize,
}

impl Consumer {
    /// Waits for up to `most` records behind the group's offset; its partitions take turns. They move to others only in here, so no
    /// batch is handled twice when consumers come and leave in order. It may be given up at any time and asked again.
    ///
    /// # Errors
    /// [`Error::Trimmed`], each time that partition has its turn, until somebody [seeks](Topic::seek). [`Error::SessionLost`].
    pub async fn poll(&mut self, most: usize) -> Result<Batch, Error> {
        txn::check_batch(most)?;
        let (topic, home) = (&self.topic, &self.topic.home);
        loop {
            let (moves, revision) = self.member.step().await?;
            if !moves.revoked.is_empty() {
                continue;
            }
            let progress = topic.progress(&self.group).await?;
            let own = self.member.shards().filter_map(|shard| Some((shard, progress.get(shard.number() as usize)?)));
            let behind = own.filter(|(_, at)| at.next() < at.kept.end);
            let Some((shard, at)) = behind.min_by_key(|(shard, _)| shard.number().wrapping_sub(self.turn)) else {
                home.wait(&*self.member.lease, home.between("extent/", "offset0"), revision, None).await?;
                continue;
            };
            self.turn = shard.number() + 1;
            let records = topic.read(shard.number(), at.next(), most).await?;
            if records.is_empty() {
                return Err(Error::NoSuch(format!(
                    "record {} in partition {}: it was deleted by hand",
                    at.next(),
                    shard.number()
                )));
            }
            let (key, seen, given) = (topic.offset_key(&self.group, shard.number()), at.committed_at, records.len());
            return Ok(Batch {
                partition: shard.clone(),
                offset: at.next(),
                records,
                home: home.clone(),
                key,
                seen,
                given,
            });
        }
    }
}

impl Batch {
    /// The group goes on behind these records.
    ///
    /// # Errors
    /// [`Error::Fenced`] if the partition is another's by now, or its offset was moved.
    pub async fn commit(self) -> Result<(), Error> {
        let next = self.offset + self.records.len().min(self.given) as u64;
        let conditions = vec![self.partition.fence(), txn::written_at(self.key.clone(), self.seen)];
        self.home.write(conditions, vec![txn::put(self.key, encode(&next))]).await?.map(drop).ok_or(Error::Fenced)
    }
}

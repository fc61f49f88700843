//! Writes to the destination cluster.
//!
//! `mirror` keeps a *checkpoint* there: a key that says up to which source revision the copy is complete. Each
//! transaction requires the checkpoint's last value and writes a new one. So a delayed transaction cannot undo a later
//! one, and once a second mirror has claimed the checkpoint, the first one stops.
//!
//! `make-mirror` has no checkpoint, and its transactions are unconditional.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_client::{Backoff, Client, Error, Keys};
use conclave_wire::{
    etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RequestOp, ResponseHeader, TxnRequest,
        compare::{CompareTarget, TargetUnion},
        request_op::Request,
    },
    mvccpb::KeyValue,
};
use futures::{StreamExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};

use super::witness::Witness;
use crate::{
    client::within_rate_quota,
    print::{Progress, warn},
};

/// Maximum bytes per transaction. Members accept at least 1.5 MiB.
const MAX_BYTES: usize = 1 << 20;
/// Maximum attempts of a transaction with an unknown outcome. `make-mirror` retries transient errors without limit.
const MAX_ATTEMPTS: usize = 10;
/// Repeated puts are sent concurrently, so that they share the destination's disk syncs.
const MAX_CONCURRENT_PUTS: usize = 64;

/// The new state of a key.
pub(super) struct Put {
    pub(super) value: Bytes,
    /// 0 for no lease.
    pub(super) lease: i64,
}

/// Changes by destination key. `None` deletes the key.
pub(super) type Changes = BTreeMap<Bytes, Option<Put>>;

/// The value of the checkpoint, as JSON (`docs/internals/disk-format.md`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    version: u32,
    /// The source's cluster ID, in hexadecimal.
    cluster: String,
    prefix: String,
    dest_prefix: String,
    /// All changes of the source up to here are copied; 0 until the first copy is complete.
    revision: i64,
    /// A random ID of the process that owns the checkpoint.
    run: u32,
    /// The number of that run's transactions. It makes each value differ from the last, even at the same revision.
    writes: u64,
    /// Absent until a key has been copied, and in old checkpoints, which have no such field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) witness: Option<Witness>,
}

impl Checkpoint {
    pub(super) fn new(cluster: u64, prefix: &[u8], dest_prefix: &[u8]) -> Self {
        let [prefix, dest_prefix] = [prefix, dest_prefix].map(|bytes| bytes.escape_ascii().to_string());
        Self {
            version: 1,
            cluster: format!("{cluster:x}"),
            prefix,
            dest_prefix,
            revision: 0,
            run: rand::random(),
            writes: 0,
            witness: None,
        }
    }

    /// Returns this checkpoint with the revision and witness of the `stored` one. Returns `None` if that is invalid,
    /// belongs to another source or prefix, or is ahead of the source.
    pub(super) fn try_resume_from(&self, stored: &[u8], source_revision: i64) -> Option<Self> {
        let stored: Self = serde_json::from_slice(stored).ok()?;
        let is_same_mirror = stored.version == self.version
            && stored.cluster == self.cluster
            && stored.prefix == self.prefix
            && stored.dest_prefix == self.dest_prefix;
        if !is_same_mirror || !(0..=source_revision).contains(&stored.revision) {
            return None;
        }
        Some(Self { revision: stored.revision, witness: stored.witness, ..self.clone() })
    }

    fn encode(&self) -> Bytes {
        serde_json::to_vec(self).expect("strings and numbers serialize to JSON").into()
    }

    /// The condition that `key` holds this checkpoint.
    fn is_stored_at(&self, key: &Bytes) -> Compare {
        let target_union = Some(TargetUnion::Value(self.encode()));
        Compare { key: key.clone(), target: CompareTarget::Value.into(), target_union, ..Default::default() }
    }
}

pub(super) struct Destination {
    pub(super) client: Client,
    /// Maximum changes per transaction.
    max_changes: usize,
    /// The checkpoint's key and last known value. `make-mirror` has none.
    checkpoint: Option<(Bytes, Checkpoint)>,
    /// The newest put seen at the source. The next transaction stores it in the checkpoint.
    pub(super) witness: Option<Witness>,
    /// The number of puts and deletions written so far.
    pub(super) copied: u64,
}

fn change_bytes((key, change): (&Bytes, &Option<Put>)) -> usize {
    key.len() + change.as_ref().map_or(0, |put| put.value.len())
}

fn operation((key, change): (Bytes, Option<Put>)) -> RequestOp {
    let request = match change {
        Some(Put { value, lease }) => Request::RequestPut(PutRequest { key, value, lease, ..Default::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    RequestOp { request: Some(request) }
}

impl Destination {
    pub(super) fn new(client: Client, max_changes: usize) -> Self {
        Self { client, max_changes, checkpoint: None, witness: None, copied: 0 }
    }

    /// Takes ownership of the checkpoint and returns its new value.
    pub(super) async fn claim(&mut self, key: Bytes, checkpoint: Checkpoint) -> Result<Bytes, Error> {
        let value = checkpoint.encode();
        within_rate_quota(async || self.client.put(key.clone(), value.clone()).await).await?;
        self.witness = checkpoint.witness.clone();
        self.checkpoint = Some((key, checkpoint));
        // From now on, one operation of each transaction writes the checkpoint.
        self.max_changes = self.max_changes.saturating_sub(1);
        Ok(value)
    }

    /// Deletes the checkpoint.
    pub(super) async fn release(&mut self) -> Result<(), Error> {
        let Some((key, _)) = self.checkpoint.take() else { return Ok(()) };
        let key = Keys::one(key);
        within_rate_quota(async || self.client.delete(&key).await).await.map(drop)
    }

    /// True for `mirror`, from `claim` until `release`. Always false for `make-mirror`.
    pub(super) fn has_checkpoint(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// Returns the source revision up to which the copy is complete, or 0 if there is none.
    pub(super) fn revision(&self) -> i64 {
        self.checkpoint.as_ref().map_or(0, |(_, checkpoint)| checkpoint.revision)
    }

    /// Returns a message if `source`, the header of a response, shows that the source was restored or replaced since
    /// the checkpoint. The destination may then hold the only copy of the later writes, so the mirror must stop.
    pub(super) fn detect_replaced_source(&self, source: &ResponseHeader) -> Option<String> {
        let (_, checkpoint) = self.checkpoint.as_ref()?;
        if source.revision < checkpoint.revision {
            return Some(format!("the source went back from revision {} to {}", checkpoint.revision, source.revision));
        }

        // The check above misses most restores, because they raise the revision even though their data is older.
        let cluster = format!("{:x}", source.cluster_id);
        if cluster != checkpoint.cluster {
            return Some(format!("the source's cluster ID changed from {} to {cluster}", checkpoint.cluster));
        }
        None
    }

    /// Makes the newest of the source's `puts` the witness, unless the present one is newer. They were read from
    /// the source's history up to `source_revision`.
    pub(super) fn update_witness<'a>(&mut self, puts: impl Iterator<Item = &'a KeyValue>, source_revision: i64) {
        let known_revision = self.witness.as_ref().map_or(0, |witness| witness.revision);
        let candidates =
            puts.filter(|put| put.mod_revision > known_revision && put.key.len() <= Witness::MAX_KEY_BYTES);
        if let Some(newest) = candidates.max_by_key(|put| put.mod_revision) {
            self.witness = Some(Witness::of(newest));
        }

        if let Some(witness) = &mut self.witness {
            witness.confirmed_at = witness.confirmed_at.max(source_revision);
        }
    }

    /// Returns whether both sets fit in one transaction.
    pub(super) fn fits(&self, some: &Changes, more: &Changes) -> bool {
        some.len() + more.len() <= self.max_changes
            && some.iter().chain(more).map(change_bytes).sum::<usize>() <= MAX_BYTES
    }

    /// Writes changes in as few transactions as possible. The last sets the checkpoint to `revision`.
    pub(super) async fn write(&mut self, mut changes: Changes, revision: i64) -> Result<(), Error> {
        // A key of the source must not overwrite the checkpoint.
        if let Some((checkpoint_key, _)) = &self.checkpoint {
            changes.remove(checkpoint_key);
        }

        // Even without changes, it takes a transaction to move the checkpoint.
        while !changes.is_empty() || self.is_checkpoint_outdated(revision) {
            let operations = self.take_batch(&mut changes);
            let count = operations.len() as u64;
            let checkpoint_revision = if changes.is_empty() { revision } else { self.revision() };
            self.commit(operations, checkpoint_revision).await?;
            self.copied += count;
        }
        Ok(())
    }

    /// Writes sets of changes. Neighbouring sets share a transaction if they fit, and a key's last change wins.
    pub(super) async fn write_in_order(&mut self, sets: impl Iterator<Item = Changes>) -> Result<(), Error> {
        let mut buffered = Changes::new();
        for mut changes in sets {
            if !self.fits(&buffered, &changes) {
                self.write(std::mem::take(&mut buffered), self.revision()).await?;
            }
            buffered.append(&mut changes);
        }
        self.write(buffered, self.revision()).await
    }

    /// Raises the cluster's revision by at least `times`, without changing any value.
    pub(super) async fn repeat_checkpoint(&self, times: i64) -> Result<(), Error> {
        let (key, checkpoint) = self.checkpoint.as_ref().ok_or(Error::Conflict)?;
        self.repeat_put(key, checkpoint.encode(), times).await
    }

    /// Puts a key at least `times` times. These transactions require the checkpoint's value, but do not change it.
    pub(super) async fn repeat_put(&self, key: &Bytes, value: Bytes, times: i64) -> Result<(), Error> {
        let (checkpoint_key, checkpoint) = self.checkpoint.as_ref().ok_or(Error::Conflict)?;
        let request = TxnRequest {
            compare: vec![checkpoint.is_stored_at(checkpoint_key)],
            success: vec![operation((key.clone(), Some(Put { value, lease: 0 })))],
            failure: Vec::new(),
        };
        let put_at_least_once = async |_| {
            let mut attempts = 1;
            loop {
                match self.client.txn(request.clone()).await {
                    Err(Error::Unknown(_)) if attempts < MAX_ATTEMPTS => attempts += 1,
                    response => return response?.succeeded.then_some(()).ok_or(Error::Conflict),
                }
            }
        };

        let mut puts = stream::iter(0..times).map(put_at_least_once).buffer_unordered(MAX_CONCURRENT_PUTS);
        let mut progress = Progress::new();
        let mut remaining = times;
        while puts.try_next().await?.is_some() {
            remaining -= 1;
            progress.report(|| format!("{remaining} extra writes to go"));
        }
        progress.end();
        Ok(())
    }

    fn is_checkpoint_outdated(&self, revision: i64) -> bool {
        self.checkpoint
            .as_ref()
            .is_some_and(|(_, stored)| stored.revision != revision || stored.witness != self.witness)
    }

    /// Removes as many changes as fit in one transaction. The first is taken even if it exceeds the limits.
    fn take_batch(&self, changes: &mut Changes) -> Vec<RequestOp> {
        let mut operations = Vec::new();
        let mut bytes = 0;
        while let Some(next_bytes) = changes.first_key_value().map(change_bytes) {
            let fits = operations.len() < self.max_changes && bytes + next_bytes <= MAX_BYTES;
            if !fits && !operations.is_empty() {
                break;
            }
            bytes += next_bytes;
            operations.extend(changes.pop_first().map(operation));
        }
        operations
    }

    /// Sends one transaction, with retries. Repeating its puts and deletions is harmless.
    async fn commit(&mut self, operations: Vec<RequestOp>, revision: i64) -> Result<(), Error> {
        let mut attempts = 1;
        let mut backoff = Backoff::default();
        loop {
            match within_rate_quota(async || self.try_commit(operations.clone(), revision).await).await {
                // `make-mirror` has no checkpoint to resume from, so it must not lose this write.
                Err(error) if error.is_transient() && !self.has_checkpoint() => {
                    super::back_off(&mut backoff, &error).await
                }
                Err(Error::Unknown(reason)) if attempts < MAX_ATTEMPTS => {
                    attempts += 1;
                    warn(format_args!("retrying a write with an unknown outcome: {reason}"));
                }
                done => return done,
            }
        }
    }

    /// Sends a transaction once. Fails with `Error::Conflict` if this run no longer owns the checkpoint.
    async fn try_commit(&mut self, mut operations: Vec<RequestOp>, revision: i64) -> Result<(), Error> {
        let Some((key, checkpoint)) = &mut self.checkpoint else {
            return self.client.txn(TxnRequest { success: operations, ..Default::default() }).await.map(drop);
        };

        // The transaction is: if the checkpoint has its last known value, apply the operations and store `next`.
        let witness = self.witness.clone();
        let next = Checkpoint { revision, writes: checkpoint.writes + 1, witness, ..checkpoint.clone() };
        operations.push(operation((key.clone(), Some(Put { value: next.encode(), lease: 0 }))));
        let compare = vec![checkpoint.is_stored_at(key)];
        if self.client.txn(TxnRequest { compare, success: operations, failure: Vec::new() }).await?.succeeded {
            *checkpoint = next;
            return Ok(());
        }

        // The checkpoint has moved: through a delayed attempt of this run, or through another mirror.
        let stored = self.client.get(key.clone()).await?;
        match stored.and_then(|kv| serde_json::from_slice::<Checkpoint>(&kv.value).ok()) {
            Some(stored) if stored.run == next.run => {
                *checkpoint = stored;
                // The attempt that succeeded may belong to an earlier `commit` that gave up, and so have had other
                // operations. This error therefore makes `commit` send these again, against the stored checkpoint.
                Err(Error::Unknown("an earlier attempt succeeded after all".to_owned()))
            }
            _ => Err(Error::Conflict),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resumed_checkpoint_keeps_its_witness() {
        let golden = concat!(
            r#"{"version":1,"cluster":"c1","prefix":"","dest_prefix":"","revision":7,"run":5,"writes":0,"#,
            r#""witness":{"key":"aw==","revision":3,"checksum":1,"confirmed_at":7}}"#
        );
        let fresh = Checkpoint { run: 5, ..Checkpoint::new(0xc1, b"", b"") };
        assert_eq!(fresh.try_resume_from(golden.as_bytes(), 7).map(|found| found.encode()), Some(golden.into()));
        assert!(fresh.try_resume_from(golden.replace(r#","confirmed_at":7"#, "").as_bytes(), 7).is_some());
    }

    #[test]
    fn a_checkpoint_counts_only_for_its_source() {
        let golden =
            r#"{"version":1,"cluster":"c1","prefix":"a\\xff","dest_prefix":"b","revision":7,"run":5,"writes":0}"#;
        let fresh = Checkpoint { run: 5, ..Checkpoint::new(0xc1, b"a\xff", b"b") };
        assert_eq!(fresh.try_resume_from(golden.as_bytes(), 7).map(|found| found.encode()), Some(golden.into()));
        for (valid, invalid) in [
            (r#""cluster":"c1""#, r#""cluster":"c2""#),
            (r#""version":1"#, r#""version":2"#),
            (r#""revision":7"#, r#""revision":8"#),
            (r#""dest_prefix":"b""#, r#""dest_prefix":"""#),
            ("}", ""),
        ] {
            let stored = golden.replace(valid, invalid);
            assert_eq!(fresh.try_resume_from(stored.as_bytes(), 7), None, "{stored}");
        }
    }
}

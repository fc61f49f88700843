//! Writes to the destination cluster. Each transaction compares and advances the checkpoint, so a delayed one cannot
//! undo a later one, and the older of two mirrors stops.

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_client::{Backoff, Client, Error, Keys};
use conclave_wire::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
    compare::{CompareTarget, TargetUnion},
    request_op::Request,
};
use serde::{Deserialize, Serialize};

/// Maximum bytes per transaction. Members accept at least 1.5 MiB.
const MAX_BYTES: usize = 1 << 20;
/// Maximum attempts of a transaction with an unknown outcome.
const MAX_ATTEMPTS: usize = 10;

/// Value and lease by destination key, or `None` for a deletion.
pub(super) type Changes = BTreeMap<Bytes, Option<(Bytes, i64)>>;

/// The value of the checkpoint, as JSON (`docs/disk-format.md`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Checkpoint {
    version: u32,
    cluster: String,
    prefix: String,
    dest_prefix: String,
    /// All changes of the source up to here are copied; 0 while keys are compared.
    revision: i64,
    /// Random run ID. `writes` counts the run's transactions.
    run: u32,
    writes: u64,
}

impl Checkpoint {
    pub(super) fn new(cluster: u64, prefix: &[u8], renamed: &[u8]) -> Self {
        let [prefix, dest_prefix] = [prefix, renamed].map(|bytes| bytes.escape_ascii().to_string());
        Self {
            version: 1,
            cluster: format!("{cluster:x}"),
            prefix,
            dest_prefix,
            revision: 0,
            run: rand::random(),
            writes: 0,
        }
    }

    /// Resumes a stored checkpoint, if it matches this source and is not past revision `now`.
    pub(super) fn resumed(&self, stored: &[u8], now: i64) -> Option<Self> {
        let found = Self { run: self.run, writes: self.writes, ..serde_json::from_slice(stored).ok()? };
        let acceptable = Self { revision: found.revision.clamp(0, now), ..self.clone() };
        (found == acceptable).then_some(found)
    }

    fn value(&self) -> Bytes {
        serde_json::to_vec(self).expect("strings and numbers serialize to JSON").into()
    }
}

pub(super) struct Destination {
    pub(super) client: Client,
    /// Maximum changes per transaction.
    max_changes: usize,
    /// The checkpoint's key and last known value. `make-mirror` has none.
    checkpoint: Option<(Bytes, Checkpoint)>,
    pub(super) copied: u64,
}

fn change_bytes((key, change): (&Bytes, &Option<(Bytes, i64)>)) -> usize {
    key.len() + change.as_ref().map_or(0, |(value, _)| value.len())
}

fn operation((key, change): (Bytes, Option<(Bytes, i64)>)) -> RequestOp {
    let request = match change {
        Some((value, lease)) => Request::RequestPut(PutRequest { key, value, lease, ..Default::default() }),
        None => Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() }),
    };
    RequestOp { request: Some(request) }
}

impl Destination {
    pub(super) fn new(client: Client, max_changes: usize) -> Self {
        Self { client, max_changes, checkpoint: None, copied: 0 }
    }

    /// Takes ownership of the checkpoint and returns its new value.
    pub(super) async fn claim(&mut self, key: Bytes, checkpoint: Checkpoint) -> Result<Bytes, Error> {
        let value = checkpoint.value();
        self.client.put(key.clone(), value.clone()).await?;
        self.checkpoint = Some((key, checkpoint));
        // From now on, one operation of each transaction writes the checkpoint.
        self.max_changes = self.max_changes.saturating_sub(1);
        Ok(value)
    }

    pub(super) async fn release(&mut self) -> Result<(), Error> {
        let Some((key, _)) = self.checkpoint.take() else { return Ok(()) };
        self.client.delete(&Keys::one(key)).await.map(drop)
    }

    pub(super) fn is_claimed(&self) -> bool {
        self.checkpoint.is_some()
    }

    /// See [`Checkpoint::revision`].
    pub(super) fn revision(&self) -> i64 {
        self.checkpoint.as_ref().map_or(0, |(_, checkpoint)| checkpoint.revision)
    }

    /// Returns whether both sets fit in one transaction.
    pub(super) fn fits(&self, some: &Changes, more: &Changes) -> bool {
        some.len() + more.len() <= self.max_changes
            && some.iter().chain(more).map(change_bytes).sum::<usize>() <= MAX_BYTES
    }

    /// Writes changes in as few transactions as possible. The last sets the checkpoint to `revision`.
    pub(super) async fn write(&mut self, mut changes: Changes, revision: i64) -> Result<(), Error> {
        // A key of the source must not overwrite the checkpoint.
        changes.retain(|key, _| self.checkpoint.as_ref().is_none_or(|(checkpoint_key, _)| key != checkpoint_key));
        while !changes.is_empty() || (self.is_claimed() && self.revision() != revision) {
            let mut success = Vec::new();
            let mut size = 0;
            while let Some(next) = changes.first_key_value().map(change_bytes)
                && (success.is_empty() || (success.len() < self.max_changes && size + next <= MAX_BYTES))
            {
                size += next;
                success.extend(changes.pop_first().map(operation));
            }
            let count = success.len() as u64;
            self.commit(success, if changes.is_empty() { revision } else { self.revision() }).await?;
            self.copied += count;
        }
        Ok(())
    }

    async fn commit(&mut self, success: Vec<RequestOp>, revision: i64) -> Result<(), Error> {
        let mut attempts = 1..MAX_ATTEMPTS;
        let mut backoff = Backoff::default();
        loop {
            match self.attempt(success.clone(), revision).await {
                // `make-mirror` has no checkpoint to resume from, so it must not lose this write.
                Err(error) if error.is_transient() && !self.is_claimed() => super::back_off(&mut backoff, &error).await,
                Err(Error::Unknown(reason)) if attempts.next().is_some() => {
                    eprintln!("Warning: retrying a write with an unknown outcome: {reason}");
                }
                done => return done,
            }
        }
    }

    async fn attempt(&mut self, mut success: Vec<RequestOp>, revision: i64) -> Result<(), Error> {
        let Some((key, checkpoint)) = &mut self.checkpoint else {
            return self.client.txn(TxnRequest { success, ..Default::default() }).await.map(drop);
        };

        let next = Checkpoint { revision, writes: checkpoint.writes + 1, ..checkpoint.clone() };
        success.push(operation((key.clone(), Some((next.value(), 0)))));
        let target = CompareTarget::Value.into();
        let target_union = Some(TargetUnion::Value(checkpoint.value()));
        let compare = vec![Compare { key: key.clone(), target, target_union, ..Default::default() }];
        if self.client.txn(TxnRequest { compare, success, failure: Vec::new() }).await?.succeeded {
            *checkpoint = next;
            return Ok(());
        }

        // The checkpoint has moved: through a delayed attempt of this run, or through another mirror.
        let found =
            self.client.get(key.clone()).await?.and_then(|kv| serde_json::from_slice::<Checkpoint>(&kv.value).ok());
        *checkpoint = found.filter(|found| found.run == next.run).ok_or(Error::Conflict)?;
        Err(Error::Unknown("an earlier attempt succeeded after all".to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_counts_only_for_its_source() {
        let golden =
            r#"{"version":1,"cluster":"c1","prefix":"a\\xff","dest_prefix":"b","revision":7,"run":5,"writes":0}"#;
        let fresh = Checkpoint { run: 5, ..Checkpoint::new(0xc1, b"a\xff", b"b") };
        assert_eq!(fresh.resumed(golden.as_bytes(), 7).map(|found| found.value()), Some(golden.into()));
        for (is, other) in [("c1", "c2"), (":1", ":2"), (":7", ":8"), ("\"b\"", "\"\""), ("}", "")] {
            assert_eq!(fresh.resumed(golden.replace(is, other).as_bytes(), 7), None, "{other}");
        }
    }
}

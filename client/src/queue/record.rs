//! A job's state record, which moves between keys while the body stays in place.

use bytes::Bytes;
use conclave_proto::etcdserverpb::RequestOp;
use serde::{Deserialize, Serialize};

use crate::{
    store::{KeyPrefix, encode},
    txn,
};

const MAX_REASON_CHARS: usize = 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct JobRecord {
    pub(super) id: String,
    pub(super) priority: u8,
    /// Claims so far.
    pub(super) attempts: u32,
    /// Why the last attempt of a dead letter failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) why: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) claim: Option<ClaimTerms>,
}

/// The session and the timeout that limit a claim.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct ClaimTerms {
    pub(super) lease: i64,
    /// The timeout that the claiming worker uses, even if the queue's options have changed.
    pub(super) visibility_ms: u32,
}

impl JobRecord {
    pub(super) fn new(id: String, priority: u8) -> Self {
        Self { id, priority, attempts: 0, why: String::new(), claim: None }
    }

    /// Returns the write that queues the job. Ready jobs sort by descending priority, and delayed ones by due time.
    pub(super) fn enqueue(&self, prefix: &KeyPrefix, delay_ms: u64) -> RequestOp {
        let key = match delay_ms {
            0 => prefix.key(format_args!("ready/{:03}/{}", u8::MAX - self.priority, self.id)),
            _ => prefix.key(format_args!("later/{:016}/{}", prefix.store.wall_ms() + delay_ms, self.id)),
        };
        txn::put(key, encode(self))
    }

    pub(super) fn claimed_key(&self, prefix: &KeyPrefix) -> Bytes {
        prefix.key(format_args!("claimed/{}", self.id))
    }

    /// Returns the write that requeues the job or makes it a dead letter.
    pub(super) fn after_failure(self, prefix: &KeyPrefix, reason: &str, delay_ms: u64, max_attempts: u32) -> RequestOp {
        // A requeued job must not grow, or failures could fill a quota.
        let mut record = Self { why: String::new(), claim: None, ..self };
        if record.attempts < max_attempts {
            return record.enqueue(prefix, delay_ms);
        }
        record.why = reason.chars().take(MAX_REASON_CHARS).collect();
        txn::put(prefix.key(format_args!("dead/{}", record.id)), encode(&record))
    }
}

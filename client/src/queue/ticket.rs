//! A job's state record, which moves between keys while the body stays in place.

use bytes::Bytes;
use conclave_proto::etcdserverpb::RequestOp;
use serde::{Deserialize, Serialize};

use crate::{
    store::{Home, encode},
    txn,
};

const MAX_WHY_CHARS: usize = 256;

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Ticket {
    pub(super) id: String,
    pub(super) priority: u8,
    /// Claims so far.
    pub(super) attempts: u32,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(super) why: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) claim: Option<Terms>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct Terms {
    pub(super) lease: i64,
    /// The timeout that the claiming worker uses, even if the queue's options have changed.
    pub(super) visibility_ms: u32,
}

impl Ticket {
    pub(super) fn new(id: String, priority: u8) -> Self {
        Self { id, priority, attempts: 0, why: String::new(), claim: None }
    }

    pub(super) fn waits(&self, home: &Home, delay_ms: u64) -> RequestOp {
        let key = match delay_ms {
            0 => home.key(format_args!("ready/{:03}/{}", u8::MAX - self.priority, self.id)),
            _ => home.key(format_args!("later/{:016}/{}", home.store.wall_ms() + delay_ms, self.id)),
        };
        txn::put(key, encode(self))
    }

    pub(super) fn claimed_key(&self, home: &Home) -> Bytes {
        home.key(format_args!("claimed/{}", self.id))
    }

    /// Returns the write that requeues the job or makes it a dead letter.
    pub(super) fn failed(self, home: &Home, why: &str, delay_ms: u64, max_attempts: u32) -> RequestOp {
        let ticket = Self { why: why.chars().take(MAX_WHY_CHARS).collect(), claim: None, ..self };
        if ticket.attempts < max_attempts {
            return ticket.waits(home, delay_ms);
        }
        txn::put(home.key(format_args!("dead/{}", ticket.id)), encode(&ticket))
    }
}

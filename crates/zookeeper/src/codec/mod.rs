//! ZooKeeper's wire format. A frame is a length and a record in Jute, the encoding that ZooKeeper's files also use.
//!
//! # Invariants
//!
//! - No input causes a panic, and memory grows only with the bytes received, never with a declared count (`fuzzing`).

mod jute;
mod opcode;
mod reply;
mod request;

pub use jute::{Malformed, Reader, Writer};
pub use opcode::Opcode;
pub(crate) use request::{Connect, Projection, Read, Request, RestoredWatch, Write};

/// The xid of a watch event.
pub const EVENT_XID: i32 = -1;
/// The xid of a ping and its reply.
pub const PING_XID: i32 = -2;

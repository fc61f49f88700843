//! Session timing and lock queues.
//!
//! A session is a lease that a client holds through a stream to any member. Like any lease, it expires by the leader's
//! clock. The member renews it a few times per TTL, responds to the client's heartbeats locally in between, and
//! notifies the leader when the stream breaks.
//!
//! A wait queue (`wait_queue`) consists of the keys under a lock's name, in creation order. That order alone determines the
//! holders.
//!
//! # Invariants
//!
//! - The leader never expires a session before the last guarantee to its holder ends, regardless of the member and
//!   stream that gave it (`hold::tests`, `promises::tests`, simulator X2).
//! - A broken stream shortens its session only if no later stream holds it (`lease::Expiry::shorten`).
//! - Locks are granted in queue order. A shared waiter waits only for older exclusive keys (`wait_queue::tests`).
//! - A release takes effect as soon as the holder reports it, if all the holder's writes were acknowledged: the next
//!   holder's writes follow them in the log (`waiters::tests`, simulator X3).
//! - A handover asks only the holder that it names, and only while its successor is next (`handover::tests`, simulator X10).
//! - Leaving a queue costs only a lookup of the waiter's key, regardless of the queue's length.
//!
//! Streams and calls are in `api`, expiry in `lease`, and keys in `mvcc`.
//!
//! References: Burrows, "The Chubby lock service" (2006), section 2.8 for jeopardy and 2.4 for sequencers and
//! lock-delay.

mod handover;
mod hold;
mod load;
mod lock_key;
mod promises;
pub mod requests;
mod wait_queue;
mod waiters;
mod written;

pub use handover::{Contender, HandoverStep};
pub use hold::{Hold, Terms, TermsError};
pub use load::{MIN_SESSIONS, SessionLoad};
pub use lock_key::{is_lock_key, lock_prefix};
pub use promises::Promises;
pub use wait_queue::{Rule, is_shared, queue_prefix, suffix};
pub use waiters::{WaitMode, WaitOutcome, WaiterId, Waiters};
pub use written::leases_written;

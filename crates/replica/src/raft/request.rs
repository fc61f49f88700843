//! Identifies a waiting client request, and limits the requests in flight.
//!
//! A member serves clients on several async *runtimes*. Each runtime has a table in which a request occupies one *slot*
//! while it waits for Raft. The request's token travels with its proposal or read, and leads the result back to that
//! slot.
//!
//! Slots are reused, and each use has a new *generation*. A result that arrives after its request has timed out thus
//! cannot be mistaken for the result of the slot's next request.

/// A token that identifies a waiting request: `generation << 24 | slot << 8 | runtime`, or 0 for none.
///
/// There is one runtime per core. The last runtime number, which has no slots, is reserved for the leader's lease
/// queries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestToken(pub u64);

/// The runtime number reserved for the leader's lease queries.
pub const LEASE_QUERY_RUNTIME: usize = 0xff;

/// Default limit on in-flight proposals: etcd's `maxGapBetweenApplyAndCommitIndex`.
pub const MAX_IN_FLIGHT: usize = 5_000;

/// Maximum bytes of in-flight proposals. Each is held about three times (entry, log buffer, batch).
pub const MAX_IN_FLIGHT_BYTES: usize = 64 << 20;

impl RequestToken {
    /// The token of a proposal that no request waits for.
    pub const NONE: Self = Self(0);

    #[inline]
    pub fn new(generation: u64, slot: u16, runtime: u8) -> Self {
        Self(generation << 24 | u64::from(slot) << 8 | u64::from(runtime))
    }

    /// Returns the token with which a lease query waits for a ReadIndex round on the leader. It names no slot.
    #[inline]
    pub fn for_lease_query(number: u64) -> Self {
        Self(number << 8 | LEASE_QUERY_RUNTIME as u64)
    }

    #[inline]
    pub fn is_lease_query(self) -> bool {
        self.runtime() == LEASE_QUERY_RUNTIME
    }

    #[inline]
    pub fn runtime(self) -> usize {
        (self.0 & 0xff) as usize
    }

    #[inline]
    pub fn slot(self) -> usize {
        (self.0 >> 8 & 0xffff) as usize
    }

    #[inline]
    pub fn generation(self) -> u64 {
        self.0 >> 24
    }
}

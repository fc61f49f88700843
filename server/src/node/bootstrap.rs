//! Keeps a member that lost its data directory from creating its cluster a second time.
//!
//! The flags of a cluster that began with one member name no peer to ask. If that cluster has grown, its other members
//! keep dialling this one, so a directory that never ran listens for them before it starts Raft.

use std::time::Duration;

use super::{Prepared, volume::Volume};
use crate::{
    mutants::{self, Mutant},
    types::MemberId,
};

/// Members redial a lost peer at least once a second. The rest is for the handshake.
const BOOTSTRAP_DELAY: Duration = Duration::from_millis(1_500);

impl<V: Volume> Prepared<V> {
    /// How long to listen for former peers, if this start would create a cluster of one.
    #[must_use]
    pub fn bootstrap_delay(&self) -> Option<Duration> {
        let creates = !self.identity().initialised && self.config.let_in.is_none() && !self.must_greet();
        (creates && !mutants::is(Mutant::BootstrapsAgain)).then_some(BOOTSTRAP_DELAY)
    }

    /// A member that connected during the delay. A cluster of one that never ran cannot have any.
    #[must_use]
    pub fn former_peer(&self) -> Option<MemberId> {
        self.transport.stats().traffic().into_iter().map(|(member, _)| member).next()
    }
}

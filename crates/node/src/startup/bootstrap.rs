//! Keeps a member that lost its data directory from creating its cluster a second time.
//!
//! The flags of a cluster that began with one member name no peer to ask. If that cluster has grown, its other members
//! keep dialling this one, so a directory that never ran listens for them before it starts Raft.

use std::time::Duration;

use conclave_storage::{
    mutants::{self, Mutant},
    types::MemberId,
};

use super::{Mode, Prepared, volume::Volume};

/// Members redial a lost peer at least once a second. The rest is for the handshake.
pub(crate) const BOOTSTRAP_DELAY: Duration = Duration::from_millis(1_500);

/// A starting member's part in the creation of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartRole {
    /// Has never run, and may create the cluster with a majority of the initial members.
    Initial,
    /// Like `Initial`, with restored data. Members of the cluster that it replaces cannot stop it.
    Restored,
    /// Has never run, and waits for all initial members.
    StrictInitial,
    /// Has no data from its cluster yet, and does not create one.
    Joining,
    /// Has run, and has data.
    Established,
}

impl<V: Volume> Prepared<V> {
    #[must_use]
    pub fn role(&self) -> StartRole {
        let has_data = self.identity().initialised && self.opened_log().is_none_or(|log| log.last.0 > 0);
        match self.config.mode {
            _ if has_data => StartRole::Established,
            _ if !self.needs_handshake() || self.config.join_grant.is_some() => StartRole::Joining,
            // A restored member is an initial member with either `--initial-cluster-state`.
            Mode::New | Mode::Join if self.identity().origin.is_some() => StartRole::Restored,
            Mode::New | Mode::Join => StartRole::Initial,
            Mode::Bootstrap | Mode::Resume { .. } => StartRole::StrictInitial,
        }
    }

    /// How long to listen for former peers, if this start would create a cluster of one.
    #[must_use]
    pub fn bootstrap_delay(&self) -> Option<Duration> {
        let creates = !self.identity().initialised && self.config.join_grant.is_none() && !self.needs_handshake();
        (creates && !mutants::is(Mutant::BootstrapsAgain)).then_some(self.config.bootstrap_delay)
    }

    /// A member that connected during the delay. A cluster of one that never ran cannot have any.
    #[must_use]
    pub fn former_peer(&self) -> Option<MemberId> {
        self.transport.stats().traffic().into_iter().map(|(member, _)| member).next()
    }
}

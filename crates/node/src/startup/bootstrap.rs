//! Keeps a member that lost its data directory from creating its cluster a second time.
//!
//! A wiped directory looks like a new one, so a directory that has never run looks for its cluster before it starts
//! Raft:
//!
//! - One of several initial members dials the others, and waits until enough of them accept it (`peers::bootstrap`).
//!   Its [`StartRole`] decides how many are enough.
//! - The only initial member has no peer to dial. But if its cluster has grown since, the added members keep dialling
//!   it. So the server waits for [`Prepared::bootstrap_delay`], and refuses to start if one of them has called by
//!   then (`Gate::former_peer`).
//! - A member that was added later creates no cluster. It has asked to join, and holds the response, its *join grant*.

use std::time::Duration;

use super::{Mode, Prepared, volume::Volume};

/// The default time to listen for former peers. They redial at least once a second, and the rest is for the handshake.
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
    /// Has no data from its cluster yet, and does not create one with other members.
    Joining,
    /// Has run, and has data.
    Established,
}

impl<V: Volume> Prepared<V> {
    /// Derives the role from the data directory and the flags.
    #[must_use]
    pub fn role(&self) -> StartRole {
        // `initialised` is set when the first start completes. There is no opened log if the member's data is damaged,
        // and that still counts as having data.
        let has_run = self.identity().initialised;
        let has_data = has_run && self.opened_log().is_none_or(|log| log.last.0 > 0);
        if has_data {
            return StartRole::Established;
        }

        // Only the first start of one of several initial members needs a handshake. So this case covers a member that
        // has run but has no entry yet, the only initial member, and any member that has asked to join.
        if !self.needs_handshake() || self.config.join_grant.is_some() {
            return StartRole::Joining;
        }

        // `origin` describes the data with which the cluster began, and is `None` if it began empty.
        let is_restored = self.identity().origin.is_some();
        match self.config.mode {
            // `--initial-cluster-state` is `new` or `existing`. A restored member is an initial member with either.
            Mode::New | Mode::Join if is_restored => StartRole::Restored,
            Mode::New | Mode::Join => StartRole::Initial,
            // `--bootstrap` or `--resume`.
            Mode::Bootstrap | Mode::Resume { .. } => StartRole::StrictInitial,
        }
    }

    /// How long to listen for former peers, if this start would create a cluster of one.
    #[must_use]
    pub fn bootstrap_delay(&self) -> Option<Duration> {
        let is_first_start = !self.identity().initialised;
        let is_only_initial_member = is_first_start && self.config.join_grant.is_none() && !self.needs_handshake();
        is_only_initial_member.then_some(self.config.bootstrap_delay)
    }
}

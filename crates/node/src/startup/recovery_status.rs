//! The progress of a member that is recovering lost data from its peers.
//!
//! `recovery` updates it. The log and the server, which answers requests meanwhile, show it as text.

use std::sync::Mutex;

use conclave_replica::startup::recovery::Progress;
use conclave_storage::{
    sync::lock,
    types::{LogIndex, MemberId},
};

/// The externally visible status of a recovery.
#[derive(Debug)]
pub struct Recovery {
    reason: String,
    phase: Mutex<Phase>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The member is asking its peers for the lost data.
    Asking(Progress),
    /// The log, and the state if necessary, are being replaced.
    Installing(LogIndex),
}

impl Recovery {
    pub(super) fn new(reason: String) -> Self {
        Self { reason, phase: Mutex::new(Phase::Asking(Progress::NoPeers)) }
    }

    /// Returns the damage found at start-up.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Describes the progress and any action that would help.
    #[must_use]
    pub fn text(&self) -> String {
        let names = |members: &[MemberId]| {
            members.iter().map(|member| format!("{:x}", member.0)).collect::<Vec<_>>().join(", ")
        };
        let phase = lock(&self.phase).clone();
        let progress = match phase {
            Phase::Asking(Progress::NoPeers) => "no other member responds".to_owned(),
            Phase::Asking(Progress::NoLeader { recovering, responded, of }) if recovering.is_empty() => {
                format!("{responded} of {of} other members respond, but none is the leader")
            }
            Phase::Asking(Progress::NoLeader { recovering, responded, of }) => format!(
                "{responded} of {of} other members respond, none is the leader, and these are also recovering: {}. \
                 Recovery needs a majority of members with intact logs. Start the members that are down; if too many \
                 have lost their logs, restore their log directories, or restore a backup",
                names(&recovering)
            ),
            Phase::Asking(Progress::Confirming(leader)) => {
                format!("waiting for member {:x} to confirm its leadership with a majority", leader.0)
            }
            Phase::Asking(Progress::Awaiting { leader, index }) => {
                format!("waiting for a snapshot from member {:x} at index {index} or later", leader.0)
            }
            Phase::Installing(index) => format!("installing the snapshot at index {index}"),
        };
        format!("the member is recovering: {progress}")
    }

    /// Sets the phase and returns whether it changed.
    pub(super) fn set_phase(&self, phase: Phase) -> bool {
        let mut current = lock(&self.phase);
        let changed = *current != phase;
        *current = phase;
        changed
    }
}

//! How long each kind of step may stop a client's writes.

use std::time::Duration;

use anyhow::{Result, ensure};

/// A lock's default TTL. Planned work must cost no lock, so it may not stop the cluster for this long.
const PLANNED: Duration = Duration::from_secs(10);
/// The Service sends some connections to a silent node until Kubernetes gives it up, which takes 12 s in the lab. The
/// rest is for the client's timeouts.
const NODE_CUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Step {
    /// Work that keeps a quorum and stops members gracefully.
    Planned,
    /// One of three nodes goes silent.
    NodeCut,
    /// A crash, a loss of data or of the quorum. Its pause has no bound.
    Failure,
}

impl Step {
    /// Prints the longest pause of a step, and fails if it reaches the bound.
    pub(crate) fn check(self, description: &str, pause: Duration) -> Result<()> {
        let bound = match self {
            Self::Planned => Some(PLANNED),
            Self::NodeCut => Some(NODE_CUT),
            Self::Failure => None,
        };
        let limit = bound.map_or_else(|| "no bound".to_owned(), |bound| format!("bound {bound:?}"));
        let report = format!("writes paused for {:.1} s ({limit}): {description}", pause.as_secs_f32());

        println!("        {report}");
        ensure!(bound.is_none_or(|bound| pause < bound), report);
        Ok(())
    }
}

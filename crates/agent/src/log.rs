//! The agent's log. Each event is one complete line for the user, which the caller's `tracing` subscriber prints.

use std::fmt::Display;

/// The target of all events. Those at the level `INFO` are the agent's regular output.
pub const LOG_TARGET: &str = "conclave_agent";

pub(crate) fn warn(text: impl Display) {
    tracing::warn!(target: LOG_TARGET, "{text}");
}

pub(crate) fn announce(text: impl Display) {
    tracing::info!(target: LOG_TARGET, "{text}");
}

//! Says why a managed instance leaves its service, for the timeline.
//!
//! The output of a heartbeat may be that of a command, so it is never given. The leader's own probes describe a failure
//! without any text that the target sent.

use conclave_node::handle::notes::ending;
use conclave_wire::conclave::admin::v1::{Ending, ending::Cause};

use crate::{Change, Health, Instance};

/// Returns why an instance has no endpoint record after `change`, or `None` if it has one. `next` is the change's result.
pub(crate) fn reason(change: &Change, next: Option<&Instance>, is_from_client: bool) -> Option<Ending> {
    let Some(next) = next else {
        return Some(match change {
            Change::Reap { check, .. } => critical(check),
            _ if is_from_client => ending(Cause::Released, "deregistered"),
            _ => ending(Cause::FailedCheck, NODE_FAILED),
        });
    };

    match next.health() {
        Health::Passing | Health::Warning => None,
        Health::Maintenance => Some(ending(Cause::Released, "for maintenance")),
        Health::Critical => Some(match (change, next.checks.iter().find(|check| !check.status.is_healthy())) {
            (Change::Probed { status: Health::Critical, output, .. }, _) => ending(Cause::FailedCheck, output),
            (Change::Expire { .. }, _) => ending(Cause::FailedCheck, "no heartbeat within its TTL"),
            (_, Some(check)) => critical(&check.id),
            (_, None) => ending(Cause::FailedCheck, NODE_FAILED),
        }),
    }
}

const NODE_FAILED: &str = "its node has failed";

fn critical(check: &str) -> Ending {
    ending(Cause::FailedCheck, &format!("the check {check:?} is critical"))
}

//! `upgrade`: completes a rolling upgrade.

use conclave_wire::conclave::admin::v1::{self as admin, admin_client::AdminClient};

use super::cluster;
use crate::{
    cli::{Globals, Upgrade},
    client::{Client, Repeat, rpc},
    failure::Failure,
    print::emit,
};

pub(super) async fn run(globals: &Globals, command: Upgrade) -> Result<(), Failure> {
    let Upgrade::Finalize { voters_only } = command;
    let invocation = cluster::invocation(globals)?;

    let request = admin::FinalizeUpgradeRequest { voters_only };
    let response = rpc!(invocation.client(), Repeat::Yes, AdminClient.finalize_upgrade, request)?;

    let admin::FinalizeUpgradeResponse { previous_level, level, .. } = response;
    let text = if previous_level == level {
        format!("Nothing to finalize: the cluster is at feature level {level}.\n")
    } else {
        format!("Upgrade finalized: the feature level rose from {previous_level} to {level}.\n")
    };
    emit(text.as_bytes())
}

/// Returns the cluster's level, and the one that awaits finalization. Each is `None` if the server names none.
pub(super) async fn levels(client: &mut Client) -> [Option<u32>; 2] {
    let info = rpc!(*client, Repeat::Yes, AdminClient.info, admin::InfoRequest {}).unwrap_or_default();
    [info.cluster_level, info.finalizable_level].map(|level| (level > 0).then_some(level))
}

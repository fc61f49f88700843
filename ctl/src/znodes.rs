//! Tells users that a command covers only keys, so that its answer is not taken for one about ZooKeeper's znodes.

use std::time::Duration;

use conclave_wire::conclave::admin::v1::{InfoRequest, admin_client::AdminClient};
use tonic::Code;

use crate::{
    client::{Client, Deadline, Repeat, rpc},
    print::notice,
    server_error::ServerError,
};

/// The command has its answer already, and its own time limit may be hours.
const QUESTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `false` only if the server is known to have no znodes. Every user may ask, and it takes no quorum.
pub(crate) async fn may_exist(client: &Client) -> bool {
    let mut client = client.clone();
    match rpc!(client, by Deadline::after(QUESTION_TIMEOUT), Repeat::Yes, AdminClient.info, InfoRequest {}) {
        Ok(info) => info.has_znodes.unwrap_or(true),
        // The server is etcd, or a proxy whose namespace has only keys.
        Err(fault) => !fault.has_code(Code::Unimplemented),
    }
}

/// Whether a user could mean znodes by this key or prefix.
pub(crate) fn could_be_meant_by(name: &[u8]) -> bool {
    name.is_empty() || name.starts_with(b"/")
}

/// Prints `limit`, a sentence that says that the command ignores znodes, if the cluster may have znodes.
pub(crate) async fn note_if_present(client: &Client, limit: &str) {
    if may_exist(client).await {
        note(limit);
    }
}

/// Prints `limit` on the standard error, and where to find the znodes.
pub(crate) fn note(limit: &str) {
    notice(format_args!("Note: {limit} The role root can browse znodes with `conclavectl zookeeper ls /`."));
}

//! Implements `--initial-root-password`: enables authentication before the member serves its first client.
//!
//! Several members may do this at once, or from a stale view. That is harmless, because their commands name no caller,
//! and apply rejects such commands once authentication is on.

use std::time::Duration;

use bytes::Bytes;
use conclave_api::Passwords;
use conclave_node::handle::Handle;
use conclave_state::{
    auth::{self, ROOT},
    error::Error,
};
use conclave_storage::failure::Failure;
use conclave_wire::{
    conclave::raft::v1::{UserAdd, UserPassword, command::Kind},
    etcdserverpb as pb,
};

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Returns when authentication is on, or at once if `password` is empty. Waits for a quorum if there is none.
pub(crate) async fn enable_auth(handle: &Handle, passwords: &Passwords, password: &str) -> Result<(), Failure> {
    let is_enabled = || auth::status(&handle.read_view().view).enabled;
    if password.is_empty() || is_enabled() {
        return Ok(());
    }

    let failure = |reason: &str| Failure::from(format!("--initial-root-password: {reason}"));
    let hash = passwords.hash(password.to_owned()).await.map_err(|status| failure(&status.text))?;
    tracing::info!("enabling authentication before serving clients");
    while !is_enabled() {
        match try_enable(handle, &hash).await {
            Ok(Outcome::Enabled) => break,
            Ok(Outcome::RootHasNoPassword) => {
                return Err(failure("root was added with --no-password. Start without this flag and delete that user"));
            }
            Err(error) => tracing::info!(%error, "waiting for authentication to be enabled"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

enum Outcome {
    Enabled,
    /// Enabling authentication would lock the administrator out.
    RootHasNoPassword,
}

async fn try_enable(handle: &Handle, hash: &Bytes) -> Result<Outcome, Error> {
    let current = handle.linearizable().await?;
    if auth::status(&current.view).enabled {
        return Ok(Outcome::Enabled);
    }

    let name = ROOT.to_owned();
    let password_hash = hash.clone();
    let set_password = match auth::user(&current.view, ROOT) {
        None => Kind::UserAdd(UserAdd { name, no_password: false, password_hash }),
        Some(root) if root.no_password => return Ok(Outcome::RootHasNoPassword),
        Some(_) => Kind::UserPassword(UserPassword { name, password_hash }),
    };
    let grant = Kind::UserGrantRole(pb::AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() });
    for command in [set_password, grant, Kind::AuthEnable(pb::AuthEnableRequest {})] {
        handle.propose(command, Bytes::new()).await?;
    }
    Ok(Outcome::Enabled)
}

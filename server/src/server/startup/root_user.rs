//! Enables authentication for `--initial-root-password`, or checks that it is on if other settings rely on it. Both happen
//! before the member serves its first client.
//!
//! Several members may enable it at once, or from a stale view. That is harmless, because their commands name no caller,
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

use crate::config::Config;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Waits for a quorum only if this member's own data has authentication off, and its configuration needs it on.
pub(crate) async fn ensure_auth(handle: &Handle, passwords: &Passwords, config: &Config) -> Result<(), Failure> {
    enable_auth(handle, passwords, &config.initial_root_password).await?;
    let Some(reason) = config.reason_to_require_auth() else { return Ok(()) };

    // A member that joins, or was down, has not applied everything yet. Only a current view can tell that it is off.
    while !auth::status(&handle.read_view().view).enabled {
        match handle.linearizable().await {
            Ok(current) if auth::status(&current.view).enabled => break,
            Ok(_) => return Err(reason.into()),
            Err(error) => {
                tracing::info!(%error, reason, "waiting for the cluster to confirm that authentication is on")
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    Ok(())
}

/// Returns when authentication is on, or at once if `password` is empty. Waits for a quorum if there is none.
async fn enable_auth(handle: &Handle, passwords: &Passwords, password: &str) -> Result<(), Failure> {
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

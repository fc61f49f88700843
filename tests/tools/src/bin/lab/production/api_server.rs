//! Disrupts the API server, which `tests/lab/inside.sh` runs in a loop.

use std::{fs, path::Path, time::Duration};

use anyhow::Result;

use super::{Release, run};
use crate::scenarios::kill_api_server;

pub(super) const OUTAGE: Duration = Duration::from_secs(60);

/// Keeps the API server down while `meanwhile` runs.
pub(super) async fn without<T>(
    release: &Release,
    state: &Path,
    meanwhile: impl Future<Output = Result<T>>,
) -> Result<T> {
    let restart_loop = fs::read_to_string(state.join("pids/apiserver"))?;
    run(&format!("kill -STOP {restart_loop}"))?;
    kill_api_server()?;
    let outcome = meanwhile.await;

    run(&format!("kill -CONT {restart_loop}"))?;
    release.await_output("get --raw=/readyz", |answer| answer == "ok").await?;
    outcome
}

/// Signs ServiceAccount tokens with a new key. The old key stays published.
pub(super) async fn change_signing_key(release: &Release, state: &Path) -> Result<()> {
    let private_key = state.join("pki/accounts.key");
    let public_keys = state.join("pki/accounts.pub");
    let replace_key = async {
        run(&format!("openssl genrsa -out {} 2048", private_key.display()))?;
        let added = run(&format!("openssl rsa -pubout -in {}", private_key.display()))?;
        Ok(fs::write(&public_keys, format!("{}{added}\n", fs::read_to_string(&public_keys)?))?)
    };
    without(release, state, replace_key).await
}

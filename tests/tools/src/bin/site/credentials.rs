//! Creates and rotates the secrets that applications read from files: their passwords and the agents' token.

use std::{fs, path::Path, time::Duration};

use anyhow::{Context, Result};
use conclave_tests::{
    cluster::{APP, Cluster},
    delay::delay,
    process::succeed,
};

pub(crate) const AGENT_TOKEN_FILE: &str = "agent.token";
/// The users with a password file. The tenth user is [`APP`], for the third-party clients, which read none.
const USERS: usize = 9;
/// The time between a change of the files and the command that follows it.
const ROTATION_GAP: Duration = Duration::from_secs(3);

/// Returns the user of the application with this number.
pub(crate) fn user(number: usize) -> String {
    format!("team-{}", number % USERS)
}

pub(crate) fn password_file(user: &str) -> String {
    format!("{user}.password")
}

pub(crate) async fn create_users(cluster: &Cluster) -> Result<()> {
    let admin = cluster.root(0).await?.admin();
    for (user, password) in write_new_passwords(cluster.dir())? {
        admin.add_user(&user, Some(&password)).await?;
        admin.grant_role(&user, APP).await?;
    }
    Ok(())
}

pub(crate) async fn create_agent_token(cluster: &Cluster) -> Result<()> {
    let token = succeed(cluster.conclavectl(0, &format!("consul token create {APP}"))?).await?;
    replace_file(&cluster.dir().join(AGENT_TOKEN_FILE), &token)
}

/// Puts new secrets in the files, and then ends the old ones.
pub(crate) async fn rotate(cluster: &Cluster) -> Result<()> {
    let listed = succeed(cluster.conclavectl(0, "consul token list -w json")?).await?;
    let tokens: serde_json::Value = serde_json::from_str(&listed)?;
    let old_token = tokens[0]["id"].as_str().context("the agents have no token")?;

    create_agent_token(cluster).await?;
    let passwords = write_new_passwords(cluster.dir())?;
    delay(ROTATION_GAP, "files do not reach all machines at once").await;

    let admin = cluster.root(0).await?.admin();
    for (user, password) in passwords {
        admin.change_password(&user, &password).await?;
    }
    succeed(cluster.conclavectl(0, &format!("consul token delete {old_token}"))?).await.map(drop)
}

/// Returns each user with the password that is now in its file.
fn write_new_passwords(dir: &Path) -> Result<Vec<(String, String)>> {
    let mut passwords = Vec::new();
    for user in (0..USERS).map(user) {
        let password = format!("{:032x}", rand::random::<u128>());
        replace_file(&dir.join(password_file(&user)), &password)?;
        passwords.push((user, password));
    }
    Ok(passwords)
}

fn replace_file(path: &Path, content: &str) -> Result<()> {
    let staged = path.with_extension("new");
    fs::write(&staged, content)?;
    Ok(fs::rename(staged, path)?)
}

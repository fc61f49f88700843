//! Clients that log in with a file, in which an issuer renews their token.

use std::{fs, os::unix::fs::symlink, path::Path, sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Error, Keys, Options};
use conclave_tests::{cluster::eventually, delay::delay};

use super::{
    World,
    leaders::{LONGER_THAN_THE_TTL, in_each_language},
};

const SHORT_LIFE: Duration = Duration::from_secs(15);
const LONG_LIFE: Duration = Duration::from_secs(600);

/// Replaces a token as a kubelet does, by swapping a symbolic link.
fn renew(file: &Path, token: &str) -> Result<()> {
    let target = file.with_extension(rand::random::<u64>().to_string());
    fs::write(&target, format!("\u{feff}{token}\r\n"))?;
    let link = file.with_extension("next");
    symlink(target, &link)?;
    Ok(fs::rename(link, file)?)
}

/// Binds the subject `user` to the user of that name.
fn bind(world: &World, user: &str) -> Result<()> {
    world.as_root(&format!("user bind {user} --issuer={} --subject={user}", world.issuer.url()))
}

fn unbind(world: &World, user: &str) -> Result<()> {
    world.as_root(&format!("role delete {}", world.issuer.role(user, user)))
}

async fn until_refused(world: &World, token: &str) -> Result<()> {
    let client = Options::new(world.cluster.urls()).token(token).connect().await?;
    let refusal = eventually("refusal", async || client.get("locks/key").await.err().context("it is accepted")).await?;
    ensure!(refusal.to_string().contains("invalid auth token"), "{refusal}");
    Ok(())
}

pub(super) async fn renewal_and_unbinding(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    let world = &*world;
    let runs = in_each_language(world, async |election| {
        let user = format!("{:?}", election.language);
        world.add_user(&user)?;
        bind(world, &user)?;
        let (front, settings) = world.relay(LONG_LIFE)?;
        let (back, _) = world.relay(LONG_LIFE)?;
        front.set_target(back.address);
        let election = election.through(&settings.endpoints);

        let first_token = world.issuer.token(&user, SHORT_LIFE);
        let leader = election.leader("", &[("token", &first_token)]).await?;
        until_refused(world, &first_token).await?;

        // The session can resume on a new connection only with the renewed token.
        renew(&leader.file("token"), &world.issuer.token(&user, LONG_LIFE))?;
        front.set_target(world.cluster.members[0].client);
        back.faults.cut_one_in.store(1, SeqCst);
        delay(LONGER_THAN_THE_TTL, "a session that is not resumed would expire").await;
        election.expect_first_term(&leader).await?;

        unbind(world, &user)?;
        world.until_free(&election.name).await?;
        leader.until("login failed", 1).await?;
        bind(world, &user)?;
        election.resumes_or_reports(&leader).await
    });
    runs.await.map(drop)
}

/// The file's token does not work yet, and then the one before it no longer does.
pub(super) async fn rust_with_a_late_key(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    for user in ["first", "second"] {
        world.add_user(user)?;
        bind(world, user)?;
    }
    let file = world.cluster.dir().join("token");
    renew(&file, &world.issuer.token("first", LONG_LIFE))?;
    let client =
        Options::new(world.cluster.urls()).token_file(&file).deadline(Duration::from_secs(3)).connect().await?;
    let revision = client.put("locks/key", "").await?;

    world.issuer.rotate();
    renew(&file, &world.issuer.token("second", LONG_LIFE))?;
    unbind(world, "first")?;
    let refusal = client.get("locks/key").await.err().context("neither token is valid")?;
    ensure!(matches!(refusal, Error::Login(_)) && client.can_rejoin(&refusal), "{refusal:?}");

    bind(world, "first")?;
    client.get("locks/key").await.context("with the earlier token")?;

    world.issuer.publish();
    unbind(world, "first")?;
    let watch = async || Ok(client.watch(Keys::one("locks/key"), revision).next().await?);
    eventually("watch with the new key", watch).await.map(drop)
}

pub(super) async fn rust_with_an_unusable_file(world: &World) -> Result<()> {
    let file = world.cluster.dir().join("token");
    let too_large = "x".repeat(1 << 20);
    let cases =
        [(None, "No such file"), (Some("\r\n"), "empty"), (Some("a\nb"), "one token"), (Some(&too_large), "larger")];
    for (content, cause) in cases {
        content.map(|content| fs::write(&file, content)).transpose()?;
        let connected = Options::new(world.cluster.urls()).token_file(&file).connect().await;
        ensure!(matches!(&connected, Err(Error::Login(text)) if text.contains(cause)), "{connected:?}");
    }
    Ok(())
}

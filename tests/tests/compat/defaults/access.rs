//! Streams and connections whose access was not withdrawn.

use std::{fs, time::Duration};

use anyhow::{Result, ensure};
use conclave_client::{Keys, Options, Session, SessionOptions};
use conclave_tests::{client::in_time, cluster::Cluster, delay::delay, etcdctl::Bare, process::Kind};

use super::Origin;

/// Its locks are protected for longer than a busy machine needs for a few logins.
const SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(10), grace: Duration::from_secs(10), delay: Duration::ZERO };

async fn start(origin: Origin) -> Result<Cluster> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    cluster.flags.push("--bcrypt-cost=4".to_owned());
    origin.create(&mut cluster).await?;
    for line in [
        "user add root:pw",
        "user grant-role root root",
        "user add app:pw",
        "user grant-role app root",
        "user add other:pw",
    ] {
        cluster.run_conclavectl(0, &Vec::from_iter(line.split(' ')))?;
    }
    origin.upgrade(&mut cluster).await?;
    Ok(cluster)
}

#[tokio::test]
async fn clients_with_valid_credentials_resume_their_watches_without_a_gap() -> Result<()> {
    for origin in Origin::ALL {
        let cluster = start(origin).await?;
        let root = Options::new(cluster.urls()).user("root", "pw").connect().await?;
        let app = Options::new(cluster.urls()).user("app", "pw").connect().await?;
        let mut ours = app.watch(Keys::one("key"), 1).start().await?;
        let address = cluster.members[0].client;
        let programs = [Bare::new(address), Bare::conclavectl(address)?];
        let watch = ["--user=app:pw", "watch", "key", "--rev=1"];
        let commands = [programs[0].follow(&watch)?, programs[1].follow(&watch)?];

        let admin = root.admin();
        for step in ["at first", "auth enable", "password", "other user"] {
            match step {
                "auth enable" => admin.enable_auth().await?,
                // This ends the user's logins, although the password stays the same.
                "password" => admin.change_password("app", "pw").await?,
                "other user" => admin.delete_user("other").await?,
                _ => {}
            }
            root.put("key", step).await?;

            let events = in_time(step, ours.next()).await??.events;
            ensure!(events.len() == 1 && events[0].kv.as_ref().is_some_and(|kv| kv.value == step), "{events:?}");
            for command in &commands {
                assert_eq!(command.until(step)?, ["PUT", "key", step], "{origin:?}");
            }
        }
    }
    Ok(())
}

/// The lock is taken before authentication is enabled. Then the file changes before the password, and after it.
async fn keep_a_lock(origin: Origin) -> Result<()> {
    let cluster = start(origin).await?;
    let root = Options::new(cluster.urls()).user("root", "pw").connect().await?;
    let file = cluster.dir().join("password");
    fs::write(&file, "pw")?;
    let source = file.clone();
    let read = move || fs::read_to_string(&source).unwrap_or_default();
    let app = Options::new(cluster.urls()).user_with("app", read).connect().await?;
    let session = Session::begin(&app, SESSION).await?;
    let guard = session.mutex("job").lock().await?;
    // A new lock shows that the session has a working stream.
    let expect_resumed = async || {
        in_time("another lock", session.mutex("probe").lock()).await??.release().await?;
        ensure!(guard.is_protected(), "{origin:?}");
        Ok(())
    };

    root.admin().enable_auth().await?;
    expect_resumed().await?;

    fs::write(&file, "second")?;
    root.admin().change_password("app", "second").await?;
    expect_resumed().await?;

    root.admin().change_password("app", "third").await?;
    delay(Duration::from_secs(2), "the client's logins are refused meanwhile").await;
    fs::write(&file, "third")?;
    expect_resumed().await?;
    Ok(guard.release().await?)
}

#[tokio::test]
async fn a_client_with_a_password_file_keeps_its_lock() -> Result<()> {
    for origin in Origin::ALL {
        keep_a_lock(origin).await?;
    }
    Ok(())
}

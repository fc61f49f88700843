//! A handover refuses a holder or a member of the previous release, and stops nothing.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Server, conclavectl, run_async, wait_for_text},
    release::Release,
};

use super::versions::{NEW, OLD, Versions};

#[tokio::test]
async fn an_old_holder_cannot_be_asked_and_keeps_working() -> Result<()> {
    let versions = Versions::start()?;
    let dir = versions.dir.path();
    // The loop also ends if a failed test deletes the directory.
    let work = "echo started >log; while [ -e log ]; do sleep 0.05; done";
    let holder_line = format!("lock l --ttl=60 -- sh -c '{work}'");
    let standby = async {
        wait_for_text(&dir.join("log"), "started", 1).await?;
        versions.ctl(NEW, "lock l --ttl=60 -- true").await
    };
    let administrator = async {
        versions.wait_for_keys("l/", 2).await?;
        eventually("the standby's client", async || {
            ensure!(!versions.ctl(NEW, "locks l -w json").await?.contains(r#""client":null"#));
            Ok(())
        })
        .await?;

        let outcome = versions.ctl(NEW, "handover l").await;
        ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains("cannot be asked")), "{outcome:?}");
        Ok(fs::remove_file(dir.join("log"))?)
    };

    // The holder succeeds only if its program has ended by itself.
    futures::try_join!(versions.ctl(OLD, &holder_line), standby, administrator).map(drop)
}

#[tokio::test]
async fn an_old_member_is_named_as_the_obstacle() -> Result<()> {
    let program = Some(Release::LATEST.programs()?.join("conclave"));
    let server = Server::start(Kind::Conclave, &Options { program, ..Options::default() })?;
    let mut handover = Command::new(conclavectl()?);
    handover.args(["--endpoints", &server.url(), "--command-timeout=30s", "handover", "l"]);

    let ended = run_async(handover).await?;
    ensure!(ended.status.code() == Some(1) && ended.stderr.contains("does not support handovers"), "{ended:?}");
    Ok(())
}

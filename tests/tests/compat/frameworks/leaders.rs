//! Two copies of a Spring application elect a leader through ZooKeeper's port.

use std::{collections::BTreeSet, fs, process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    cluster::{APP, PASSWORD},
    drop_in::{retry_until_ok, retry_within},
    process::Process,
};

use super::{START_TIMEOUT, Site};
use crate::applications::install;

/// Well above the page's session of 10 s, and below the default of 40 s.
const TAKEOVER_TIMEOUT: Duration = Duration::from_secs(25);

#[tokio::test]
#[ignore = "long: downloads Spring, and waits through three outages"]
async fn springs_short_sessions_survive_a_rolling_restart_and_end_soon_after_a_kill() -> Result<()> {
    let program = install("zookeeper-spring")?;
    let mut site = Site::start(&[]).await?;

    let module = "org.apache.zookeeper.server.auth.DigestLoginModule";
    fs::write(
        site.path("jaas"),
        format!(r#"Client {{ {module} required username="{APP}" password="{PASSWORD}"; }};"#),
    )?;
    let settings = format!("spring.main.keep-alive=true\n{}", site.example("session-timeout")?);
    fs::write(site.path("application.properties"), settings)?;
    let start = |name| site.spawn(name, &mut Command::new(&program));
    let copies = [start("first")?, start("second")?];

    let outcome = restart_and_kill(&mut site, copies).await;
    site.finish(outcome)
}

async fn restart_and_kill(site: &mut Site, mut copies: [Process; 2]) -> Result<()> {
    retry_within(START_TIMEOUT, || {
        let candidates = site.ctl("zookeeper ls /leaders/billing")?;
        ensure!(candidates.matches("-lock-").count() == copies.len(), "{candidates}");
        Ok(())
    })?;
    wait_for_leader(site)?;

    // The page warns that this succeeds.
    site.ctl("lock /leaders/billing -- true")?;

    site.restart_members(|site, _| leader(site).map(drop)).await?;
    for copy in &copies {
        retry_until_ok(|| expect_one_resumed_session(copy))?;
    }

    let former = wait_for_leader(site)?;
    copies.sort_by_key(|copy| copy.id() != former);
    let [mut killed, standby] = copies;
    killed.kill()?;
    retry_within(TAKEOVER_TIMEOUT, || {
        let terms = fs::read_to_string(site.path("terms"))?;
        ensure!(terms.ends_with(&format!("{former} leads\n{} leads\n", standby.id())), "no takeover:\n{terms}");
        Ok(())
    })
}

/// Returns the process that leads now. Fails if two terms have ever overlapped.
fn leader(site: &Site) -> Result<Option<u32>> {
    let terms = fs::read_to_string(site.path("terms"))?;
    let mut leader = None;
    for line in terms.lines() {
        let (pid, event) = line.split_once(' ').context("a line has no event")?;
        let pid = pid.parse()?;
        leader = match (leader, event) {
            (None, "leads") => Some(pid),
            (Some(leader), "resigned") if leader == pid => None,
            _ => bail!("the terms overlap:\n{terms}"),
        };
    }
    Ok(leader)
}

fn wait_for_leader(site: &Site) -> Result<u32> {
    retry_until_ok(|| leader(site)?.context("no copy leads"))
}

/// ZooKeeper's client logs its session's ID and timeout for each connection.
fn expect_one_resumed_session(copy: &Process) -> Result<()> {
    let log = copy.output()?;
    let connections: Vec<_> = log.lines().filter_map(|line| Some(line.split_once(", session id = ")?.1)).collect();
    let sessions = BTreeSet::from_iter(&connections);

    ensure!(connections.len() > 1 && sessions.len() == 1, "{connections:?}");
    ensure!(connections[0].ends_with("negotiated timeout = 10000"), "{connections:?}");
    Ok(())
}

//! Advice for a caller that cannot reach the members' own addresses, as behind forwarded ports or a load balancer.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, free_ports},
};

use super::shell::Shell;

/// Starts three members, of which the first `hidden` advertise a port on which nothing listens.
fn start_hidden(kind: Kind, hidden: usize) -> Result<Cluster> {
    let mut cluster = Cluster::plan(kind, 3, 0)?;
    for member in &mut cluster.members[..hidden] {
        member.flags.push(format!("--advertise-client-urls=http://{}", free_ports()?.0));
    }
    cluster.start_members(&[0, 1, 2])?;
    Ok(cluster)
}

fn shell_at(endpoints: &str) -> Result<Shell> {
    let shell = Shell::new(endpoints)?;
    shell.set("CONCLAVECTL_COMMAND_TIMEOUT", "2s");
    Ok(shell)
}

/// Waits until `command` prints all of `expected`, and checks that it advises no recovery.
async fn reports(shell: &Shell, command: &str, expected: &[&str]) -> Result<()> {
    let report = eventually(command, async || {
        let (_, report) = shell.attempt(&format!("conclavectl {command}"))?;
        ensure!(expected.iter().all(|text| report.contains(text)), "not all of {expected:?} in {report}");
        Ok(report)
    })
    .await?;
    ensure!(!report.contains("recover") && !report.contains("restore"), "{report}");
    Ok(())
}

#[tokio::test]
async fn status_from_outside_tells_unreachable_from_down() -> Result<()> {
    let mut cluster = start_hidden(Kind::Conclave, 3)?;
    let shell = shell_at(&cluster.urls()[0])?;
    reports(&shell, "doctor", &["3 responding. Leader: m", "NOTE   m3 is running, but is unreachable from here"])
        .await?;

    let error = eventually("a hidden leader", async || {
        shell.connect_to(&cluster.urls()[(cluster.leader().await? + 1) % 3]);
        shell.fails("conclavectl cluster progress", "no member reports being the leader")
    })
    .await?;
    shell.follow(&error, "status", "unreachable from here")?;

    shell.connect_to(&cluster.urls()[0]);
    cluster.kill(2)?;
    reports(&shell, "status", &["m2 is running", "m3 does not respond"]).await?;

    // From here, this looks the same as a member that is cut off from two that serve.
    cluster.kill(1)?;
    reports(&shell, "status", &["no leader with a quorum", "m2 may be running"]).await?;
    shell.finish("status_from_outside_tells_unreachable_from_down")
}

#[tokio::test]
async fn a_firewall_around_most_members_is_no_outage() -> Result<()> {
    for (kind, state) in [(Kind::Conclave, "m1 is running"), (Kind::Etcd, "m1 may be running")] {
        let cluster = start_hidden(kind, 2)?;
        reports(&shell_at(&cluster.urls()[2])?, "status", &["Leader: m", "Warnings:", state]).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_shared_address_does_not_hide_a_member_that_is_down() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 0)?;
    let shared = cluster.members[0].url();
    cluster.flags.push(format!("--advertise-client-urls={shared}"));
    cluster.start_members(&[0, 1, 2])?;
    cluster.has_started(0, 2).await?;
    cluster.kill(2)?;
    reports(&shell_at(&shared)?, "status", &["2 responding", "m2 is running", "m3 does not respond"]).await
}

#[tokio::test]
async fn advice_from_outside_replaces_a_member_that_lost_its_data() -> Result<()> {
    let mut cluster = start_hidden(Kind::Conclave, 3)?;
    let shell = Shell::new(&cluster.urls().join(","))?;
    shell.run("conclavectl put key kept")?;
    cluster.has_started(0, 2).await?;
    cluster.kill(2)?;
    fs::remove_dir_all(&cluster.members[2].data_dir)?;
    cluster.spawn(2)?;
    let (_, log) = cluster.ended(2).await?;

    shell.set("NAME", "m3");
    let remedy = shell.remedy("status --command-timeout=2s", "m3 does not respond").await?;
    let replace = shell.advice(&remedy, "cluster replace")?;
    assert_eq!(shell.advice(&log, "cluster replace")?, replace);
    eventually("the replacement", async || shell.run(&replace)).await?;

    fs::remove_dir_all(&cluster.members[2].data_dir)?;
    cluster.members[2].flags.push("--bootstrap-or-join".to_owned());
    cluster.start_member(2).await?;
    shell.connect_to(&cluster.members[2].url());
    shell.prints("conclavectl get key", "kept")?;
    shell.finish("advice_from_outside_replaces_a_member_that_lost_its_data")
}

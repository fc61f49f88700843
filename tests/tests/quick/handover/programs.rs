//! How `conclavectl lock` follows a handover.

use std::{fs, net::SocketAddr, time::Duration};

use anyhow::{Result, ensure};
use conclave_client::Keys;
use conclave_tests::{
    cluster::{Cluster, eventually},
    delay::delay,
    http1,
    process::{Kind, free_ports},
};
use rustix::process::Signal;

use super::{Machine, host, late_requests::Relay, start};

const REGISTER: &str = r#"-- "$CTL" service register web 127.0.0.1:1 --no-wait"#;

fn ensure_ready(probe: SocketAddr) -> Result<()> {
    let (status, text) = http1::get(probe, "/")?;
    ensure!(status == 200, "{text}");
    Ok(())
}

async fn stay_ready(probe: SocketAddr) -> Result<()> {
    loop {
        ensure_ready(probe)?;
        delay(Duration::from_millis(2), "the probe takes turns with the handover").await;
    }
}

#[tokio::test]
async fn the_chosen_standby_starts_only_after_the_holders_program_has_ended() -> Result<()> {
    let (_server, machine) = start().await?;
    let (host, (probe, _)) = (host()?, free_ports()?);
    let a = machine.candidate("a", "").await?;
    let b = machine.candidate("b", &format!("--ready-url=http://{probe}")).await?;
    let c = machine.candidate("c", "").await?;
    eventually("readiness", async || ensure_ready(probe)).await?;
    fs::write(machine.path("busy"), "")?;

    let to_c = format!("handover l --to-token={}", c.token);
    let rival = async {
        machine.wait_for_step("a term").await?;
        let still_holds =
            format!(r#"{host} was asked, but still holds "l"; it may yet step down"#) + "\nHint:  If its work";
        machine.expect("handover l --wait=1s", 1, &still_holds).await?;
        assert_eq!(machine.holder().await?.create_revision, a.token);
        machine.wait_for_candidate_after(c.token).await?;
        Ok(fs::remove_file(machine.path("busy"))?)
    };
    let now_holds = format!(r#"{host} (pid {}) now holds "l""#, c.process.id());
    tokio::select! {
        done = async { tokio::try_join!(machine.expect(&to_c, 0, &now_holds), rival) } => done.map(drop)?,
        unready = stay_ready(probe) => unready?,
    }

    assert_eq!(machine.wait_for_step("c start").await?, "a start, a term, a end, c start");
    assert_eq!(a.process.exit_status().await?.code(), Some(75));
    a.process.wait_for("was stopped, because the lock was handed over", 1).await?;
    machine.wait_for_timeline("handed over").await?;
    machine.expect(&to_c, 0, &format!(r#"{host} already holds "l""#)).await?;

    // The waiter that was passed over is still a candidate.
    machine.expect("handover l", 0, "now holds").await?;
    machine.wait_for_step("c end\nb start").await?;
    let log = b.process.output()?;
    ensure!(!log.contains("reconnecting") && !log.contains("expired"), "{log}");
    Ok(())
}

#[tokio::test]
async fn a_holder_ignores_a_request_that_was_meant_for_a_waiter() -> Result<()> {
    let (server, machine) = start().await?;
    let relay = Relay::start(server.client).await?;
    let a = machine.candidate("a", &format!("--endpoints={}", relay.url)).await?;
    let _b = machine.candidate("b", "").await?;

    machine.expect("handover l --wait=1s", 1, "was asked, but still holds").await?;
    relay.wait_for_request().await?;

    assert_eq!(machine.wait_for_step("a start").await?, "a start");
    assert_eq!(machine.holder().await?.create_revision, a.token);
    Ok(())
}

#[tokio::test]
async fn a_registered_program_gets_one_term_from_a_handover_and_a_stop() -> Result<()> {
    let (_server, machine) = start().await?;
    let mut leaders = Vec::new();
    for name in ["a", "b", "c", "d"] {
        leaders.push(machine.candidate(name, REGISTER).await?);
    }
    let wait_until_listed = async |leader: usize| leaders[leader].process.wait_for("Registered", 1).await;
    let ask_holder = async || machine.expect("handover l --wait=500ms", 1, "was asked, but still holds").await;

    wait_until_listed(0).await?;
    fs::write(machine.path("busy"), "")?;
    ask_holder().await?;
    machine.wait_for_step("a term").await?;
    assert_eq!(machine.client.list(&Keys::prefix("web/")).await?.kvs, []);
    fs::remove_file(machine.path("busy"))?;

    wait_until_listed(1).await?;
    machine.wait_for_step("b start").await?;
    fs::write(machine.path("busy"), "")?;
    leaders[1].process.signal(Signal::TERM)?;
    machine.wait_for_step("b term").await?;
    ask_holder().await?;
    fs::remove_file(machine.path("busy"))?;

    wait_until_listed(2).await?;
    machine.wait_for_step("c start").await?;
    fs::write(machine.path("busy"), "")?;
    ask_holder().await?;
    machine.wait_for_step("c term").await?;
    leaders[2].process.signal(Signal::TERM)?;
    ask_holder().await?;
    fs::remove_file(machine.path("busy"))?;

    let steps = machine.wait_for_step("d start").await?;
    assert_eq!(steps, "a start, a term, a end, b start, b term, b end, c start, c term, c end, d start");
    // A command that was also told to stop exits like its program.
    for (leader, code) in leaders.iter().zip([75, 3, 3]) {
        assert_eq!(leader.process.exit_status().await?.code(), Some(code));
    }
    Ok(())
}

#[tokio::test]
async fn a_request_during_the_wait_for_the_previous_program_prevents_the_start() -> Result<()> {
    let (_server, machine) = start().await?;
    let a = machine.candidate("a", "").await?;
    let b = machine.candidate("b", "").await?;
    let c = machine.candidate("c", "").await?;

    // The paused holder cannot report that its program has ended.
    a.process.signal(Signal::STOP)?;
    machine.client.delete(&Keys::one(machine.holder().await?.key)).await?;
    let to_c = format!("handover l --to-token={}", c.token);
    eventually("the handover", async || machine.expect(&to_c, 0, "holds").await).await?;

    assert_eq!(b.process.exit_status().await?.code(), Some(75));
    b.process.wait_for("was not started, because the lock was handed over", 1).await?;
    a.process.signal(Signal::CONT)?;
    ensure!(!machine.wait_for_step("c start").await?.contains("b start"));
    Ok(())
}

#[tokio::test]
async fn a_handover_outlasts_the_death_of_a_member() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let machine = Machine::connect(cluster.urls()).await?;
    let _a = machine.candidate("a", "").await?;
    let _b = machine.candidate("b", "").await?;
    let c = machine.candidate("c", "").await?;
    fs::write(machine.path("busy"), "")?;

    let failure = async {
        machine.wait_for_step("a term").await?;
        cluster.kill(0)?;
        Ok(fs::remove_file(machine.path("busy"))?)
    };
    let to_c = format!("handover l --to-token={}", c.token);
    tokio::try_join!(machine.expect(&to_c, 0, "now holds"), failure)?;

    assert_eq!(machine.wait_for_step("c start").await?, "a start, a term, a end, c start");
    Ok(())
}

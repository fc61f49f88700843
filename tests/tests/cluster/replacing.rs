//! Tests administration under load: replacement, leadership transfer, drain, stop, and their dry runs.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually, wait_converged},
    process::Kind,
    writers::Writers,
};
use conclave_wire::{conclave::admin::v1 as admin, etcdserverpb as pb};
use tonic::{Code, Status};

const WRITERS: usize = 16;
/// Pause between a client's writes.
const PAUSE: Duration = Duration::from_millis(5);
/// Writes resume within two election timeouts, tripled for a busy machine.
const GAP: Duration = Duration::from_secs(3 * 2);

async fn progress(cluster: &Cluster) -> Result<admin::ProgressResponse> {
    let leader = cluster.leader().await?;
    Ok(cluster.client(leader).await?.admin.progress(admin::ProgressRequest {}).await?.into_inner())
}

/// Adds a learner and waits until it is ready for promotion.
async fn learner(cluster: &mut Cluster, through: usize) -> Result<(usize, u64)> {
    let n = cluster.add(through, true).await?;
    let id = cluster.has_started(through, n).await?;
    eventually("caught-up learner", async || {
        let progress = progress(cluster).await?;
        ensure!(progress.members.iter().any(|member| member.id == id && member.ready), "{progress:?}");
        Ok(())
    })
    .await?;
    Ok((n, id))
}

async fn replace(cluster: &Cluster, through: usize, old_id: u64, new_id: u64) -> Result<()> {
    eventually("member replacement", async || {
        let replaced = async {
            let request = admin::ReplaceRequest { old_id, new_id };
            cluster.client(through).await?.admin.replace(request).await?;
            Ok::<_, anyhow::Error>(())
        };
        let Err(error) = replaced.await else { return Ok(()) };
        // The response may be lost with the leader, so check the member list.
        let table = cluster.table(through).await?;
        let done = |member: &pb::Member| member.id == new_id && !member.is_learner;
        if table.iter().any(done) && table.iter().all(|member| member.id != old_id) { Ok(()) } else { Err(error) }
    })
    .await
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Victim {
    Dead,
    Follower,
    Leader,
}

async fn replace_member(victim: Victim) -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let leader = cluster.leader().await?;
    let old = if victim == Victim::Leader { leader } else { (leader + 1) % 3 };
    let through = (leader + 2) % 3;
    let old_id = cluster.has_started(through, old).await?;
    let writers = Writers::throttled(cluster.urls(), WRITERS, "w", PAUSE);
    writers.more(100).await?;
    if victim == Victim::Dead {
        cluster.kill(old)?;
    }
    let (new, new_id) = learner(&mut cluster, through).await?;
    writers.more(100).await?;
    let _ = writers.gap();
    replace(&cluster, through, old_id, new_id).await?;
    writers.more(100).await?;
    let gap = writers.gap();
    if victim != Victim::Dead {
        let (status, log) = cluster.ended(old).await?;
        assert_eq!(status.code(), Some(79), "{log}");
    }
    writers.more(100).await?;
    let acknowledged = writers.stop()?;
    println!("{victim:?}: {} writes, gap during the change {gap:?}", acknowledged.values.len());
    assert!(gap < GAP, "{gap:?} without a write");
    assert_eq!(cluster.table(through).await?.len(), 3);
    wait_converged(&cluster.urls()).await?;
    acknowledged.check(&format!("http://{}", cluster.members[new].client), "w/").await
}

#[tokio::test]
async fn a_dead_member_is_replaced() -> Result<()> {
    replace_member(Victim::Dead).await
}

#[tokio::test]
async fn a_live_follower_is_replaced() -> Result<()> {
    replace_member(Victim::Follower).await
}

#[tokio::test]
async fn the_leader_is_replaced() -> Result<()> {
    replace_member(Victim::Leader).await
}

/// The new member dies before it learns that it is the only voter, and returns after every timeout has passed. The
/// removed member must wait, even across a restart, to give it the vote that it still needs.
#[tokio::test]
async fn the_only_member_is_replaced() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let old_id = cluster.id(0, "m1").await?;
    cluster.ctl(0, &["put", "a", "1"])?;
    let (new, new_id) = learner(&mut cluster, 0).await?;
    replace(&cluster, 0, old_id, new_id).await?;
    cluster.kill(new)?;
    // Three times a removed member's usual wait.
    let mut ticker = tokio::time::interval(Duration::from_millis(100));
    let until = Instant::now() + Duration::from_secs(3);
    let mut continues = true;
    while continues && Instant::now() < until {
        ticker.tick().await;
        // It exits if the new member had already confirmed the change.
        continues = cluster.members[0].server.as_mut().context("the member is not running")?.ended()?.is_none();
    }
    if continues {
        cluster.kill(0)?;
        cluster.spawn(0)?;
    }
    cluster.spawn(new)?;
    let (status, log) = cluster.ended(0).await?;
    assert_eq!(status.code(), Some(79), "{log}");
    cluster.spawn(0)?;
    let (status, log) = cluster.ended(0).await?;
    assert_eq!(status.code(), Some(79), "a restarted removed member must exit again: {log}");
    eventually("write through the new member", async || cluster.ctl(new, &["put", "b", "2"])).await?;
    assert_eq!(cluster.ctl(new, &["get", "a", "--print-value-only"])?, "1\n");
    assert_eq!(cluster.table(new).await?.len(), 1);
    Ok(())
}

/// One of two members is removed, and the other dies just after acknowledging it. The survivor must remember the
/// change, because no peer is left to report it.
#[tokio::test]
async fn the_remaining_member_remembers_a_removal_after_a_crash() -> Result<()> {
    for is_leader in [true, false] {
        let mut cluster = Cluster::bootstrap(Kind::Conclave, 2, &["--strict-reconfig-check=false"]).await?;
        let leader = cluster.leader().await?;
        let (stays, goes) = if is_leader { (leader, 1 - leader) } else { (1 - leader, leader) };
        let id = cluster.has_started(stays, goes).await?;
        let mut client = cluster.client(stays).await?;
        client.cluster.member_remove(pb::MemberRemoveRequest { id }).await?;
        cluster.kill(stays)?;
        cluster.kill(goes)?;
        cluster.spawn(stays)?;
        eventually("write to the remaining member", async || cluster.ctl(stays, &["put", "a", "1"])).await?;
        assert_eq!(cluster.table(stays).await?.len(), 1);
    }
    Ok(())
}

async fn quorum_check(cluster: &Cluster, id: u64, stop: bool) -> Result<admin::Verdict> {
    let leader = cluster.leader().await?;
    let mut client = cluster.client(leader).await?;
    let response = if stop {
        client.admin.can_stop(admin::CanStopRequest { id }).await?
    } else {
        client.admin.can_remove(admin::CanRemoveRequest { id }).await?
    };
    Ok(response.into_inner())
}

#[tokio::test]
async fn dry_runs_predict_the_outcome() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let leader = cluster.leader().await?;
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut ids = Vec::new();
    for n in 0..3 {
        ids.push(cluster.has_started(leader, n).await?);
    }
    let writers = Writers::throttled(cluster.urls(), WRITERS, "w", PAUSE);
    writers.more(100).await?;
    for id in &ids {
        eventually("approval for all three members", async || {
            for stop in [true, false] {
                let result = quorum_check(&cluster, *id, stop).await?;
                ensure!(result.allowed && (result.healthy, result.needed) == (2, 2), "{result:?}");
            }
            Ok(())
        })
        .await?;
    }
    let _ = writers.gap();
    cluster.kill(one)?;
    writers.more(200).await?;
    assert!(writers.gap() < GAP, "writes stalled after an approved stop");
    eventually("rejection for the remaining members", async || {
        let checks = [quorum_check(&cluster, ids[two], true).await?, quorum_check(&cluster, ids[leader], true).await?];
        ensure!(checks.iter().all(|result| !result.allowed && result.needed == 2), "{checks:?}");
        let [again, gone] =
            [quorum_check(&cluster, ids[one], true).await?, quorum_check(&cluster, ids[one], false).await?];
        ensure!(again.allowed && gone.allowed, "{again:?} {gone:?}");
        let result = quorum_check(&cluster, ids[two], false).await?;
        ensure!(!result.allowed && result.reason.contains("1 of 2 voters"), "{result:?}");
        Ok(())
    })
    .await?;
    // The dry run predicted that this stops writes.
    cluster.members[two].server.as_ref().context("the member is not running")?.pause(true)?;
    let responded = tokio::time::timeout(Duration::from_secs(3), async {
        // Either member may still acknowledge in-flight writes.
        loop {
            let before = writers.count();
            if tokio::time::timeout(Duration::from_secs(1), writers.more(1)).await.is_err() {
                return before;
            }
        }
    });
    responded.await.context("writes continued without a quorum")?;
    cluster.members[two].server.as_ref().context("the member is not running")?.pause(false)?;
    writers.more(100).await?;
    // The stopped member may be removed, after which neither of the others may stop.
    cluster.remove(leader, ids[one]).await?;
    let _ = writers.gap();
    writers.more(100).await?;
    assert!(writers.gap() < GAP, "writes stalled after an approved stop");
    eventually("rejection for both members", async || {
        for id in [ids[leader], ids[two]] {
            let result = quorum_check(&cluster, id, true).await?;
            ensure!(!result.allowed && (result.healthy, result.needed) == (1, 2), "{result:?}");
        }
        Ok(())
    })
    .await?;
    writers.stop()?;
    wait_converged(&cluster.urls()).await.map(drop)
}

/// Drains and stops each member in turn, leader first. Clients move to another member immediately.
#[tokio::test]
async fn draining_a_member_fails_no_accepted_request() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    for round in 0..3 {
        let leader = cluster.leader().await?;
        let victim = if round == 1 { (leader + 1) % 3 } else { leader };
        let writers = Writers::throttled(cluster.urls(), WRITERS, &format!("w{round}"), PAUSE);
        writers.more(200).await?;
        let _ = writers.gap();
        let drained =
            cluster.client(victim).await?.admin.drain(admin::DrainRequest { undo: false }).await?.into_inner();
        assert_ne!(drained.leader, 0, "another member must lead when the drain returns");
        assert_ne!(drained.leader, drained.header.context("missing header")?.member_id);
        let mut server = cluster.members[victim].server.take().context("the member is not running")?;
        let stopping = std::thread::spawn(move || server.stop());
        eventually("exit of the drained member", async || {
            ensure!(stopping.is_finished());
            Ok(())
        })
        .await?;
        let ended = stopping.join().expect("stopping does not panic")?;
        assert!(ended.success(), "{ended}");
        writers.more(200).await?;
        let gap = writers.gap();
        let acknowledged = writers.stop()?;
        println!("gap {gap:?}, {:#?}", acknowledged.failures);
        assert!(gap < GAP, "{gap:?} without a write");
        for failure in acknowledged.failures.keys() {
            // Allow only errors for unprocessed requests: rejected early, not connected, or sent after GOAWAY (RFC
            // 9113, section 6.8).
            let words = [
                "server stopped",
                "connecting to",
                "tcp connect error",
                "GoAway(b\"\", NO_ERROR, Remote)",
                "hyper::Error(Canceled, \"connection closed\")",
            ];
            let harmless = words.iter().any(|word| failure.contains(word));
            assert!(harmless, "{:#?}", acknowledged.failures);
        }
        cluster.start_member(victim).await?;
        eventually("replication of all writes", async || {
            let url = format!("http://{}", cluster.members[victim].client);
            acknowledged.check(&url, &format!("w{round}/")).await
        })
        .await?;
        wait_converged(&cluster.urls()).await?;
    }
    Ok(())
}

async fn move_leader(cluster: &Cluster, at: usize, target_id: u64) -> Result<Result<(), Status>> {
    let mut client = cluster.client(at).await?;
    let call = client.maintenance.move_leader(pb::MoveLeaderRequest { target_id });
    Ok(in_time("response to the transfer", call).await?.map(drop))
}

fn assert_rejected(response: Result<(), Status>, code: Code, text: &str) {
    let status = response.expect_err("it must be rejected");
    assert_eq!((status.code(), status.message()), (code, text));
}

/// The transfer fails immediately and does not stall writes. A transfer that started would block both the call and
/// the writes for the leader's election timeout, which here exceeds every test timeout.
#[tokio::test]
async fn a_transfer_to_an_unavailable_member_is_rejected() -> Result<()> {
    // Grow from one member, which leads without waiting for the timeout.
    let flags = ["--strict-reconfig-check=false", "--election-timeout=50000"];
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &flags).await?;
    for _ in 0..2 {
        let n = cluster.add(0, false).await?;
        cluster.has_started(0, n).await?;
    }
    let leader = cluster.leader().await?;
    let away = (leader + 1) % 3;
    let away_id = cluster.has_started(leader, away).await?;
    let writers = Writers::throttled(cluster.urls(), WRITERS, "w", PAUSE);
    writers.more(100).await?;
    // Added as a voter, and never started.
    let n = cluster.plan_added(leader, false).await?;
    let table = cluster.table(leader).await?;
    let new = table.iter().find(|member| member.name.is_empty()).context("the new member is not listed")?.id;
    let response = move_leader(&cluster, leader, new).await?;
    assert_rejected(response, Code::FailedPrecondition, "etcdserver: bad leader transferee");
    // A voter that the leader knows to be down.
    cluster.kill(away)?;
    eventually("report of the dead member", async || {
        let progress = progress(&cluster).await?;
        ensure!(progress.members.iter().any(|member| member.id == away_id && !member.alive), "{progress:?}");
        Ok(())
    })
    .await?;
    let leader = cluster.leader().await?;
    let response = move_leader(&cluster, leader, away_id).await?;
    assert_rejected(response, Code::Unavailable, "etcdserver: unhealthy cluster");
    writers.more(50).await?;
    // A newly promoted learner takes over, even if it has not yet applied its promotion.
    cluster.spawn(away)?;
    cluster.spawn(n)?;
    let id = cluster.has_started(leader, n).await?;
    let response = eventually("transfer to the new member", async || {
        let leader = cluster.leader().await?;
        let moved = move_leader(&cluster, leader, id).await?;
        if let Err(status) = &moved {
            // It may be rejected for lagging.
            ensure!(status.message() != "etcdserver: unhealthy cluster", "{moved:?}");
        }
        Ok(moved)
    })
    .await?;
    response?;
    writers.more(50).await?;
    let acknowledged = writers.stop()?;
    cluster.leader().await?;
    wait_converged(&cluster.urls()).await?;
    acknowledged.check(&format!("http://{}", cluster.members[n].client), "w/").await
}

/// A transfer directly after promotion does not wait for a timer.
#[tokio::test]
async fn a_new_voter_leads_at_once() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &["--strict-reconfig-check=false"]).await?;
    let mut times = Vec::new();
    for _ in 0..4 {
        let leader = cluster.leader().await?;
        let (_, id) = learner(&mut cluster, leader).await?;
        let writers = Writers::throttled(cluster.urls(), WRITERS, &format!("w{}", times.len()), PAUSE);
        writers.more(100).await?;
        let mut client: Client = cluster.client(leader).await?;
        let mut started = Instant::now();
        // On a busy machine it may lag again, because a tenth of a short log is only a few entries.
        let mut again = tokio::time::interval(Duration::from_millis(10));
        while let Err(status) = client.cluster.member_promote(pb::MemberPromoteRequest { id }).await {
            ensure!(status.message().ends_with("in sync with leader"), "{status}");
            again.tick().await;
            started = Instant::now();
        }
        client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: id }).await?;
        times.push(started.elapsed());
        writers.more(100).await?;
        writers.stop()?;
        assert_ne!(cluster.leader().await?, leader);
    }
    println!("promoted and leading after {times:?}");
    Ok(())
}

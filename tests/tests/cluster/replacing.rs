//! What an operator does to a cluster that is in use: replaces members, moves leadership, drains and stops, and asks
//! beforehand whether that may be done.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use conclave_proto::{conclave::admin::v1 as admin, etcdserverpb as pb};
use conclave_tests::{
    client::Client,
    cluster::{agree, eventually},
    growing::Growing,
    process::Kind,
    writers::Writers,
};
use tonic::{Code, Status};

const WRITERS: usize = 16;
/// Between two writes of a client.
const REST: Duration = Duration::from_millis(5);
/// Writes go on within two election timeouts, thrice for a busy machine.
const GAP: Duration = Duration::from_secs(3 * 2);
/// What is refused needs no timer: half an election timeout, on a busy machine too.
const AT_ONCE: Duration = Duration::from_millis(500);

async fn progress(cluster: &Growing) -> Result<admin::ProgressResponse> {
    let leader = cluster.leader().await?;
    Ok(cluster.client(leader).await?.admin.progress(admin::ProgressRequest {}).await?.into_inner())
}

/// Adds a learner, and waits until it could vote.
async fn learner(cluster: &mut Growing, through: usize) -> Result<(usize, u64)> {
    let n = cluster.add(through, true).await?;
    let id = cluster.has_started(through, n).await?;
    eventually("a learner that is in sync", async || {
        let progress = progress(cluster).await?;
        ensure!(progress.members.iter().any(|member| member.id == id && member.ready), "{progress:?}");
        Ok(())
    })
    .await?;
    Ok((n, id))
}

async fn replace(cluster: &Growing, through: usize, old_id: u64, new_id: u64) -> Result<()> {
    eventually("a replacement", async || {
        let replaced = async {
            let request = admin::ReplaceRequest { old_id, new_id };
            cluster.client(through).await?.admin.replace(request).await?;
            Ok::<_, anyhow::Error>(())
        };
        let Err(error) = replaced.await else { return Ok(()) };
        // The answer may be lost with the leader; what counts is the table.
        let table = cluster.table(through).await?;
        let done = |member: &pb::Member| member.id == new_id && !member.is_learner;
        if table.iter().any(done) && table.iter().all(|member| member.id != old_id) { Ok(()) } else { Err(error) }
    })
    .await
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Who {
    Dead,
    Follower,
    Leader,
}

async fn one_for_another(who: Who) -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 3, &[]).await?;
    let leader = cluster.leader().await?;
    let old = if who == Who::Leader { leader } else { (leader + 1) % 3 };
    let through = (leader + 2) % 3;
    let old_id = cluster.has_started(through, old).await?;
    let writers = Writers::paced(cluster.urls(), WRITERS, "w", REST);
    writers.more(100).await?;
    if who == Who::Dead {
        cluster.kill(old)?;
    }
    let (new, new_id) = learner(&mut cluster, through).await?;
    writers.more(100).await?;
    let _ = writers.gap();
    replace(&cluster, through, old_id, new_id).await?;
    writers.more(100).await?;
    let gap = writers.gap();
    if who != Who::Dead {
        let (status, log) = cluster.ended(old).await?;
        assert_eq!(status.code(), Some(79), "{log}");
    }
    writers.more(100).await?;
    let acknowledged = writers.stop()?;
    println!("{who:?}: {} writes, gap of the change {gap:?}", acknowledged.values.len());
    assert!(gap < GAP, "{gap:?} without a write");
    assert_eq!(cluster.table(through).await?.len(), 3);
    agree(&cluster.urls()).await?;
    acknowledged.check(&format!("http://{}", cluster.members[new].client), "w/").await
}

#[tokio::test]
async fn a_dead_member_is_replaced() -> Result<()> {
    one_for_another(Who::Dead).await
}

#[tokio::test]
async fn a_living_member_is_replaced() -> Result<()> {
    one_for_another(Who::Follower).await
}

#[tokio::test]
async fn the_leader_is_replaced() -> Result<()> {
    one_for_another(Who::Leader).await
}

/// There is nobody to hand over to. The one that stays dies before it knows that it is alone, and comes back later than any
/// patience lasts: the one that goes waits for it, also when it is started again, and gives it the vote that it still needs.
#[tokio::test]
async fn the_only_member_is_replaced() -> Result<()> {
    let mut cluster = Growing::begin(Kind::Conclave, &[])?;
    let old_id = cluster.id(0, "m1").await?;
    cluster.ctl(0, &["put", "a", "1"])?;
    let (new, new_id) = learner(&mut cluster, 0).await?;
    replace(&cluster, 0, old_id, new_id).await?;
    cluster.kill(new)?;
    // Three times what a removed member waits otherwise.
    let mut looks = tokio::time::interval(Duration::from_millis(100));
    let until = Instant::now() + Duration::from_secs(3);
    let mut goes_on = true;
    while goes_on && Instant::now() < until {
        looks.tick().await;
        // It ends if the other one had said that it knows.
        goes_on = cluster.members[0].server.as_mut().context("it runs")?.ended()?.is_none();
    }
    if goes_on {
        cluster.kill(0)?;
        cluster.spawn(0)?;
    }
    cluster.spawn(new)?;
    let (status, log) = cluster.ended(0).await?;
    assert_eq!(status.code(), Some(79), "{log}");
    cluster.spawn(0)?;
    let (status, log) = cluster.ended(0).await?;
    assert_eq!(status.code(), Some(79), "it reads in its own table that it was removed, and is told so again: {log}");
    eventually("a cluster of the other one", async || cluster.ctl(new, &["put", "b", "2"])).await?;
    assert_eq!(cluster.ctl(new, &["get", "a", "--print-value-only"])?, "1\n");
    assert_eq!(cluster.table(new).await?.len(), 1);
    Ok(())
}

/// Of two members one goes; nothing is written any more, and the other one dies the moment that it has said so: it must
/// know that it is alone, for nobody else can tell it.
#[tokio::test]
async fn who_is_left_knows_it_after_a_crash() -> Result<()> {
    for leads in [true, false] {
        let mut cluster = Growing::found(Kind::Conclave, 2, &["--strict-reconfig-check=false"]).await?;
        let leader = cluster.leader().await?;
        let (stays, goes) = if leads { (leader, 1 - leader) } else { (1 - leader, leader) };
        let id = cluster.has_started(stays, goes).await?;
        let mut client = cluster.client(stays).await?;
        client.cluster.member_remove(pb::MemberRemoveRequest { id }).await?;
        cluster.kill(stays)?;
        cluster.kill(goes)?;
        cluster.spawn(stays)?;
        eventually("a cluster of one", async || cluster.ctl(stays, &["put", "a", "1"])).await?;
        assert_eq!(cluster.table(stays).await?.len(), 1);
    }
    Ok(())
}

async fn advice(cluster: &Growing, id: u64, stop: bool) -> Result<admin::Verdict> {
    let leader = cluster.leader().await?;
    let mut client = cluster.client(leader).await?;
    let answer = if stop {
        client.admin.can_stop(admin::CanStopRequest { id }).await?
    } else {
        client.admin.can_remove(admin::CanRemoveRequest { id }).await?
    };
    Ok(answer.into_inner())
}

/// What the dry-runs say is what happens.
#[tokio::test]
async fn advice_comes_true() -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 3, &[]).await?;
    let leader = cluster.leader().await?;
    let (one, two) = ((leader + 1) % 3, (leader + 2) % 3);
    let mut ids = Vec::new();
    for n in 0..3 {
        ids.push(cluster.has_started(leader, n).await?);
    }
    let writers = Writers::paced(cluster.urls(), WRITERS, "w", REST);
    writers.more(100).await?;
    for id in &ids {
        eventually("a yes for each of three", async || {
            for stop in [true, false] {
                let verdict = advice(&cluster, *id, stop).await?;
                ensure!(verdict.allowed && (verdict.healthy, verdict.needed) == (2, 2), "{verdict:?}");
            }
            Ok(())
        })
        .await?;
    }
    let _ = writers.gap();
    cluster.kill(one)?;
    writers.more(200).await?;
    assert!(writers.gap() < GAP, "it was said to be possible");
    eventually("a no for those that are left", async || {
        let verdicts = [advice(&cluster, ids[two], true).await?, advice(&cluster, ids[leader], true).await?];
        ensure!(verdicts.iter().all(|verdict| !verdict.allowed && verdict.needed == 2), "{verdicts:?}");
        let [again, gone] = [advice(&cluster, ids[one], true).await?, advice(&cluster, ids[one], false).await?];
        ensure!(again.allowed && gone.allowed, "{again:?} {gone:?}");
        let verdict = advice(&cluster, ids[two], false).await?;
        ensure!(!verdict.allowed && verdict.reason.contains("1 of 2 voters"), "{verdict:?}");
        Ok(())
    })
    .await?;
    // It was said that nothing goes on then.
    cluster.members[two].server.as_ref().context("it runs")?.pause(true)?;
    let answered = tokio::time::timeout(Duration::from_secs(3), async {
        // What was on its way may be answered still, by either of the two.
        loop {
            let before = writers.count();
            if tokio::time::timeout(Duration::from_secs(1), writers.more(1)).await.is_err() {
                return before;
            }
        }
    });
    answered.await.context("writes go on without a quorum")?;
    cluster.members[two].server.as_ref().context("it runs")?.pause(false)?;
    writers.more(100).await?;
    // The one that is away may be removed, and then nobody may stop.
    cluster.remove(leader, ids[one]).await?;
    let _ = writers.gap();
    writers.more(100).await?;
    assert!(writers.gap() < GAP, "it was said to be possible");
    eventually("a no for both of two", async || {
        for id in [ids[leader], ids[two]] {
            let verdict = advice(&cluster, id, true).await?;
            ensure!(!verdict.allowed && (verdict.healthy, verdict.needed) == (1, 2), "{verdict:?}");
        }
        Ok(())
    })
    .await?;
    writers.stop()?;
    agree(&cluster.urls()).await.map(drop)
}

/// Drained and stopped, one after the other, the leader first: whoever is sent away finds another member at once.
#[tokio::test]
async fn a_drained_member_fails_nobody() -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 3, &[]).await?;
    for round in 0..3 {
        let leader = cluster.leader().await?;
        let who = if round == 1 { (leader + 1) % 3 } else { leader };
        let writers = Writers::paced(cluster.urls(), WRITERS, &format!("w{round}"), REST);
        writers.more(200).await?;
        let _ = writers.gap();
        let drained = cluster.client(who).await?.admin.drain(admin::DrainRequest { undo: false }).await?.into_inner();
        assert_ne!(drained.leader, 0, "another one leads when it is answered");
        assert_ne!(drained.leader, drained.header.context("a header")?.member_id);
        let mut server = cluster.members[who].server.take().context("it runs")?;
        let stopping = std::thread::spawn(move || server.stop());
        eventually("the end of the drained member", async || {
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
            // Refused before anything was done, not even connected, or not sent, since the connection had said goodbye by
            // then (RFC 9113, section 6.8: what a GOAWAY does not name was not looked at).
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
        cluster.start(who)?;
        eventually("all that was written", async || {
            let url = format!("http://{}", cluster.members[who].client);
            acknowledged.check(&url, &format!("w{round}/")).await
        })
        .await?;
        agree(&cluster.urls()).await?;
    }
    Ok(())
}

async fn move_leader(cluster: &Growing, at: usize, target_id: u64) -> Result<(Duration, Result<(), Status>)> {
    let mut client = cluster.client(at).await?;
    let began = Instant::now();
    let answer = client.maintenance.move_leader(pb::MoveLeaderRequest { target_id }).await;
    Ok((began.elapsed(), answer.map(drop)))
}

fn refused(answer: Result<(), Status>, code: Code, text: &str) {
    let status = answer.expect_err("it is refused");
    assert_eq!((status.code(), status.message()), (code, text));
}

/// Leadership is not handed to somebody who cannot take it: nobody waits for that, least of all the writers.
#[tokio::test]
async fn leadership_goes_only_to_who_can_take_it() -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 3, &["--strict-reconfig-check=false"]).await?;
    let leader = cluster.leader().await?;
    let away = (leader + 1) % 3;
    let away_id = cluster.has_started(leader, away).await?;
    let writers = Writers::paced(cluster.urls(), WRITERS, "w", REST);
    writers.more(100).await?;
    // Added as a voter, and never started.
    let n = cluster.plan_added(leader, false).await?;
    let table = cluster.table(leader).await?;
    let new = table.iter().find(|member| member.name.is_empty()).context("the newcomer")?.id;
    let (took, answer) = move_leader(&cluster, leader, new).await?;
    refused(answer, Code::FailedPrecondition, "etcdserver: bad leader transferee");
    assert!(took < AT_ONCE, "{took:?}");
    // A voter that has been away for an election timeout.
    cluster.kill(away)?;
    eventually("the news that it is away", async || {
        let progress = progress(&cluster).await?;
        ensure!(progress.members.iter().any(|member| member.id == away_id && !member.alive), "{progress:?}");
        Ok(())
    })
    .await?;
    let leader = cluster.leader().await?;
    let _ = writers.gap();
    let (took, answer) = move_leader(&cluster, leader, away_id).await?;
    refused(answer, Code::Unavailable, "etcdserver: unhealthy cluster");
    assert!(took < AT_ONCE, "{took:?}");
    writers.more(50).await?;
    let gap = writers.gap();
    assert!(gap < AT_ONCE * 2, "{gap:?} without a write");
    // A learner that has a vote since a moment ago takes over, whether it knows that already or not.
    cluster.spawn(away)?;
    cluster.spawn(n)?;
    let id = cluster.has_started(leader, n).await?;
    let (_, answer) = eventually("a newcomer that leads", async || {
        let leader = cluster.leader().await?;
        let moved = move_leader(&cluster, leader, id).await?;
        if let Err(status) = &moved.1 {
            // Far behind is far behind; whatever else it is, it is no hang.
            ensure!(moved.0 < GAP, "{moved:?}");
            ensure!(status.message() != "etcdserver: unhealthy cluster", "{moved:?}");
        }
        Ok(moved)
    })
    .await?;
    answer?;
    writers.more(50).await?;
    let acknowledged = writers.stop()?;
    cluster.leader().await?;
    agree(&cluster.urls()).await?;
    acknowledged.check(&format!("http://{}", cluster.members[n].client), "w/").await
}

/// Promoted and asked to lead in the same breath: the hand-over does not wait for a timer.
#[tokio::test]
async fn a_new_voter_leads_at_once() -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 1, &["--strict-reconfig-check=false"]).await?;
    let mut times = Vec::new();
    for _ in 0..4 {
        let leader = cluster.leader().await?;
        let (_, id) = learner(&mut cluster, leader).await?;
        let writers = Writers::paced(cluster.urls(), WRITERS, &format!("w{}", times.len()), REST);
        writers.more(100).await?;
        let mut client: Client = cluster.client(leader).await?;
        let mut began = Instant::now();
        // On a busy machine it may have fallen behind again: a tenth of a short log is little.
        let mut again = tokio::time::interval(Duration::from_millis(10));
        while let Err(status) = client.cluster.member_promote(pb::MemberPromoteRequest { id }).await {
            ensure!(status.message().ends_with("in sync with leader"), "{status}");
            again.tick().await;
            began = Instant::now();
        }
        client.maintenance.move_leader(pb::MoveLeaderRequest { target_id: id }).await?;
        times.push(began.elapsed());
        writers.more(100).await?;
        writers.stop()?;
        assert_ne!(cluster.leader().await?, leader);
    }
    println!("promoted and leading after {times:?}");
    Ok(())
}

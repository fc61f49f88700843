//! Checks that the lock and election services match etcd, and keep mutual exclusion with etcd's client library under
//! failures.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_tests::{
    client::{Client, in_time},
    cluster::{Cluster, eventually},
    contenders::{Contenders, check},
    etcdctl::Bare,
    process::{Kind, Options, Server, wait_for_metric},
};
use conclave_wire::{
    etcdserverpb as pb,
    v3electionpb::{CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest},
    v3lockpb::{LockRequest, LockResponse, UnlockRequest},
};
use tokio::task::JoinHandle;
use tonic::{Response, Status, Streaming};

/// TTL in seconds of leases that must not expire.
const LONG: i64 = 600;
/// The minimum TTL in seconds.
const SHORT: i64 = 2;

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// A server and its normalized responses.
struct Script {
    kind: Kind,
    client: Client,
    responses: Vec<String>,
}

/// Formats a response without server-specific fields.
fn display<T: std::fmt::Debug>(reply: Result<Response<T>, Status>) -> String {
    match reply {
        Ok(response) => {
            let text = format!("{:?}", response.into_inner());
            let own = ["cluster_id: ", "member_id: ", "raft_term: "];
            own.iter().fold(text, |text, name| {
                let Some((before, after)) = text.split_once(name) else { return text };
                let after = after.trim_start_matches(|c: char| c.is_ascii_digit());
                format!("{before}{name}_{after}")
            })
        }
        Err(status) => format!("{:?}: {}", status.code(), status.message()),
    }
}

impl Script {
    async fn new(server: &Server) -> Result<Self> {
        Ok(Self { kind: server.kind, client: Client::connect(&server.url()).await?, responses: Vec::new() })
    }

    fn record<T: std::fmt::Debug>(&mut self, description: &str, response: Result<Response<T>, Status>) {
        self.responses.push(format!("{description}: {}", display(response)));
    }

    async fn grant(&mut self, id: i64, ttl: i64) -> Result<()> {
        self.client.lease.lease_grant(pb::LeaseGrantRequest { id, ttl }).await?;
        Ok(())
    }

    async fn revoke(&mut self, id: i64) -> Result<()> {
        self.client.lease.lease_revoke(pb::LeaseRevokeRequest { id }).await?;
        Ok(())
    }

    async fn lock(&mut self, name: &str, lease: i64) {
        let response = self.client.lock.lock(LockRequest { name: bytes(name), lease }).await;
        self.record(&format!("lock {name} {lease:x}"), response);
    }

    async fn unlock(&mut self, key: &str) {
        let response = self.client.lock.unlock(UnlockRequest { key: bytes(key) }).await;
        self.record(&format!("unlock {key}"), response);
    }

    /// Starts a lock call in the background and returns once it is queued.
    async fn wait_for_lock(&mut self, name: &str, lease: i64) -> Result<Waiting> {
        let mut client = self.client.clone();
        let request = LockRequest { name: bytes(name), lease };
        let call = tokio::spawn(async move { client.lock.lock(request).await });
        self.present(&format!("{name}/{lease:x}"), true).await?;
        Ok(call)
    }

    async fn present(&self, key: &str, wanted: bool) -> Result<()> {
        let request = pb::RangeRequest { key: bytes(key), ..Default::default() };
        eventually(&format!("key {key}: {wanted}"), async || {
            let found = self.client.kv.clone().range(request.clone()).await?.into_inner().count == 1;
            ensure!(found == wanted, "the keys differ from the expected ones");
            Ok(())
        })
        .await
    }

    /// Returns the key's create revision.
    async fn since(&self, key: &str) -> Result<i64> {
        let request = pb::RangeRequest { key: bytes(key), ..Default::default() };
        let found = self.client.kv.clone().range(request).await?.into_inner().kvs;
        Ok(found.first().context("not found")?.create_revision)
    }

    async fn campaign(&mut self, name: &str, lease: i64, value: &str) {
        let request = CampaignRequest { name: bytes(name), lease, value: bytes(value) };
        let response = self.client.election.campaign(request).await;
        self.record(&format!("campaign {name} {lease:x} {value}"), response);
    }

    async fn leader(&mut self, name: &str) {
        let response = self.client.election.leader(LeaderRequest { name: bytes(name) }).await;
        self.record(&format!("leader {name}"), response);
    }

    async fn proclaim(&mut self, leader: Option<LeaderKey>, value: &str) {
        let response = self.client.election.proclaim(ProclaimRequest { leader, value: bytes(value) }).await;
        self.record(&format!("proclaim {value}"), response);
    }

    /// Records the next message without its header, whose revision depends on timing.
    async fn observed(&mut self, stream: &mut Streaming<LeaderResponse>) -> Result<()> {
        let seen = in_time("leader to observe", stream.message()).await??.context("the stream ended")?;
        self.record("observed", Ok(Response::new(seen.kv)));
        Ok(())
    }

    async fn resign(&mut self, leader: Option<LeaderKey>) {
        let response = self.client.election.resign(ResignRequest { leader }).await;
        self.record("resign", response);
    }
}

type Waiting = JoinHandle<Result<Response<LockResponse>, Status>>;

/// Runs a script on both servers, compares the responses and returns them.
async fn same(script: impl AsyncFn(&mut Script) -> Result<()>) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = Server::start(kind, &Options::default())?;
        let mut run = Script::new(&server).await?;
        in_time("end of the script", script(&mut run))
            .await?
            .with_context(|| format!("{kind:?} {:#?}", run.responses))?;
        all.push(run.responses);
    }
    let [etcd, conclave] = all.try_into().expect("there are two servers");
    for (theirs, ours) in etcd.iter().zip(&conclave) {
        ensure!(theirs == ours, "etcd:     {theirs}\nconclave: {ours}");
    }
    ensure!(etcd.len() == conclave.len(), "the numbers of responses differ");
    Ok(conclave)
}

#[tokio::test]
async fn lock_responses_match_etcd() -> Result<()> {
    let responses = same(async |run| {
        for id in [0x11, 0x22, 0x33, 0x44] {
            run.grant(id, LONG).await?;
        }
        run.lock("a", 0x11).await;
        // The holder can lock again without blocking.
        run.lock("a", 0x11).await;
        run.lock("", 0x11).await;
        run.lock("a/b", 0x11).await;
        run.unlock("a/b/11").await;
        run.lock("a", 0x999).await;
        run.lock("b", -5).await;
        run.unlock("").await;
        run.unlock("nothing").await;

        let second = run.wait_for_lock("a", 0x22).await?;
        let third = run.wait_for_lock("a", 0x33).await?;
        run.unlock("a/11").await;
        let response = second.await?;
        run.record("the second", response);
        // Compact past the waiter's start revision. On etcd, compact only earlier revisions, because a queued waiter
        // that is not yet watching would fail.
        let revision = run.client.kv.put(pb::PutRequest { key: bytes("x"), ..Default::default() }).await?;
        let newest = revision.into_inner().header.context("missing header")?.revision;
        let revision = if run.kind == Kind::Conclave { newest } else { run.since("a/33").await? };
        run.client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        let fourth = run.wait_for_lock("a", 0x44).await?;
        // A waiter whose lease ends is notified only when it reaches the front.
        run.revoke(0x33).await?;
        run.unlock("a/22").await;
        let response = third.await?;
        run.record("the third", response);
        let response = fourth.await?;
        run.record("the fourth", response);
        // The lease of the holder ends.
        run.grant(0x55, LONG).await?;
        let fifth = run.wait_for_lock("a", 0x55).await?;
        run.revoke(0x44).await?;
        let response = fifth.await?;
        run.record("the fifth", response);
        Ok(())
    })
    .await?;
    ensure!(responses.iter().any(|response| response.contains("mutex: session is expired")), "{responses:#?}");
    Ok(())
}

/// The server picks a random lease ID, which the client reads from the key.
#[tokio::test]
async fn without_a_lease_the_server_grants_one() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = Server::start(kind, &Options::default())?;
        let mut client = Client::connect(&server.url()).await?;
        let locked = client.lock.lock(LockRequest { name: bytes("a"), lease: 0 }).await?.into_inner();
        let key = String::from_utf8(locked.key.to_vec())?;
        let id = i64::from_str_radix(key.strip_prefix("a/").context("the key lacks the lock prefix")?, 16)?;
        let lease = client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id, keys: true }).await?.into_inner();
        ensure!(lease.granted_ttl == 60 && lease.keys == [locked.key], "{kind:?}: {lease:?}");
    }
    Ok(())
}

fn key_of(name: &str, lease: i64, rev: i64) -> Option<LeaderKey> {
    Some(LeaderKey { name: bytes(name), key: bytes(&format!("{name}/{lease:x}")), rev, lease })
}

#[tokio::test]
async fn election_responses_match_etcd() -> Result<()> {
    let responses = same(async |run| {
        for id in [0x11, 0x22, 0x33] {
            run.grant(id, LONG).await?;
        }
        run.leader("e").await;
        run.proclaim(None, "x").await;
        run.resign(None).await;
        let mut observed = {
            let mut client = run.client.clone();
            // Headers come with the first message.
            tokio::spawn(async move { client.election.observe(LeaderRequest { name: bytes("e") }).await })
        };
        run.campaign("e", 0x11, "one").await;
        run.leader("e").await;
        let mut observed = in_time("leader to observe", &mut observed).await???.into_inner();
        run.observed(&mut observed).await?;
        // The same lease again, with another value.
        run.campaign("e", 0x11, "two").await;
        let first = run.client.election.leader(LeaderRequest { name: bytes("e") }).await?.into_inner().kv;
        let rev = first.context("a leader")?.create_revision;
        run.proclaim(key_of("e", 0x11, rev), "three").await;
        run.proclaim(key_of("e", 0x11, rev + 1), "never").await;
        run.proclaim(key_of("e", 0x999, rev), "never").await;
        run.campaign("e", 0x999, "never").await;
        for _ in ["two", "three"] {
            run.observed(&mut observed).await?;
        }

        let mut client = run.client.clone();
        let request = CampaignRequest { name: bytes("e"), lease: 0x22, value: bytes("next") };
        let second = tokio::spawn(async move { client.election.campaign(request).await });
        run.present("e/22", true).await?;
        run.resign(key_of("e", 0x11, rev + 1)).await;
        run.resign(key_of("e", 0x11, rev)).await;
        let response = second.await?;
        run.record("elected", response);
        run.observed(&mut observed).await?;
        run.resign(key_of("e", 0x11, rev)).await;
        run.resign(Some(LeaderKey::default())).await;

        // As in etcd, a candidate whose lease has ended is still reported as elected.
        let mut client = run.client.clone();
        let request = CampaignRequest { name: bytes("e"), lease: 0x33, value: bytes("gone") };
        let third = tokio::spawn(async move { client.election.campaign(request).await });
        run.present("e/33", true).await?;
        run.revoke(0x33).await?;
        run.revoke(0x22).await?;
        let response = third.await?;
        run.record("elected without a key", response);
        run.leader("e").await;
        Ok(())
    })
    .await?;
    ensure!(responses.iter().any(|response| response.contains("election: no leader")), "{responses:#?}");
    Ok(())
}

/// A caller that disconnects or times out leaves no key, although its lease is still alive.
#[tokio::test]
async fn a_cancelled_waiter_leaves_no_key() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut run = Script::new(&server).await?;
    for id in [0x11, 0x22, 0x33, 0x44] {
        run.grant(id, LONG).await?;
    }
    run.lock("a", 0x11).await;
    let gone = run.wait_for_lock("a", 0x22).await?;
    let stays = run.wait_for_lock("a", 0x33).await?;
    let mut hurried = tonic::Request::new(LockRequest { name: bytes("a"), lease: 0x44 });
    hurried.set_timeout(Duration::from_millis(300));
    let late = run.client.lock.lock(hurried).await;
    ensure!(late.is_err(), "{late:?}");
    run.present("a/44", false).await?;
    gone.abort();
    run.present("a/22", false).await?;
    ensure!(!stays.is_finished(), "the remaining waiter must keep waiting");
    run.unlock("a/11").await;
    let response = in_time("turn", stays).await???;
    ensure!(response.into_inner().key == "a/33", "the wrong waiter got the lock");
    Ok(())
}

/// The real `etcdctl lock` and `etcdctl elect` share one wait queue with the services.
#[tokio::test]
async fn etcdctl_shares_the_wait_queue() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut run = Script::new(&server).await?;
    let ctl = Bare::new(server.client);
    run.grant(0x11, LONG).await?;
    run.lock("a", 0x11).await;
    let waits = ctl.follow(&["lock", "a"])?;
    let line = async |name: &str, count: i64| -> Result<()> {
        eventually("wait queue of the expected length", async || {
            let found = server_range(&server, queue_range(name)).await?;
            ensure!(found == count, "{found} keys are queued");
            Ok(())
        })
        .await
    };
    line("a", 2).await?;
    ensure!(waits.lines.try_recv().is_err(), "etcdctl must wait");
    run.unlock("a/11").await;
    let key = waits.lines.recv_timeout(Duration::from_secs(30)).context("etcdctl did not get the lock")?;
    ensure!(key.starts_with("a/"), "{key}");
    // Killing etcdctl lets its lease expire, and the next waiter gets the lock.
    drop(waits);
    let response =
        in_time("lock after the holder's death", run.client.lock.lock(LockRequest { name: bytes("a"), lease: 0x11 }));
    ensure!(response.await??.into_inner().key == "a/11", "the wrong waiter got the lock");

    let elected = ctl.follow(&["elect", "e", "me"])?;
    elected.until("me")?;
    run.leader("e").await;
    ensure!(run.responses.last().is_some_and(|response| response.contains("value: b\"me\"")), "{:#?}", run.responses);
    let run_under_lock = ctl.run(&["lock", "b", "echo", "done"], "")?;
    ensure!(run_under_lock.success && run_under_lock.out == "done\n", "{run_under_lock:?}");
    line("b", 0).await
}

/// On a stop signal, both tools immediately release the lock or leave the queue.
#[tokio::test]
async fn a_stop_signal_releases_the_lock() -> Result<()> {
    const WATCHERS: &str = "etcd_debugging_mvcc_watcher_total";
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let mut run = Script::new(&server).await?;
    run.grant(0x11, LONG).await?;
    let ours = Bare::conclavectl(server.client)?;
    for (ctl, is_etcdctl) in [(Bare::new(server.client), true), (ours, false)] {
        for (line, displayed) in [(["lock", "a", "--ttl=600"], ""), (["elect", "a", "me"], "me")] {
            let holds = ctl.follow(&line)?;
            holds.until(displayed)?;
            ensure!(holds.stop()? == Some(0), "the holder's exit code: {ctl:?} {line:?}");

            // The next caller is not blocked.
            in_time("lock", run.lock("a", 0x11)).await?;
            if is_etcdctl {
                wait_for_metric(server.client, WATCHERS, 0.0).await?;
            }
            let waits = ctl.follow(&line)?;
            eventually("second waiter", async || {
                ensure!(server_range(&server, queue_range("a")).await? == 2, "none found");
                Ok(())
            })
            .await?;
            // etcdctl leaves its key behind if the signal arrives before the response to its write. It starts to
            // watch the holder's key only after that response.
            if is_etcdctl {
                wait_for_metric(server.client, WATCHERS, 1.0).await?;
            }

            ensure!(waits.stop()? == Some(1), "the waiter's exit code: {ctl:?} {line:?}");
            ensure!(server_range(&server, queue_range("a")).await? == 1, "a key is left: {ctl:?} {line:?}");
            run.unlock("a/11").await;
        }
    }
    Ok(())
}

fn queue_range(name: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(&format!("{name}/")), range_end: bytes(&format!("{name}0")), ..Default::default() }
}

async fn server_range(server: &Server, request: pb::RangeRequest) -> Result<i64> {
    Ok(Client::connect(&server.url()).await?.kv.range(request).await?.into_inner().count)
}

/// Runs contenders of the given kinds on three members while repeatedly killing the leader.
async fn contended(modes: &str) -> Result<()> {
    const CONTENDERS: u32 = 9;
    const HOLDS: u32 = 12;
    let mut cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let all = (CONTENDERS * HOLDS) as usize;
    let mut contenders = Contenders::start(&cluster.urls(), modes, CONTENDERS, HOLDS)?;
    for part in 1..=2 {
        contenders.until(part * all / 4)?;
        let leader = cluster.leader().await?;
        cluster.kill(leader)?;
        cluster.start_members(&[leader])?;
    }
    let holds = contenders.finish(all)?;
    check(&holds)?;
    for path in modes.split(',') {
        ensure!(holds.iter().any(|hold| hold.way == path), "no contender acquired through {path}");
    }
    Ok(())
}

#[tokio::test]
async fn locks_stay_exclusive_while_leaders_die() -> Result<()> {
    contended("lock,mutex").await
}

#[tokio::test]
async fn elections_stay_exclusive_while_leaders_die() -> Result<()> {
    contended("campaign,election").await
}

/// A graceful stop fails the member's waiters and deletes their keys.
#[tokio::test]
async fn a_stopping_member_fails_its_waiters() -> Result<()> {
    let mut cluster = Cluster::start(Kind::Conclave, 3, 1)?;
    let leader = cluster.leader().await?;
    let mut run =
        Script::new(cluster.members[(leader + 1) % 3].server.as_ref().context("the member is not running")?).await?;
    let mut other =
        Script::new(cluster.members[(leader + 2) % 3].server.as_ref().context("the member is not running")?).await?;
    run.grant(0x11, LONG).await?;
    run.grant(0x22, SHORT * 100).await?;
    other.lock("a", 0x11).await;
    let waits = run.wait_for_lock("a", 0x22).await?;
    let stopped = cluster.members[(leader + 1) % 3].server.as_mut().context("the member is not running")?.stop()?;
    ensure!(stopped.success(), "{stopped}");
    let reported = waits.await?.expect_err("the waiter must not get the lock");
    ensure!(
        reported.code() == tonic::Code::Unavailable && reported.message() == "etcdserver: server stopped",
        "{reported:?}"
    );
    other.present("a/22", false).await
}

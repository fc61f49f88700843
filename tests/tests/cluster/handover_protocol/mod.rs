//! `Admin.HandOver` on real members, step by step.

mod contender;

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_client::{Keys, admin::Access};
use conclave_tests::{
    client::{Client, wait_for_keys},
    cluster::{Cluster, eventually},
    delay::delay,
    drop_in::Started,
    http1,
    process::{Kind, free_ports},
    release::Release,
};
use conclave_wire::{
    conclave::{
        admin::v1::{HandOverRequest, HandOverResponse, hand_over_response::Outcome},
        v1::{AcquireLock, lock_event::State},
    },
    etcdserverpb as pb,
    v3lockpb::LockRequest,
};
use tonic::{Code, Status};

use self::contender::{Contender, campaign};

const NOTHING: [State; 0] = [];

async fn voter_and_replica(flags: &[&str]) -> Result<(Cluster, [String; 2])> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, flags).await?;
    let replica = cluster.plan_read_replica(0).await?;
    cluster.members[replica].flags.extend(flags.iter().map(ToString::to_string));
    cluster.spawn(replica)?;
    eventually("read on the replica", async || cluster.run_conclavectl(replica, &["get", "k"])).await?;

    let urls = [0, replica].map(|n| cluster.members[n].url());
    Ok((cluster, urls))
}

fn to_host(name: &'static str, host: &str) -> HandOverRequest {
    HandOverRequest { name: name.into(), successor_host: host.to_owned(), ..Default::default() }
}

fn between(name: &'static str, holder: &Contender, successor: &Contender) -> HandOverRequest {
    HandOverRequest { holder_token: holder.last.token, successor_token: successor.last.token, ..to_host(name, "") }
}

async fn call(url: &str, request: &HandOverRequest) -> Result<HandOverResponse> {
    Ok(Client::connect(url).await?.admin.hand_over(request.clone()).await?.into_inner())
}

/// Repeats the call until it has this outcome, since a busy member may miss another one's query.
async fn expect(url: &str, request: &HandOverRequest, outcome: Outcome) -> Result<HandOverResponse> {
    eventually(outcome.as_str_name(), async || {
        let response = call(url, request).await?;
        ensure!(response.outcome() == outcome, "{response:?}");
        Ok(response)
    })
    .await
}

async fn expect_refusal(url: &str, request: &HandOverRequest, token: i64, reason: &str) -> Result<()> {
    eventually(reason, async || {
        let response = expect(url, request, Outcome::CannotAsk).await?;
        ensure!(response.others[0].token == token && response.reason.contains(reason), "{response:?}");
        Ok(())
    })
    .await
}

async fn error_code(url: &str, request: &HandOverRequest) -> Result<Code> {
    Ok(call(url, request).await.err().context("the call succeeded")?.downcast::<Status>()?.code())
}

async fn was_asked(contender: &mut Contender, state: State) -> Result<()> {
    let asked = contender.asked().await?;
    ensure!(!asked.is_empty() && asked.iter().all(|one| *one == state), "{asked:?}");
    Ok(())
}

#[tokio::test]
async fn a_handover_asks_only_those_in_its_way() -> Result<()> {
    let (cluster, [voter, replica]) = voter_and_replica(&[]).await?;
    reaches_the_last_waiter(&cluster, &voter, &replica).await.context("the last waiter")?;
    two_at_once_stop_one_holder(&voter, &replica).await.context("two at once")?;
    refuses_other_locks(&voter, &replica).await.context("other locks")?;
    refuses_a_waiter_of_etcd(&cluster, &voter).await.context("a waiter of etcd")?;
    refuses_a_silent_successor(&voter, &replica).await.context("a silent successor")?;
    refuses_bad_requests(&voter).await.context("bad requests")?;
    stays_in_the_namespace(&voter).await.context("a namespace")
}

async fn reaches_the_last_waiter(cluster: &Cluster, voter: &str, replica: &str) -> Result<()> {
    let mut a = Contender::join(voter, "a", campaign("web")).await?;
    let mut b = Contender::join(replica, "b", AcquireLock { etcd_key: true, ..campaign("web") }).await?;
    let mut c = Contender::join(voter, "c", campaign("web")).await?;
    let request = between("web", &a, &c);

    let ready = expect(replica, &to_host("web", "c"), Outcome::Ready).await?;
    let found = [ready.holder, ready.successor].map(|one| one.map(|one| (one.host, one.token)));
    assert_eq!(found, [Some(("a".to_owned(), a.last.token)), Some(("c".to_owned(), c.last.token))]);
    assert_eq!([a.asked().await?, b.asked().await?], [NOTHING; 2]);

    expect(voter, &request, Outcome::AskedWaiters).await?;
    was_asked(&mut b, State::Waiting).await?;
    assert_eq!(a.asked().await?, NOTHING);
    b.leave().await?;
    let mut b = Contender::join(replica, "b", campaign("web")).await?;

    expect(replica, &request, Outcome::AskedHolder).await?;
    was_asked(&mut a, State::Held).await?;
    // The holder keeps the lock for as long as it likes.
    expect(replica, &request, Outcome::AskedHolder).await?;
    a.leave().await?;
    c.until_held().await?;
    expect(replica, &request, Outcome::Done).await?;
    assert_eq!([b.asked().await?, c.asked().await?], [NOTHING; 2]);

    // A second candidate on the leader's host does not make the command stop that leader.
    let _second = Contender::join(voter, "c", campaign("web")).await?;
    expect(voter, &to_host("web", "c"), Outcome::Done).await?;

    eventually("the cause", async || {
        let timeline = cluster.run_conclavectl(0, &["timeline", "web"])?;
        ensure!(timeline.matches("handed over").count() == 1, "{timeline}");
        Ok(())
    })
    .await
}

async fn two_at_once_stop_one_holder(voter: &str, replica: &str) -> Result<()> {
    let a = Contender::join(voter, "a", campaign("two")).await?;
    let mut b = Contender::join(voter, "b", campaign("two")).await?;
    let mut c = Contender::join(voter, "c", campaign("two")).await?;
    let (to_b, to_c) = (between("two", &a, &b), between("two", &a, &c));

    tokio::try_join!(expect(voter, &to_b, Outcome::AskedHolder), expect(replica, &to_c, Outcome::AskedWaiters))?;
    a.leave().await?;
    b.until_held().await?;
    expect(voter, &to_b, Outcome::Done).await?;
    let lost = expect(voter, &to_c, Outcome::OtherHolder).await?;
    assert_eq!(lost.holder.context("no holder")?.host, "b");

    // The new holder has got only the request that was meant for a waiter.
    was_asked(&mut b, State::Waiting).await?;
    assert_eq!(c.asked().await?, NOTHING);

    let to_c = between("two", &b, &c);
    c.leave().await?;
    let _d = Contender::join(voter, "d", campaign("two")).await?;
    expect(voter, &to_c, Outcome::NoSuccessor).await?;
    assert_eq!(b.asked().await?, NOTHING);
    Ok(())
}

async fn refuses_other_locks(voter: &str, replica: &str) -> Result<()> {
    for (name, first, reason) in [
        ("plain", AcquireLock { can_hand_over: false, ..campaign("plain") }, "no leader loop"),
        ("permits", AcquireLock { permits: 2, ..campaign("permits") }, "no leader loop"),
        ("shared", AcquireLock { shared: true, ..campaign("shared") }, "no leader loop"),
        ("try", AcquireLock { no_wait: true, ..campaign("try") }, "no leader loop"),
        ("outer", campaign("outer/inner"), "nested lock"),
    ] {
        let mut a = Contender::join(replica, "a", first).await?;
        let b = Contender::join(voter, "b", campaign(name)).await?;
        for request in [to_host(name, ""), between(name, &a, &b)] {
            expect_refusal(voter, &request, a.last.token, reason).await.context(name)?;
        }
        assert_eq!(a.asked().await?, NOTHING, "{name}");
    }
    Ok(())
}

async fn refuses_a_waiter_of_etcd(cluster: &Cluster, url: &str) -> Result<()> {
    let mut a = Contender::join(url, "a", campaign("mixed")).await?;
    let mut b = Contender::join(url, "b", campaign("mixed")).await?;
    let mut etcd = Client::connect(url).await?;
    let lease = etcd.lease.lease_grant(pb::LeaseGrantRequest { ttl: 900, id: 0 }).await?.into_inner().id;
    let waiter = tokio::spawn(async move { etcd.lock.lock(LockRequest { name: "mixed".into(), lease }).await });
    let root = cluster.root(0).await?;
    wait_for_keys(&root, "mixed/", 3).await?;
    let token = root.get(format!("mixed/{lease:x}")).await?.context("no key")?.create_revision;
    let c = Contender::join(url, "c", campaign("mixed")).await?;

    expect_refusal(url, &between("mixed", &a, &c), token, "client of etcd").await?;
    assert_eq!([a.asked().await?, b.asked().await?], [NOTHING; 2]);
    // Behind the successor, it is in nobody's way.
    expect(url, &between("mixed", &a, &b), Outcome::AskedHolder).await?;
    waiter.abort();
    Ok(())
}

async fn refuses_a_silent_successor(voter: &str, replica: &str) -> Result<()> {
    let mut a = Contender::join(voter, "a", campaign("silent")).await?;
    let mut b = Contender::join_with_grace(replica, "b", campaign("silent"), 2_000).await?;
    let request = between("silent", &a, &b);

    // Its heartbeat is not overdue yet when the first call begins.
    assert_eq!(call(voter, &to_host("silent", "b")).await?.outcome(), Outcome::CannotAsk);
    expect_refusal(voter, &request, b.last.token, "heartbeats have stopped").await?;
    assert_eq!(a.asked().await?, NOTHING);

    let heartbeats = async {
        while b.asked().await?.is_empty() {
            delay(Duration::from_millis(50), "the interval of the heartbeats").await;
        }
        bail!("the successor was asked to leave")
    };
    tokio::select! {
        ready = async { expect(voter, &to_host("silent", "b"), Outcome::Ready).await } => ready.map(drop),
        failure = heartbeats => failure,
    }
}

async fn refuses_bad_requests(url: &str) -> Result<()> {
    for request in [
        to_host("", ""),
        HandOverRequest { successor_token: 5, ..to_host("web", "b") },
        HandOverRequest { successor_token: -5, ..to_host("web", "") },
        HandOverRequest { holder_token: 5, ..to_host("web", "b") },
    ] {
        assert_eq!(error_code(url, &request).await?, Code::InvalidArgument, "{request:?}");
    }

    let mut client = Client::connect(url).await?;
    for hundred in 0..11 {
        let put = |n| pb::PutRequest { key: format!("many/{hundred}-{n}").into(), ..Default::default() };
        let op = |n| pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(n))) };
        client.kv.txn(pb::TxnRequest { success: (0..100).map(op).collect(), ..Default::default() }).await?;
    }
    assert_eq!(error_code(url, &to_host("many", "")).await?, Code::FailedPrecondition);
    Ok(())
}

async fn stays_in_the_namespace(member: &str) -> Result<()> {
    let (address, _) = free_ports()?;
    let mut command = Command::new(Kind::Conclave.program()?);
    command.args(["grpc-proxy", "start", "--namespace=team/"]);
    command.args([format!("--listen-addr={address}"), format!("--endpoints={member}")]);
    let mut proxy = Started::new(command)?;
    proxy.until("started gRPC proxy")?;

    let url = format!("http://{address}");
    expect(&url, &to_host("web", ""), Outcome::NotHeld).await?;
    let mut a = Contender::join(&url, "a", campaign("web")).await?;
    let b = Contender::join(member, "b", campaign("team/web")).await?;
    expect(&url, &between("web", &a, &b), Outcome::AskedHolder).await?;
    was_asked(&mut a, State::Held).await
}

#[tokio::test]
async fn a_handover_outlasts_the_death_of_the_holders_member() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let leader = cluster.leader().await?;
    let [doomed, second, third] = [0, 1, 2].map(|n| cluster.members[(leader + n) % 3].url());
    let mut a = Contender::join(&doomed, "a", campaign("web")).await?;
    let mut b = Contender::join(&second, "b", campaign("web")).await?;
    let mut c = Contender::join(&third, "c", campaign("web")).await?;
    let request = between("web", &a, &c);

    expect(&doomed, &request, Outcome::AskedWaiters).await?;
    was_asked(&mut b, State::Waiting).await?;
    b.leave().await?;
    cluster.kill(leader)?;
    expect_refusal(&third, &request, a.last.token, "disconnected").await?;

    a.resume(&second).await?;
    expect(&third, &request, Outcome::AskedHolder).await?;
    was_asked(&mut a, State::Held).await?;
    a.leave().await?;
    c.until_held().await?;
    expect(&second, &request, Outcome::Done).await.map(drop)
}

#[tokio::test]
async fn neither_outsiders_nor_users_without_permission_stop_a_holder() -> Result<()> {
    let (cluster, [voter, replica]) = voter_and_replica(&["--bcrypt-cost=4", "--anonymous-user=both"]).await?;
    let mut a = Contender::join(&voter, "a", campaign("web")).await?;
    let b = Contender::join(&voter, "b", campaign("web")).await?;
    let request = between("web", &a, &b);

    // The outsider knows all that the page needs, but has no pass.
    let ids = cluster.status(0).await?.header.context("no header")?;
    let keys = format!("{}.{}", a.session(), a.last.token);
    let page = format!("/members/leave?cluster={:x}&member={:x}&keys={keys}&state=HELD", ids.cluster_id, ids.member_id);
    let forged_pass = format!("{:x}.AAAA", cluster.status(1).await?.header.context("no header")?.member_id);
    let refuses_outsiders = || {
        let peer = cluster.members[0].peer;
        assert_eq!(http1::get(peer, &page)?.0, 405);
        assert_eq!(http1::post(peer, &page, &[], "")?.status, 403);
        assert_eq!(http1::post(peer, &page, &[("conclave-pass", &forged_pass)], "")?.status, 403);
        anyhow::Ok(())
    };
    refuses_outsiders()?;

    let admin = cluster.root(0).await?.admin();
    for (user, access) in [("reader", Access::Read), ("writer", Access::Write), ("both", Access::Readwrite)] {
        admin.add_user(user, Some("password")).await?;
        admin.add_role(user).await?;
        admin.grant_role(user, user).await?;
        admin.grant_permission(user, access, Keys::prefix("web/")).await?;
    }
    cluster.enable_authentication().await?;
    refuses_outsiders()?;

    let as_user = |user| replica.replace("://", &format!("://{user}:password@"));
    for user in ["reader", "writer"] {
        eventually("a denial", async || {
            ensure!(error_code(&as_user(user), &request).await? == Code::PermissionDenied, "{user}");
            Ok(())
        })
        .await?;
    }
    assert_eq!(a.asked().await?, NOTHING);

    expect(&as_user("both"), &request, Outcome::AskedHolder).await?;
    was_asked(&mut a, State::Held).await
}

#[tokio::test]
async fn a_handover_during_an_upgrade_needs_only_the_members_of_its_clients() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.use_previous_release()?;
    cluster.members[..2].iter_mut().for_each(|member| member.program = None);
    cluster.start_members(&[0, 1, 2])?;
    cluster.wait_for_feature_level(Release::LATEST.level()).await?;
    let [first, second, old] = [0, 1, 2].map(|n| cluster.members[n].url());

    let mut a = Contender::join(&old, "a", campaign("web")).await?;
    let mut b = Contender::join(&first, "b", campaign("web")).await?;
    let request = between("web", &a, &b);
    assert_eq!(error_code(&old, &request).await?, Code::Unimplemented);
    expect_refusal(&first, &request, a.last.token, "older release").await?;

    a.resume(&second).await?;
    expect(&first, &request, Outcome::AskedHolder).await?;
    was_asked(&mut a, State::Held).await?;
    a.leave().await?;
    b.until_held().await?;
    // The old member applies the entry with the new cause too.
    cluster.wait_converged().await.map(drop)
}

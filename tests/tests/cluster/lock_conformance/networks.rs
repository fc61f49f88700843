//! Healthy leaders keep their terms on a slow link, and behind a balancer that picks a member for each call.

use std::{
    fs,
    net::{SocketAddr, TcpStream},
    process::Command,
    sync::atomic::Ordering::SeqCst,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Endpoint, Keys, Options, Record, Registration, Session, SessionOptions, TransportOptions, failover::Route,
};
use conclave_tests::{
    cluster::eventually,
    delay::delay,
    drop_in::Started,
    process::{conclavectl, free_ports, installed},
};
use futures::future::try_join_all;
use tokio::time::{Instant, timeout};

use super::{
    LONG_TTL, World,
    leaders::{LONGER_THAN_THE_TTL, in_each_language},
};

const ONE_MEGABIT_IN_BYTES: u64 = 125_000;
/// Only some streams reach the silent member, so each language has several candidates.
const CANDIDATES: usize = 4;
/// Enough consecutive calls for the balancer to give each member some.
const CALLS: usize = 12;
const MANY_SESSIONS: usize = 200;
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn slow_link(world: &World) -> Result<()> {
    let runs = in_each_language(world, async |election| {
        let (relay, settings) = world.relay(LONG_TTL)?;
        relay.faults.bytes_per_second.store(ONE_MEGABIT_IN_BYTES, SeqCst);
        let election = election.through(&settings.endpoints);
        let leader = election.leader("", &[("transfer", "")]).await?;
        leader.until("transferred 1000000", 1).await?;
        election.end_first_term(&leader).await
    });
    runs.await.map(drop)
}

/// Starts `haproxy` and returns its URL. It has no health checks, so a silent member keeps getting a third of the calls.
async fn start_balancer(world: &World) -> Result<(String, Started)> {
    start_balancer_for(world, world.cluster.members.iter().map(|member| member.client).collect()).await
}

pub(super) async fn start_balancer_for(world: &World, members: Vec<SocketAddr>) -> Result<(String, Started)> {
    let (address, _) = free_ports()?;
    let mut lines = vec![
        "global\n maxconn 1000\n nbthread 1".to_owned(),
        format!("listen members\n mode http\n bind {address} proto h2\n balance roundrobin"),
        " timeout connect 5s\n timeout client 10m\n timeout server 10m".to_owned(),
    ];
    for (index, member) in members.iter().enumerate() {
        lines.push(format!(" server member{index} {member} proto h2"));
    }
    let config = world.cluster.dir().join("haproxy.cfg");
    fs::write(&config, lines.join("\n") + "\n")?;

    let mut command = Command::new(installed("scripts/setup.sh", &["haproxy"])?);
    command.args(["-db", "-f"]).arg(config);
    let balancer = Started::new(command)?;
    eventually("the balancer's port", async || Ok(TcpStream::connect(address)?)).await?;
    Ok((format!("http://{address}"), balancer))
}

async fn silence_a_follower(world: &World) -> Result<()> {
    let follower = (world.cluster.leader().await? + 1) % world.cluster.members.len();
    world.cluster.server(follower)?.pause(true)
}

pub(super) async fn grpc_balancer(world: &World) -> Result<()> {
    let (url, _balancer) = start_balancer(world).await?;
    let elect = async |group: &str| {
        let runs = in_each_language(world, async |election| {
            let mut leaders = Vec::new();
            for index in 0..CANDIDATES {
                let election = election.clone().case(&format!("{group}{index}")).through(&url);
                leaders.push((election.leader("", &[]).await?, election));
            }
            Ok(leaders)
        });
        runs.await
    };

    let mut leaders = elect("early").await?;
    silence_a_follower(world).await?;
    delay(LONGER_THAN_THE_TTL, "a session that stays with the member would expire").await;
    leaders.extend(elect("late").await?);

    let endings = leaders.iter().flatten().map(|(leader, election)| async move {
        election.end_first_term(leader).await.with_context(|| election.name.clone())
    });
    try_join_all(endings).await.map(drop)
}

/// Covers what the Rust client offers besides locks. Its heartbeats keep the connection busy, so no probe is sent.
pub(super) async fn rust_calls_through_a_balancer(world: &World) -> Result<()> {
    let (url, _balancer) = start_balancer(world).await?;
    let client = Options::new([url]).connect().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let leader = session.election("election").campaign("first").await?;

    let register = |index| Registration::begin(&client, "web", Record::new(format!("host{index}:80")));
    let _registrations = try_join_all((0..CALLS).map(register)).await?;
    let registered = world.client.list(&Keys::prefix("web/")).await?.kvs;
    let watch = |_| client.watch(Keys::one("key"), 0).start();
    let mut watchers = try_join_all((0..CALLS).map(watch)).await?;
    let mut observers: Vec<_> = (0..CALLS).map(|_| client.observe("election")).collect();
    try_join_all(observers.iter_mut().map(|observer| observer.next())).await?;

    silence_a_follower(world).await?;
    watchers.extend(try_join_all((0..3).map(watch)).await?);
    let change = async {
        delay(LONGER_THAN_THE_TTL, "sessions could expire, and idle watches are checked").await;
        for _ in 0..CALLS {
            client.put("key", "").await?;
        }
        leader.proclaim("second").await
    };
    let watched = try_join_all(watchers.iter_mut().map(|watcher| watcher.next()));
    let observed = try_join_all(observers.iter_mut().map(|observer| observer.next()));
    let ((), watched, observed) =
        timeout(HANG_TIMEOUT, async { tokio::try_join!(change, watched, observed) }).await??;

    let key = client.get("key").await?.context("the key is missing")?;
    ensure!(usize::try_from(key.version)? == CALLS, "a repeated write was applied twice");
    for changes in watched {
        ensure!(changes.events.first().and_then(|event| event.kv.as_ref()).is_some_and(|kv| kv.version == 1));
    }
    ensure!(observed.iter().all(|value| value == "second"));
    ensure!(client.list(&Keys::prefix("web/")).await?.kvs == registered, "a registration was lost");
    Ok(())
}

pub(super) async fn commands_through_a_balancer(world: &World) -> Result<()> {
    let (url, _balancer) = start_balancer(world).await?;
    let client = Options::new([url.clone()]).connect().await?;
    let session = Session::begin(&client, SessionOptions::default()).await?;
    let leader = session.election("election").campaign("first").await?;

    let mut observers = Vec::new();
    for line in ["watch --prefix --rev=1 election/", "elect --listen election"] {
        for _ in 0..CANDIDATES {
            let mut command = Command::new(conclavectl()?);
            command.arg(format!("--endpoints={url}")).args(line.split(' '));
            let mut observer = Started::new(command)?;
            observer.until("first")?;
            observers.push(observer);
        }
    }
    delay(LONGER_THAN_THE_TTL, "idle streams are checked, which must print nothing").await;
    leader.proclaim("second").await?;
    for observer in &mut observers {
        observer.until("second")?;
        let output = observer.log();
        ensure!(output.matches("first").count() == 1 && !output.contains("reconnecting"), "{output}");
    }

    silence_a_follower(world).await?;
    leader.proclaim("third").await?;
    observers.iter_mut().try_for_each(|observer| observer.until("third").map(drop))
}

/// More sessions than may resume at a time all get their turn. They are so long that none would go without one.
pub(super) async fn many_rust_sessions(world: &mut World) -> Result<()> {
    let options = SessionOptions { ttl: 100 * LONG_TTL, grace: 10 * LONG_TTL, ..SessionOptions::default() };
    let sessions = try_join_all((0..MANY_SESSIONS).map(|_| Session::begin(&world.client, options))).await?;

    world.cluster.kill(0)?;
    let last_promise_ends = Instant::now() + options.grace;
    world.cluster.start_member(0).await?;

    eventually("a new promise for each session", async || {
        let waiting = sessions.iter().filter(|session| session.protected_until() <= last_promise_ends).count();
        ensure!(waiting == 0, "{waiting} sessions have not resumed");
        Ok(())
    })
    .await
}

/// Otherwise the Rust client would repeat slow calls, and add to a member's load.
pub(super) async fn direct_connection(world: &World) -> Result<()> {
    let endpoint = Endpoint::parse(&world.cluster.members[0].url()).map_err(anyhow::Error::msg)?;
    let connection = Route::new(&TransportOptions::default(), &[endpoint]).connect(0).await?;
    ensure!(!connection.may_be_balanced());
    Ok(())
}

//! No readiness probe passes on a member that is catching up, and a busy member passes them.

use std::{net::SocketAddr, sync::atomic::Ordering::SeqCst, time::Duration};

use anyhow::{Result, ensure};
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::{Cluster, eventually},
    consul_keys::KeyClient,
    delay::delay,
    process::{Kind, Tracer},
    zookeeper::{LONG_SESSIONS, Session, add_listener, four_letter_word, request},
};
use conclave_wire::{
    etcdserverpb::PutRequest,
    grpc::health::v1::{HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient},
};
use tonic::transport::Channel;

const VALUE_BYTES: usize = 20_000;
const MISSED_WRITES: usize = 150;
/// The missed writes take a minute at this rate, so they arrive only after a test has lifted it.
const SLOW_BYTES_PER_SECOND: u64 = 50_000;
const PROBES: usize = 7;

struct Fixture {
    cluster: Cluster,
    zookeeper: Vec<SocketAddr>,
    consul: Vec<KeyClient>,
    leader: usize,
    follower: usize,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
        let listeners = cluster.members.iter_mut().map(|member| add_listener(&mut member.flags, &[LONG_SESSIONS]));
        let zookeeper = listeners.collect::<Result<_>>()?;
        let consul = (0..3).map(|n| KeyClient::plan(&mut cluster, n)).collect::<Result<_>>()?;
        cluster.start_members(&[0, 1, 2])?;
        cluster.wait_for_feature_level(LEVEL).await?;

        let leader = cluster.leader().await?;
        let fixture = Self { cluster, zookeeper, consul, leader, follower: (leader + 1) % 3 };
        fixture.until_ready().await?;
        Ok(fixture)
    }

    async fn write(&self, count: usize) -> Result<()> {
        let client = self.cluster.client(self.leader).await?;
        let put = PutRequest { key: "k".into(), value: vec![1; VALUE_BYTES].into(), ..Default::default() };
        for _ in 0..count {
            eventually("a write", async || Ok(client.kv.clone().put(put.clone()).await?)).await?;
        }
        Ok(())
    }

    async fn is_grpc_healthy(&self) -> Result<bool> {
        let channel = Channel::from_shared(self.cluster.members[self.follower].url())?.connect().await?;
        let response = HealthClient::new(channel).check(HealthCheckRequest::default()).await;
        Ok(response.is_ok_and(|response| response.get_ref().status() == ServingStatus::Serving))
    }

    fn is_follower_to_zookeeper(&self) -> Result<bool> {
        Ok(four_letter_word(self.zookeeper[self.follower], "srvr")?.contains("Mode: "))
    }

    async fn passing_probes(&self) -> Result<Vec<&'static str>> {
        let n = self.follower;
        let outcomes: [_; PROBES] = [
            ("srvr", self.is_follower_to_zookeeper()?),
            ("isro", four_letter_word(self.zookeeper[n], "isro")? == "rw"),
            ("handshake", Session::open(self.zookeeper[n]).await.is_ok()),
            ("status/leader", self.consul[n].json("GET", "status/leader", "").is_ok_and(|leader| leader != "")),
            ("gRPC", self.is_grpc_healthy().await?),
            ("/readyz", self.cluster.http_get(n, "/readyz")?.0 == 200),
            ("/health", self.cluster.http_get(n, "/health")?.0 == 200),
        ];
        Ok(outcomes.into_iter().filter(|(_, passes)| *passes).map(|(name, _)| name).collect())
    }

    async fn until_synced_followers(&self, count: usize) -> Result<()> {
        eventually("the leader's count of followers", async || {
            let report = four_letter_word(self.zookeeper[self.cluster.leader().await?], "mntr")?;
            let lines = ["zk_followers\t2\n".to_owned(), format!("zk_synced_followers\t{count}\n")];
            ensure!(lines.iter().all(|line| report.contains(line)), "{report}");
            Ok(())
        })
        .await
    }

    async fn until_ready(&self) -> Result<()> {
        eventually("a follower that passes every probe", async || {
            let passing = self.passing_probes().await?;
            ensure!(passing.len() == PROBES, "only {passing:?} pass");
            Ok(())
        })
        .await?;
        self.until_synced_followers(2).await
    }

    /// Checks a follower that is behind a slow link, and then lets it catch up.
    async fn check_catch_up(&self) -> Result<()> {
        eventually("a follower that hears the leader", async || {
            let status = self.cluster.status(self.follower).await?;
            ensure!(status.errors.is_empty(), "{status:?}");
            Ok(())
        })
        .await?;
        let passing = self.passing_probes().await?;
        ensure!(passing.is_empty(), "{passing:?} pass on a member that is behind");
        ensure!(self.cluster.http_get(self.follower, "/livez")?.0 == 200);
        self.until_synced_followers(1).await?;

        self.cluster.members[self.follower].proxy.faults.heal();
        self.until_ready().await
    }
}

#[tokio::test]
async fn a_restarted_member_is_ready_only_once_it_has_caught_up() -> Result<()> {
    let mut fixture = Fixture::start().await?;
    let follower = fixture.follower;
    fixture.cluster.stop(follower).await?;
    fixture.write(MISSED_WRITES).await?;

    fixture.cluster.members[follower].proxy.faults.bytes_per_second.store(SLOW_BYTES_PER_SECOND, SeqCst);
    fixture.cluster.spawn(follower)?;
    fixture.cluster.wait_for_log(follower, "\"leader\"").await?;
    ensure!(!fixture.cluster.server(follower)?.log().contains("ready to serve"));
    fixture.check_catch_up().await
}

#[tokio::test]
async fn a_member_that_was_cut_off_is_ready_only_once_it_has_caught_up() -> Result<()> {
    let fixture = Fixture::start().await?;
    let faults = &fixture.cluster.members[fixture.follower].proxy.faults;
    faults.black_hole.store(true, SeqCst);
    fixture.write(MISSED_WRITES).await?;
    fixture.cluster.wait_for_log(fixture.follower, "sending clients to other members").await?;

    faults.bytes_per_second.store(SLOW_BYTES_PER_SECOND, SeqCst);
    faults.black_hole.store(false, SeqCst);
    fixture.check_catch_up().await
}

#[tokio::test]
async fn a_busy_follower_stays_ready_and_keeps_its_sessions_through_an_election() -> Result<()> {
    let fixture = Fixture::start().await?;
    let mut session = Session::open(fixture.zookeeper[fixture.follower]).await?;
    let successor = &fixture.cluster.members[(fixture.leader + 2) % 3].name;
    let successor = fixture.cluster.id(fixture.leader, successor).await?;

    let stall = Tracer::stall_apply(fixture.cluster.server(fixture.follower)?)?;
    fixture.write(1).await?;
    let transfer = format!("{successor:x}");
    eventually("a transfer", async || fixture.cluster.ctl(fixture.leader, &["move-leader", &transfer])).await?;
    for _ in 0..16 {
        ensure!(fixture.is_grpc_healthy().await?);
        delay(Duration::from_millis(250), "the member must stay ready for longer than the lag limit").await;
    }
    ensure!(fixture.is_follower_to_zookeeper()?);

    drop(stall);
    session.succeed(&request::create("/a", b"", request::PERSISTENT)).await.map(drop)
}

//! Crosses each heavy client with a light one of each protocol.
//!
//! A heavy client keeps [`IN_FLIGHT`] requests open. A light request that queued behind them would have about as many
//! jobs ahead. The counts come from the member's log: a client would also count the requests that end while the system
//! runs neither it nor the thread that serves it.
//!
//! DNS and xDS have no heavy request: their answers are bounded or shared. The order of writes is tested in
//! `cluster::write_turns`, and that of HTTP/2 connections on one thread in the `http2` crate.

use std::{
    cell::Cell,
    convert::Infallible,
    net::{Ipv4Addr, SocketAddr},
};

use anyhow::{Context, Result, bail, ensure};
use conclave_api::Protocol;
use conclave_tests::{cluster::eventually, zookeeper::request};
use conclave_wire::etcdserverpb::{
    self as pb,
    range_request::{SortOrder, SortTarget},
    request_op::Request,
};
use conclave_zookeeper::codec::Opcode;
use futures::future::select_all;

use super::{
    Login, Member,
    clients::{Answer, Http, RANGE, call_name, grpc},
    json_lines,
};

const IN_FLIGHT: usize = 60;
const MAX_AHEAD: u64 = 2;
/// Tells heavy HTTP requests from light ones in the log.
const FLOOD_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

/// [`newest_key`] in JSON.
const NEWEST_KEY: &str =
    r#"{"key":"L2JpZy8=","range_end":"L2JpZzA=","limit":1,"sort_order":"DESCEND","sort_target":"MOD"}"#;
/// The same below `/small/`.
const NEWEST_SMALL_KEY: &str =
    r#"{"key":"L3NtYWxsLw==","range_end":"L3NtYWxsMA==","limit":1,"sort_order":"DESCEND","sort_target":"MOD"}"#;

#[derive(Clone, Copy, Debug)]
enum Heavy {
    GrpcReads,
    /// Each page alone is short enough for the thread that serves the connection.
    GrpcPages,
    GrpcWrites,
    JsonReads,
    ConsoleReads,
    ConsulLists,
    PrometheusLists,
    ZooKeeperReads,
    ZooKeeperWrites,
}

fn newest_key() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "/big/".into(),
        range_end: "/big0".into(),
        limit: 1,
        sort_order: SortOrder::Descend.into(),
        sort_target: SortTarget::Mod.into(),
        ..Default::default()
    }
}

struct Flood<'a> {
    member: &'a Member,
    /// The connections that have had no response yet. The member does not know that they are heavy.
    new_connections: Cell<usize>,
}

impl Flood<'_> {
    async fn run(&self, heavy: Heavy) -> Result<Infallible> {
        let client = self.member.server.client;
        let scan = Request::RequestRange(newest_key());
        let put = Request::RequestPut(pb::PutRequest { key: "/written".into(), ..Default::default() });
        match heavy {
            Heavy::GrpcReads => self.grpc(vec![scan]).await,
            Heavy::GrpcPages => {
                let page =
                    pb::RangeRequest { limit: 1_000, keys_only: true, sort_order: 0, sort_target: 0, ..newest_key() };
                self.grpc(vec![Request::RequestRange(page); 4]).await
            }
            Heavy::GrpcWrites => self.grpc(vec![put, scan]).await,
            Heavy::JsonReads => self.http(client, "POST", "/v3/kv/range", NEWEST_KEY).await,
            Heavy::ConsoleReads => self.http(client, "POST", "/ui/api/Range", NEWEST_KEY).await,
            Heavy::ConsulLists => self.http(self.member.ports.http, "GET", "/v1/catalog/node/127.0.0.3", "").await,
            Heavy::PrometheusLists => self.http(client, "GET", "/sd/prometheus", "").await,
            Heavy::ZooKeeperReads => {
                self.zookeeper(Opcode::MultiRead, request::read(Opcode::GetData, "/app", false)).await
            }
            Heavy::ZooKeeperWrites => self.zookeeper(Opcode::Multi, request::set_data("/app", b"y", -1)).await,
        }
    }

    /// Sends transactions on one connection.
    async fn grpc(&self, operations: Vec<Request>) -> Result<Infallible> {
        let client = self.member.grpc().await?;
        let success = operations.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        let txn = pb::TxnRequest { success, ..Default::default() };
        in_parallel(async || {
            loop {
                match client.kv.clone().txn(txn.clone()).await {
                    Ok(_) => self.new_connections.set(0),
                    Err(status) => ensure!(status.message().contains("too many requests"), "{status}"),
                }
            }
        })
        .await
    }

    /// HTTP/1.1 needs a connection for each open request.
    async fn http(&self, address: SocketAddr, method: &str, path: &str, body: &'static str) -> Result<Infallible> {
        in_parallel(async || {
            let mut connection = Http::connect(FLOOD_SOURCE, address).await?;
            ensure!(connection.send(method, path, body, &Login::default()).await? == Answer::Served);
            self.new_connections.update(|count| count - 1);
            loop {
                ensure!(connection.send(method, path, body, &Login::default()).await? == Answer::Served);
            }
        })
        .await
    }

    /// Pipelines large batches in one session.
    async fn zookeeper(&self, opcode: Opcode, item: request::Request) -> Result<Infallible> {
        let batches = vec![request::multi(opcode, &vec![item; 2_000]); IN_FLIGHT];
        let mut session = self.member.session(&Login::default()).await?;
        session.send(&batches).await?;
        while let Some(reply) = session.receive().await? {
            ensure!(reply.code == 0);
            self.new_connections.set(0);
            session.send(&batches[..1]).await?;
        }
        bail!("the heavy session was disconnected")
    }

    async fn check_light_clients(&self, heavy: Heavy) -> Result<()> {
        eventually("flood", async || {
            ensure!(self.new_connections.get() == 0);
            Ok(())
        })
        .await?;

        let login = Login::default();
        for protocol in Protocol::ALL {
            self.check_jobs_ahead(protocol, self.member.read(protocol, &login)).await?;
        }

        // Unlike a get, a short scan always needs the pool of readers.
        let client = self.member.server.client;
        let scan = pb::RangeRequest { key: "/small/".into(), range_end: "/small0".into(), ..newest_key() };
        let mut counts = vec![self.check_jobs_ahead(Protocol::Grpc, grpc(client, RANGE, &scan, &login)).await?];
        for (protocol, path) in [(Protocol::Json, "/v3/kv/range"), (Protocol::Console, "/ui/api/Range")] {
            let mut connection = Http::connect(Ipv4Addr::LOCALHOST, client).await?;
            let scan = connection.send("POST", path, NEWEST_SMALL_KEY, &login);
            counts.push(self.check_jobs_ahead(protocol, scan).await?);
        }
        println!("jobs of {heavy:?} ahead of short scans: {counts:?}");

        match heavy {
            Heavy::GrpcReads => self.check_that_the_flood_queued().await,
            Heavy::ZooKeeperReads => self.check_zookeeper_thread().await,
            _ => Ok(()),
        }
    }

    /// Runs a light request, and returns the number of jobs that it waited for.
    async fn check_jobs_ahead(&self, protocol: Protocol, light: impl Future<Output = Result<Answer>>) -> Result<u64> {
        let start = self.member.log()?.len();
        ensure!(light.await? == Answer::Served, "{protocol:?}");
        // A stream is not logged.
        if protocol == Protocol::Xds {
            return Ok(0);
        }

        let flood_source = format!("\"{FLOOD_SOURCE}:");
        let ahead = eventually("light request in the log", async || {
            let log = self.member.log()?;
            let light =
                log[start..].lines().filter(|line| line.contains(call_name(protocol)) && !line.contains(&flood_source));
            let line = light.flat_map(json_lines).find(|line| line["protocol"] == protocol.name());
            line.and_then(|line| line["jobs ahead"].as_u64()).context(protocol.name())
        })
        .await?;
        ensure!(ahead <= MAX_AHEAD, "{protocol:?} waited for {ahead} jobs");
        Ok(ahead)
    }

    /// The jobs of one connection run in order of arrival, so they show the count that a light request has avoided.
    async fn check_that_the_flood_queued(&self) -> Result<()> {
        eventually("heavy request that waited", async || {
            let log = self.member.log()?;
            ensure!(json_lines(&log).any(|line| line["jobs ahead"].as_u64() >= Some(IN_FLIGHT as u64)));
            Ok(())
        })
        .await
    }

    /// One thread starts and logs the reads of both sessions. The count starts once the light request is in the socket,
    /// so a pause of the test can only lower it.
    async fn check_zookeeper_thread(&self) -> Result<()> {
        let mut session = self.member.session(&Login::default()).await?;
        session.send(&[request::read(Opcode::Exists, "/app", false)]).await?;
        let sent = self.member.log()?.len();
        ensure!(session.receive().await?.is_some_and(|reply| reply.code == 0));

        let ahead = eventually("light request in the log", async || {
            let log = self.member.log()?;
            let served = log.find("zookeeper/exists").context("missing")?;
            Ok(log[sent.min(served)..served].matches("zookeeper/multiRead").count() as u64)
        })
        .await?;
        println!("batches ahead of a ZooKeeper read: {ahead}");
        ensure!(ahead <= MAX_AHEAD, "a ZooKeeper read waited for {ahead} batches");
        Ok(())
    }
}

async fn in_parallel(send: impl AsyncFn() -> Result<Infallible>) -> Result<Infallible> {
    select_all((0..IN_FLIGHT).map(|_| Box::pin(send()))).await.0
}

async fn cross(heavy_clients: &[Heavy]) -> Result<()> {
    let member = Member::start(&[
        "--reader-threads=1",
        "--api-threads=1",
        "--max-txn-ops=5000",
        "--warning-unary-request-duration=1ns",
    ])
    .await?;
    member.put_endpoints("/big", 5_000).await?;
    member.put_endpoints("/small", 200).await?;
    member.put_endpoints("many", 3_000).await?;
    for &heavy in heavy_clients {
        let flood = Flood { member: &member, new_connections: Cell::new(IN_FLIGHT) };
        tokio::select! {
            Err(error) = flood.run(heavy) => return Err(error.context(format!("{heavy:?}"))),
            checked = flood.check_light_clients(heavy) => checked.with_context(|| format!("{heavy:?}"))?,
        }
    }
    Ok(())
}

#[tokio::test]
async fn light_clients_overtake_a_flood_of_grpc_reads_or_writes() -> Result<()> {
    cross(&[Heavy::GrpcReads, Heavy::GrpcPages, Heavy::GrpcWrites]).await
}

#[tokio::test]
#[ignore = "long: four floods"]
async fn light_clients_overtake_a_flood_over_http() -> Result<()> {
    cross(&[Heavy::JsonReads, Heavy::ConsoleReads, Heavy::ConsulLists, Heavy::PrometheusLists]).await
}

#[tokio::test]
#[ignore = "long: two floods"]
async fn light_clients_overtake_a_flood_over_zookeeper() -> Result<()> {
    cross(&[Heavy::ZooKeeperReads, Heavy::ZooKeeperWrites]).await
}

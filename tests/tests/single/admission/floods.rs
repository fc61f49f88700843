//! Crosses each heavy client with a light one of each protocol.
//!
//! A heavy client keeps [`IN_FLIGHT`] requests open. A light request that queued behind them would see about as many
//! complete. DNS and xDS have no heavy request: their answers are bounded or shared.

use std::{cell::Cell, convert::Infallible, net::SocketAddr};

use anyhow::{Result, bail, ensure};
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
    clients::{Answer, Http},
};

const IN_FLIGHT: usize = 60;
/// A light client needs several round trips, from its connection to its answer.
const MAX_PASSING: usize = IN_FLIGHT / 4;
/// The median of these ignores a request during which the system paused a thread.
const SAMPLES: usize = 5;
/// The bound for one request on an open connection.
const MAX_AHEAD: usize = 2;
/// Pauses of the system only add to a count, so one run of [`SAMPLES`] among this many must keep that bound.
const MAX_SAMPLES: usize = 200;

/// [`newest_key`] in JSON.
const NEWEST_KEY: &str =
    r#"{"key":"L2JpZy8=","range_end":"L2JpZzA=","limit":1,"sort_order":"DESCEND","sort_target":"MOD"}"#;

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
    completed: Cell<usize>,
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
                    Ok(_) => self.completed.update(|count| count + 1),
                    Err(status) => ensure!(status.message().contains("too many requests"), "{status}"),
                }
            }
        })
        .await
    }

    /// HTTP/1.1 needs a connection for each open request.
    async fn http(&self, address: SocketAddr, method: &str, path: &str, body: &'static str) -> Result<Infallible> {
        in_parallel(async || {
            let mut connection = Http::connect(address).await?;
            loop {
                ensure!(connection.send(method, path, body, &Login::default()).await? == Answer::Served);
                self.completed.update(|count| count + 1);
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
            self.completed.update(|count| count + 1);
            session.send(&batches[..1]).await?;
        }
        bail!("the heavy session was disconnected")
    }

    async fn check_light_clients(&self, heavy: Heavy) -> Result<()> {
        // The cost of a connection is known once it has completed a request.
        for count in 1..=IN_FLIGHT {
            eventually("the flood", async || {
                ensure!(self.completed.get() >= count);
                Ok(())
            })
            .await?;
        }

        for protocol in Protocol::ALL {
            let mut passing = [0; SAMPLES];
            for count in &mut passing {
                let before = self.completed.get();
                ensure!(self.member.read(protocol, &Login::default()).await? == Answer::Served);
                *count = self.completed.get() - before;
            }
            passing.sort_unstable();
            println!("{heavy:?} that completed during a read over {protocol:?}: {passing:?}");
            ensure!(passing[SAMPLES / 2] <= MAX_PASSING, "{protocol:?} waited for {passing:?} of {heavy:?}");
        }
        self.check_light_scan(heavy).await
    }

    /// Unlike a get, this read shares the pool of readers with the flood.
    async fn check_light_scan(&self, heavy: Heavy) -> Result<()> {
        let mut client = self.member.grpc().await?;
        let scan = pb::RangeRequest { key: "/small/".into(), range_end: "/small0".into(), ..newest_key() };
        let mut passing = Vec::new();
        while !passing.last_chunk().is_some_and(|run: &[usize; SAMPLES]| run.iter().all(|count| *count <= MAX_AHEAD)) {
            ensure!(passing.len() < MAX_SAMPLES, "a short scan waited for {passing:?} of {heavy:?}");
            let before = self.completed.get();
            client.kv.range(scan.clone()).await?;
            passing.push(self.completed.get() - before);
        }
        println!("{heavy:?} that completed during a short scan: {passing:?}");
        Ok(())
    }
}

async fn in_parallel(send: impl AsyncFn() -> Result<Infallible>) -> Result<Infallible> {
    select_all((0..IN_FLIGHT).map(|_| Box::pin(send()))).await.0
}

async fn cross(heavy_clients: &[Heavy]) -> Result<()> {
    let member = Member::start(&["--reader-threads=1", "--api-threads=1", "--max-txn-ops=20000"]).await?;
    member.put_endpoints("/big", 20_000).await?;
    member.put_endpoints("/small", 200).await?;
    member.put_endpoints("many", 3_000).await?;
    for &heavy in heavy_clients {
        let flood = Flood { member: &member, completed: Cell::new(0) };
        tokio::select! {
            Err(error) = flood.run(heavy) => return Err(error.context(format!("{heavy:?}"))),
            checked = flood.check_light_clients(heavy) => checked?,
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

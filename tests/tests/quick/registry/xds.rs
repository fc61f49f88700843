//! xDS, with Python's `grpcio` as the client.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    io::{BufRead, BufReader, Write},
    net::SocketAddr,
    process::{ChildStdout, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_client::{
    Code, Keys,
    admin::Access,
    registry::{InstanceCheck, ServiceInstance},
};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, Process, free_ports, installed},
    raw_codec::RawCodec,
};
use serde_json::json;

use super::{ALLOW_PROBES, access::enable_auth, connect, frequent, start, web};

/// `tests/foreign/xds/balance.py`.
struct Grpcio {
    process: Process,
    output: RefCell<BufReader<ChildStdout>>,
}

impl Grpcio {
    /// Returns the program and its backends as instances. It uses the first of `servers` that is running.
    fn start(servers: &[SocketAddr]) -> Result<(Self, [ServiceInstance; 2])> {
        let servers: Vec<_> = servers.iter().map(ToString::to_string).collect();
        let server =
            json!({ "server_uri": format!("ipv4:{}", servers.join(",")), "channel_creds": [{ "type": "insecure" }] });
        let mut command = Command::new(installed("scripts/foreign.sh", &["xds"])?);
        command
            .env("GRPC_XDS_BOOTSTRAP_CONFIG", json!({ "xds_servers": [server], "node": { "id": "test" } }).to_string());
        command.env_remove("grpc_proxy").env_remove("https_proxy").env_remove("http_proxy");
        let mut process = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()))?;
        let output = RefCell::new(BufReader::new(process.stdout.take().context("no output")?));
        let program = Self { process, output };
        let ports = program.read()?;
        Ok((program, ["a", "b"].map(|id| ServiceInstance { port: ports[id], ..web(id, []) })))
    }

    fn read(&self) -> Result<BTreeMap<String, u32>> {
        let mut line = String::new();
        self.output.borrow_mut().read_line(&mut line)?;
        Ok(serde_json::from_str(&line)?)
    }

    fn run(&self, command: &str) -> Result<BTreeMap<String, u32>> {
        writeln!(self.process.stdin.as_ref().context("no input")?, "{command}")?;
        self.read()
    }

    /// Waits until calls end at exactly these backends, or in `errors`.
    async fn wait_for(&self, expected: &[&str]) -> Result<()> {
        eventually(&format!("calls to {expected:?}"), async || {
            let counts = self.run("call 80")?;
            ensure!(counts.keys().eq(expected), "{counts:?}");
            Ok(())
        })
        .await
    }
}

#[tokio::test]
#[ignore = "needs grpcio"]
async fn grpcio_balances_by_weight_and_follows_health_across_a_leader_kill() -> Result<()> {
    let (mut cluster, mut servers) = (Cluster::plan(Kind::Conclave, 3, 1)?, Vec::new());
    for member in &mut cluster.members {
        let (address, _) = free_ports()?;
        member.flags = vec![format!("--listen-xds-urls=http://{address}"), ALLOW_PROBES.to_owned()];
        servers.push(address);
    }
    cluster.start_members(&[0, 1, 2])?;
    let registry = connect(&cluster).await?.registry();
    servers.swap(0, cluster.leader().await?);
    let (grpcio, [a, b]) = Grpcio::start(&servers)?;
    grpcio.wait_for(&["errors"]).await?;
    let checks = vec![InstanceCheck { grpc: format!("127.0.0.1:{}", b.port), ..frequent() }];
    let b = ServiceInstance { weight: Some(3), checks, ..b };
    registry.register(a).await?;
    let registered = registry.register(b.clone()).await?;
    grpcio.wait_for(&["a", "b"]).await?;
    // The client picks at random. These bounds are seven standard deviations from 750.
    let counts = grpcio.run("call 1000")?;
    assert!((650..850).contains(&counts["b"]) && counts["a"] + counts["b"] == 1000, "{counts:?}");

    for kill_leader in [false, true] {
        if kill_leader {
            cluster.kill(cluster.leader().await?)?;
            assert_eq!(grpcio.run("call 200")?.get("errors"), None);
        }
        grpcio.run("fail b")?;
        grpcio.wait_for(&["a"]).await?;
        grpcio.run("recover b")?;
        grpcio.wait_for(&["a", "b"]).await?;
        registered.deregister().await?;
        grpcio.wait_for(&["a"]).await?;
        registry.register(b.clone()).await?;
        grpcio.wait_for(&["a", "b"]).await?;
    }
    Ok(())
}

#[tokio::test]
#[ignore = "needs grpcio"]
async fn an_open_xds_stream_follows_permissions() -> Result<()> {
    let (address, _) = free_ports()?;
    let listen = format!("--listen-xds-urls=http://{address}");
    let (cluster, client) = start(1, &[&listen, "--registry-anonymous-user=app", "--bcrypt-cost=4"]).await?;
    let root = enable_auth(&cluster, &client, &["web/"]).await?;
    let (grpcio, [a, _]) = Grpcio::start(&[address])?;
    root.registry().register(a).await?;
    grpcio.wait_for(&["a"]).await?;
    root.admin().revoke_permission("app", Keys::prefix("web/")).await?;
    grpcio.wait_for(&["errors"]).await?;
    root.admin().grant_permission("app", Access::Read, Keys::prefix("web/")).await?;
    grpcio.wait_for(&["a"]).await
}

#[tokio::test]
async fn xds_streams_need_valid_credentials_and_are_limited() -> Result<()> {
    const PATH: &str = "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources";
    let (address, _) = free_ports()?;
    let listen = format!("--listen-xds-urls=http://{address}");
    let (cluster, client) = start(1, &[&listen, "--registry-max-watchers=1", "--bcrypt-cost=4"]).await?;
    let root = enable_auth(&cluster, &client, &[]).await?;
    // Waits until the catalog is loaded.
    root.registry().services().await?;
    let channel = tonic::transport::Endpoint::new(format!("http://{address}"))?.connect().await?;
    let open = async |authorization: Option<&str>| {
        let (mut grpc, mut request) =
            (tonic::client::Grpc::new(channel.clone()), tonic::Request::new(futures::stream::pending()));
        if let Some(authorization) = authorization {
            request.metadata_mut().insert("authorization", authorization.parse()?);
        }
        grpc.ready().await?;
        anyhow::Ok(grpc.streaming(request, PATH.parse()?, RawCodec).await)
    };
    let mut stream = open(Some("Bearer app:secret")).await??.into_inner();
    let rejection = async |authorization| anyhow::Ok(open(authorization).await?.err().map(|status| status.code()));
    for wrong in [None, Some("app:wrong"), Some("nobody:secret"), Some("Basic !"), Some("token.1")] {
        assert_eq!(rejection(wrong).await?, Some(Code::Unauthenticated), "{wrong:?}");
    }
    assert_eq!(rejection(Some("Basic YXBwOnNlY3JldA==")).await?, Some(Code::ResourceExhausted));
    root.admin().change_password("app", "new").await?;
    assert_eq!(rejection(Some("app:secret")).await?, Some(Code::Unauthenticated));
    assert_eq!(stream.message().await.err().map(|status| status.code()), Some(Code::Unavailable));
    Ok(())
}

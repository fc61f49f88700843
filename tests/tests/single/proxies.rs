//! Runs `gateway` and `grpc-proxy` with etcd's flags, and checks that they are transparent to clients.

mod failover;
mod unread;

use std::{
    net::{SocketAddr, TcpStream},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{Client, WatchResponses, in_time},
    cluster::{Cluster, eventually},
    drop_in::{Program, Started},
    etcdctl::Bare,
    http1::{Connection, get},
    names::Names,
    pki::CertOptions,
    process::{Kind, Options, Server, free_ports, peers, run_to_end},
    secured::{Ctl, TestCerts, secure},
};
use conclave_wire::etcdserverpb as pb;
use tokio::sync::mpsc;

const READY_GATEWAY: &str = "ready to proxy client requests";
const READY_PROXY: &str = "started gRPC proxy";

pub(crate) struct ProxyProcess {
    /// Killed when this is dropped.
    process: Started,
    pub(crate) address: SocketAddr,
    _program: Program,
}

pub(crate) fn start(kind: Kind, command: &str, endpoints: &str, more: &[&str]) -> Result<ProxyProcess> {
    let program = Program::new(kind)?;
    let line = program.command();
    let endpoints = format!("--endpoints={endpoints}");
    run(program, line, command, &[&[endpoints.as_str()], more].concat())
}

/// Starts a proxy, using `line` as the base command.
fn run(program: Program, mut line: Command, command: &str, flags: &[&str]) -> Result<ProxyProcess> {
    let (address, _) = free_ports()?;
    line.args([command, "start"]).arg(format!("--listen-addr={address}")).args(flags);
    if command == "grpc-proxy" {
        line.arg(format!("--advertise-client-url={address}"));
    }
    let mut process = Started::new(line)?;
    process.until(if command == "gateway" { READY_GATEWAY } else { READY_PROXY })?;
    Ok(ProxyProcess { process, address, _program: program })
}

#[test]
fn a_rebound_page_cannot_pose_as_a_grpc_client() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    for (host, status) in [("localhost", 200), ("site.example", 421)] {
        let headers = [("Host", host), ("User-Agent", "Mozilla/5.0"), ("Content-Type", "application/grpc")];
        let response =
            Connection::new(TcpStream::connect(proxy.address)?).call("GET", "/proxy/metrics", &headers, "")?;
        ensure!(response.status == status, "{host}: {}", response.status);
    }
    Ok(())
}

#[tokio::test]
async fn the_metrics_listener_does_not_serve_grpc() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let (metrics, _) = free_ports()?;
    let flag = format!("--metrics-addr=http://{metrics}");
    let proxy = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[&flag])?;
    ensure!(get(metrics, "/proxy/metrics")?.1.contains("etcd_grpc_proxy"));
    for (address, served) in [(proxy.address, true), (metrics, false)] {
        let mut client = Client::connect(&format!("http://{address}")).await?;
        let result = client.kv.put(pb::PutRequest { key: "key".into(), ..Default::default() }).await;
        ensure!(result.is_ok() == served, "{address}: {result:?}");
    }
    Ok(())
}

#[tokio::test]
async fn the_client_logs_in_again_behind_either_proxy() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = Server::start(kind, &Options { flags: vec!["--bcrypt-cost=4".to_owned()], ..Options::default() })?;
        let ctl = Bare::new(server.client);
        ensure!(ctl.run(&["user", "add", "root:pw"], "")?.success && ctl.run(&["auth", "enable"], "")?.success);
        let proxy = start(kind, "grpc-proxy", &server.client.to_string(), &[])?;
        let client = conclave_client::Options::new([proxy.address.to_string()]).user("root", "pw").connect().await?;
        client.put("key", "before").await?;

        // Setting a password ends the user's tokens, even if it is the same.
        ensure!(ctl.run(&["--user=root:pw", "user", "passwd", "root", "--interactive=false"], "pw\n")?.success);
        client.put("key", "after").await.with_context(|| format!("{kind:?}"))?;
    }
    Ok(())
}

#[test]
fn proxies_are_transparent_to_etcdctl() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = Server::start(kind, &Options::default())?;
        let member = server.client.to_string();
        // Nothing listens on the first endpoint.
        let (nobody, _) = free_ports()?;
        for (command, more, prefix) in [
            ("gateway", &["--retry-delay=10s"][..], ""),
            ("grpc-proxy", &[][..], ""),
            ("grpc-proxy", &["--namespace=team/"][..], "team/"),
        ] {
            let mut between = start(kind, command, &format!("{nobody},{member}"), more)?;
            let ctl = Bare::new(between.address);
            for (args, expected) in [
                (&["put", "a", "1"][..], "OK\n"),
                (&["put", "b", "2", "--prev-kv"][..], "OK\n"),
                (&["get", "a", "--from-key"][..], "a\n1\nb\n2\n"),
                (&["get", "a", "--consistency=s"][..], "a\n1\n"),
                (&["put", "a", "3", "--prev-kv"][..], "OK\na\n1\n"),
                // A client always reads its own write.
                (&["get", "a", "--consistency=s"][..], "a\n3\n"),
                (&["del", "a", "--from-key", "--prev-kv"][..], "2\na\n3\nb\n2\n"),
            ] {
                let printed = ctl.run(args, "")?;
                ensure!(printed.out == expected, "{kind:?} {command} {more:?} {args:?}: {printed:?}");
            }
            ensure!(
                ctl.run(&["txn"], "version(\"a\") = \"0\"\n\nput a 4\nget a\n\n\n")?.out == "SUCCESS\n\nOK\n\na\n4\n"
            );
            let printed = Bare::new(server.client).run(&["get", "", "--prefix", "--keys-only"], "")?;
            ensure!(printed.out == format!("{prefix}a\n\n"), "{kind:?} {command}: {printed:?}");
            ensure!(ctl.run(&["del", "a"], "")?.out == "1\n");
            let status = between.process.stop()?;
            ensure!(status.success() || kind == Kind::Etcd, "{status}");
        }
    }
    Ok(())
}

/// Compares the Go client's helpers with and without a proxy, on Conclave and on etcd.
#[tokio::test]
async fn the_proxy_is_transparent_to_go_client_helpers() -> Result<()> {
    let mut seen = Vec::new();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let cluster = Cluster::unproxied(kind, 3, Vec::new())?;
        cluster.leader().await?;
        let members = cluster.urls().join(",");
        let between = start(kind, "grpc-proxy", &members, &[])?;
        for (path, endpoints) in [("directly", members), ("through a proxy", between.address.to_string())] {
            let mut helpers = Command::new(peers()?.join("helpers"));
            helpers.arg(format!("-endpoints={endpoints}"));
            let ended = run_to_end(helpers)?;
            ensure!(ended.status.success() && ended.stdout.ends_with("\ndone\n"), "{kind:?} {path}: {ended:?}");
            seen.push((kind, path, ended.stdout));
        }
    }
    for (kind, path, printed) in &seen[1..] {
        assert_eq!(*printed, seen[0].2, "{kind:?} {path}");
    }
    Ok(())
}

/// Clients authenticate to the proxy, and the proxy authenticates to members.
#[test]
fn the_proxy_uses_tls_on_both_sides() -> Result<()> {
    let certs = TestCerts::new()?;
    // A proxy's certificate must not name a user.
    let nameless = certs.ca.issue("nameless", &CertOptions { common_name: "", ..CertOptions::default() })?;
    let ca = certs.ca.file.display().to_string();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let member = secure(kind, certs.flags("", &certs.good, true))?;
        let flags = [
            format!("--cert={}", nameless.certificate.display()),
            format!("--key={}", nameless.key.display()),
            format!("--cacert={ca}"),
            format!("--cert-file={}", certs.good.certificate.display()),
            format!("--key-file={}", certs.good.key.display()),
            format!("--trusted-ca-file={ca}"),
        ];
        let flags = flags.each_ref().map(String::as_str);
        let between = start(kind, "grpc-proxy", &format!("https://{}", member.client), &flags)?;
        let known = Ctl::new(between.address, &certs, Some(&certs.good));
        known.assert_prints(&["put", "a", "1"], "OK\n")?;
        known.assert_prints(&["get", "a"], "a\n1\n")?;
        let untrusted = Ctl::new(between.address, &certs, None).run(&["get", "a", "--command-timeout=2s"])?;
        ensure!(!untrusted.success, "{kind:?}: {untrusted:?}");
    }
    Ok(())
}

#[test]
fn proxies_discover_members_through_dns() -> Result<()> {
    let certs = TestCerts::new()?;
    let hosts = vec!["c.test", "m0.c.test", "127.0.0.1"];
    let named = certs.ca.issue("named", &CertOptions { common_name: "", hosts, ..CertOptions::default() })?;
    let (certificate, key) = (named.certificate.display(), named.key.display());
    let ca = certs.ca.file.display();
    let found_openly = vec!["--discovery-srv-name=open".to_owned(), "--insecure-discovery".to_owned()];
    // etcd's proxy uses its CA only if it also has a client certificate.
    let cert = [format!("--cacert={ca}"), format!("--cert={certificate}"), format!("--key={key}")];
    let cases = [
        ("gateway", found_openly.clone()),
        ("gateway", vec![format!("--trusted-ca-file={ca}")]),
        ("grpc-proxy", found_openly),
        ("grpc-proxy", cert.to_vec()),
    ];
    for kind in [Kind::Etcd, Kind::Conclave] {
        let (open, closed) = (Server::start(kind, &Options::default())?, secure(kind, certs.flags("", &named, false))?);
        let services = [("_etcd-client-open", open.client.port()), ("_etcd-client-ssl", closed.client.port())];
        let Some(names) = Names::serve(&services)? else { return Ok(()) };
        for (command, flags) in &cases {
            let program = Program::new(kind)?;
            let line = names.wrapper(&program)?;
            let flags = flags.iter().map(String::as_str).chain(["--discovery-srv=c.test"]).collect::<Vec<_>>();
            let between = run(program, line, command, &flags)?;
            // A gateway leaves TLS to its clients.
            let printed = if flags[0].starts_with("--trusted") {
                Ctl::new(between.address, &certs, None).run(&["put", "a", "1"])?
            } else {
                Bare::new(between.address).run(&["put", "a", "1"], "")?
            };
            ensure!(printed.out == "OK\n", "{kind:?} {command} {flags:?}: {printed:?}");
        }
    }
    Ok(())
}

#[test]
fn invalid_proxy_flags_are_rejected() -> Result<()> {
    // A proxy binds its port before it checks some flags, and the default port may belong to another test's server.
    let (address, _) = free_ports()?;
    let listen = format!("--listen-addr={address}");
    let port = address.port();

    for (args, expected) in [
        (format!("gateway start {listen} --endpoints={address}"), "should not resolve to"),
        (format!("gateway start --listen-addr=0.0.0.0:{port} --endpoints={address}"), "should not resolve to"),
        (format!("gateway start {listen} --retry-delay=soon"), "invalid duration"),
        (format!("grpc-proxy start {listen} --resolver-prefix=x"), "invalid resolver-ttl 0"),
        (format!("grpc-proxy start {listen} --resolver-ttl=5"), "invalid resolver-prefix \"\""),
        (format!("grpc-proxy start {listen} --experimental-leasing-prefix=x"), "is not available"),
        (format!("grpc-proxy start {listen} --cert=/nowhere --key=/nowhere"), "--cert /nowhere"),
        (format!("grpc-proxy start {listen} --metrics-addr=https://127.0.0.1:0"), "needs --cert-file"),
    ] {
        let program = Program::new(Kind::Conclave)?;
        let mut command = program.command();
        command.args(args.split(' '));
        let ended = run_to_end(command)?;
        ensure!(ended.status.code() == Some(1) && ended.stderr.contains(expected), "{args:?}: {ended:?}");
    }
    Ok(())
}

type Watcher = (mpsc::Sender<pb::WatchRequest>, WatchResponses);

async fn watch(client: &Client, start_revision: i64) -> Result<Watcher> {
    let (requests, mut responses) = client.watch_stream();
    let create =
        pb::WatchCreateRequest { key: "k/".into(), range_end: "k0".into(), start_revision, ..Default::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    requests.send(pb::WatchRequest { request_union }).await?;
    let created = in_time("response", responses.message()).await??.context("the stream ended")?;
    ensure!(created.created && !created.canceled, "{created:?}");
    Ok((requests, responses))
}

/// Returns the revisions of all events up to the final key.
async fn event_revisions((_requests, responses): &mut Watcher) -> Result<Vec<i64>> {
    let mut revisions = Vec::new();
    loop {
        let response = in_time("events", responses.message()).await??.context("the stream ended")?;
        ensure!(!response.canceled, "{response:?}");
        for event in response.events {
            let kv = event.kv.context("missing key")?;
            revisions.push(kv.mod_revision);
            if kv.key == "k/last" {
                return Ok(revisions);
            }
        }
    }
}

async fn put(client: &Client, key: &str, bytes: usize) -> Result<()> {
    eventually("a write", async || {
        let put = pb::PutRequest { key: key.to_owned().into(), value: vec![b'v'; bytes].into(), ..Default::default() };
        Ok(client.kv.clone().put(put).await?)
    })
    .await
    .map(drop)
}

/// Kills each member in turn, so that the proxy loses its upstream at least once.
#[tokio::test]
async fn watchers_share_a_feed_and_miss_nothing() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    cluster.leader().await?;
    let between = start(Kind::Conclave, "grpc-proxy", &cluster.urls().join(","), &[])?;
    let client = Client::connect(&format!("http://{}", between.address)).await?;
    put(&client, "k/first", 1).await?;
    // A watch starts at its member's current revision, so all members must have caught up.
    cluster.caught_up().await?;
    let mut from_now = Vec::new();
    let mut from_the_first = Vec::new();
    for _ in 0..20 {
        from_now.push(watch(&client, 0).await?);
        from_the_first.push(watch(&client, 1).await?);
    }
    for n in 0..3 {
        for i in 0..50 {
            put(&client, &format!("k/{n}/{i}"), 1).await?;
        }
        cluster.kill(n)?;
        for i in 50..100 {
            put(&client, &format!("k/{n}/{i}"), 1).await?;
        }
        cluster.start_members(&[n])?;
    }
    put(&client, "k/last", 1).await?;
    let direct = Client::connect(&cluster.members[0].url()).await?;
    let expected = event_revisions(&mut watch(&direct, 1).await?).await?;
    for watcher in &mut from_the_first {
        ensure!(event_revisions(watcher).await? == expected);
    }
    for watcher in &mut from_now {
        let reported = event_revisions(watcher).await?;
        let (first, last) = (reported.first(), reported.last());
        ensure!(
            reported == expected[1..],
            "{} of {} events, {first:?} to {last:?}",
            reported.len(),
            expected.len() - 1
        );
    }
    eventually("single shared upstream watch", async || {
        let (_, metrics) = get(between.address, "/proxy/metrics")?;
        ensure!(metrics.contains("\netcd_grpc_proxy_watchers_coalescing_total 39\n"), "{metrics}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_slow_watcher_catches_up() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let between = start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    let url = format!("http://{}", between.address);
    let (slow, quick) = (Client::connect(&url).await?, Client::connect(&url).await?);
    let mut late = watch(&slow, 0).await?;
    let mut prompt = watch(&quick, 0).await?;

    // Write many times the proxy's buffer for one client. The other client keeps reading, and so keeps its feed.
    let write = async {
        for n in 0..200 {
            put(&quick, &format!("k/{n}"), 64 << 10).await?;
        }
        put(&quick, "k/last", 1).await
    };
    let ((), expected) = tokio::try_join!(write, event_revisions(&mut prompt))?;
    ensure!(expected.len() == 201, "{}", expected.len());
    ensure!(event_revisions(&mut late).await? == expected);

    // Back on the shared feed, it must get each event once.
    eventually("single shared upstream watch", async || {
        let (_, metrics) = get(between.address, "/proxy/metrics")?;
        ensure!(metrics.contains("\netcd_grpc_proxy_watchers_coalescing_total 1\n"), "{metrics}");
        Ok(())
    })
    .await?;
    put(&quick, "k/again", 1).await?;
    put(&quick, "k/last", 1).await?;
    let revisions = event_revisions(&mut late).await?;
    ensure!(revisions == event_revisions(&mut prompt).await?, "{revisions:?}");
    Ok(())
}

/// etcd speaks the protocol that ALPN selected, so the proxy must not offer HTTP/2 for an HTTP/1.1 request.
#[test]
fn metrics_are_fetched_from_a_member_over_tls() -> Result<()> {
    let certificates = TestCerts::new()?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = secure(kind, certificates.flags("", &certificates.good, false))?;
        let flags = Ctl::new(server.client, &certificates, None).flags;
        let proxy = start(Kind::Conclave, "grpc-proxy", &format!("https://{}", server.client), &[&flags[1]])?;
        let (_, page) = get(proxy.address, "/metrics")?;
        ensure!(page.contains("etcd_server_"), "{kind:?}: {page}");
    }
    Ok(())
}

/// Two separate members stand in for a leader and a follower that lags.
#[tokio::test]
async fn ordered_reads_skip_a_member_that_lags() -> Result<()> {
    let member = || Server::start(Kind::Conclave, &Options::default());
    let members = [member()?, member()?];
    let endpoints = format!("{},{}", members[0].client, members[1].client);
    let proxy = start(Kind::Conclave, "grpc-proxy", &endpoints, &["--experimental-serializable-ordering"])?;
    let mut client = Client::connect(&format!("http://{}", proxy.address)).await?;
    client.kv.put(pb::PutRequest { key: "key".into(), ..Default::default() }).await?;
    let range = pb::RangeRequest { key: "key".into(), serializable: true, ..Default::default() };
    let read = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range.clone())) };
    for _ in &members {
        let response = client.kv.txn(pb::TxnRequest { success: vec![read.clone()], ..Default::default() }).await?;
        assert_eq!(response.get_ref().header.map(|header| header.revision), Some(2));
    }
    assert_eq!(client.kv.range(range).await?.get_ref().count, 1);
    Ok(())
}

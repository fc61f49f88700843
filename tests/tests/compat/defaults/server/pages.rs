//! No HTTP port serves another site's page, while programs and a port's own pages are served as before.

use std::{
    net::{SocketAddr, TcpStream},
    process::Command,
};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    http1::Connection,
    process::{Kind, Options, Process, Server, conclavectl, free_ports},
};

use crate::defaults::Origin;

type Headers<'a> = &'a [(&'a str, &'a str)];

const BROWSER: (&str, &str) = ("User-Agent", "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0");
const OTHER_SITE: (&str, &str) = ("Origin", "https://site.example");
const REBOUND: (&str, &str) = ("Host", "site.example:2379");
const SERVICE: (&str, &str) = ("Host", "conclave.default.svc:2379");
const WEBSOCKET: [(&str, &str); 4] = [
    ("Connection", "Upgrade"),
    ("Upgrade", "websocket"),
    ("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ("Sec-WebSocket-Version", "13"),
];

/// Sends `request`, which is a method and a path. Returns the status and the origin that may read the response.
fn send(address: SocketAddr, request: &str, headers: Headers) -> Result<(u16, Option<String>)> {
    let (method, path) = request.split_once(' ').unwrap_or_default();
    let body = if path.starts_with("/v3/") && method == "POST" { r#"{"key": "aw=="}"# } else { "" };
    let response = Connection::new(TcpStream::connect(address)?).call(method, path, headers, body)?;
    let mut lines = response.headers.iter().map(|line| line.to_lowercase());
    let allowed = lines.find_map(|line| Some(line.strip_prefix("access-control-allow-origin: ")?.to_owned()));
    Ok((response.status, allowed))
}

async fn check_port(address: SocketAddr, request: &str) -> Result<()> {
    eventually(request, async || {
        ensure!(send(address, request, &[])?.0 == 200);
        Ok(())
    })
    .await?;

    let is_status_page = matches!(request, "GET /metrics" | "GET /version");
    let unless_status_page = if is_status_page { 200 } else { 421 };
    let cases: [(Headers, u16); 7] = [
        (&[REBOUND], 200),
        (&[BROWSER, SERVICE], 200),
        (&[BROWSER, ("Origin", "http://localhost"), ("Sec-Fetch-Site", "same-origin")], 200),
        (&[BROWSER, OTHER_SITE], 403),
        (&[BROWSER, ("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "no-cors")], 403),
        // A browser's POST or PUT would have an `Origin`.
        (&[BROWSER, REBOUND], if request.starts_with("GET") { unless_status_page } else { 200 }),
        (&[REBOUND, ("Origin", "http://site.example:2379")], unless_status_page),
    ];
    for (headers, status) in cases {
        let response = send(address, request, headers)?;
        ensure!(response == (status, None), "{request} at {address} with {headers:?}: {response:?}");
    }
    Ok(())
}

fn check_websockets_and_console(member: SocketAddr) -> Result<()> {
    let cases: [(Headers, u16); 3] = [
        (&[SERVICE, ("Origin", "http://conclave.default.svc:2379")], 101),
        (&[BROWSER, OTHER_SITE], 403),
        (&[BROWSER, REBOUND, ("Origin", "http://site.example:2379")], 421),
    ];
    for (headers, status) in cases {
        ensure!(send(member, "GET /v3/watch", &[&WEBSOCKET[..], headers].concat())?.0 == status, "{headers:?}");
    }

    let link = [BROWSER, ("Sec-Fetch-Site", "cross-site"), ("Sec-Fetch-Mode", "navigate")];
    for request in ["GET /ui/", "GET /health"] {
        ensure!(send(member, request, &link)?.0 == 200, "a link to {request}");
    }
    let call = [BROWSER, ("Origin", "http://localhost"), ("X-Conclave-Console", "1")];
    ensure!(send(member, "POST /ui/api/Info", &call)?.0 == 200);
    Ok(())
}

#[tokio::test]
async fn every_port_serves_programs_and_refuses_other_sites() -> Result<()> {
    for origin in Origin::ALL {
        let (metrics, consul) = free_ports()?;
        let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
        let flags =
            format!("--listen-metrics-urls=http://{metrics} --listen-consul-urls=http://{consul} --enable-http-sd");
        cluster.flags.extend(flags.split(' ').map(str::to_owned));
        origin.create(&mut cluster).await?;
        origin.upgrade(&mut cluster).await?;

        let client = cluster.members[0].client;
        check_port(client, "POST /v3/kv/put").await?;
        check_port(client, "GET /debug/vars").await?;
        check_port(client, "GET /sd/prometheus").await?;
        check_port(metrics, "GET /metrics").await?;
        check_port(cluster.members[0].peer, "GET /version").await?;
        check_port(consul, "PUT /v1/kv/a").await?;
        check_port(consul, "GET /v1/kv/a").await?;
        check_websockets_and_console(client)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_proxy_the_agent_and_a_status_port_refuse_other_sites() -> Result<()> {
    let (consul, agent) = free_ports()?;
    let (proxy, status) = free_ports()?;
    let flags = vec![format!("--listen-consul-urls=http://{consul}")];
    let member = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    let dir = tempfile::tempdir()?;
    std::fs::create_dir(dir.path().join("consul.d"))?;

    let endpoints = format!("--endpoints={}", member.client);
    for (program, line, address, request) in [
        (
            Kind::Conclave.program()?,
            format!("grpc-proxy start {endpoints} --listen-addr={proxy}"),
            proxy,
            "GET /metrics",
        ),
        (
            conclavectl()?,
            format!("consul agent consul.d --to={consul} --listen={agent} --data-dir=agent --advertise=127.0.0.1"),
            agent,
            "PUT /v1/kv/a",
        ),
        (conclavectl()?, format!("{endpoints} lock --ready-url=http://{status} name"), status, "GET /"),
    ] {
        let mut command = Command::new(program);
        let process = Process::spawn_logged(command.args(line.split(' ')).current_dir(&dir), &dir.path().join("log"))?;
        check_port(address, request).await.map_err(|error| error.context(process.output().unwrap_or_default()))?;
    }
    Ok(())
}

#[test]
fn the_flags_admit_a_browser_application_and_a_reverse_proxy() -> Result<()> {
    let start = |flags: &str| {
        let flags = flags.split(' ').map(str::to_owned).collect();
        Server::start(Kind::Conclave, &Options { flags, ..Options::default() })
    };

    let listed = start("--cors=https://site.example --host-whitelist=ops.example,localhost")?;
    for request in ["OPTIONS /v3/kv/put", "POST /v3/kv/put"] {
        ensure!(send(listed.client, request, &[BROWSER, OTHER_SITE])? == (200, Some(OTHER_SITE.1.to_owned())));
    }
    ensure!(send(listed.client, "GET /version", &[("Origin", "https://third.example")])? == (403, None));
    ensure!(send(listed.peer, "GET /version", &[BROWSER, OTHER_SITE])? == (403, None));
    let proxied = [BROWSER, ("Host", "ops.example"), ("Origin", "https://ops.example"), ("X-Conclave-Console", "1")];
    ensure!(send(listed.client, "POST /ui/api/Info", &proxied)?.0 == 200);
    for (request, host, status) in [
        ("GET /debug/vars", REBOUND, 421),
        ("GET /debug/vars", SERVICE, 200),
        ("GET /debug/vars", ("Host", "10.0.0.1:2379"), 200),
        ("GET /version", REBOUND, 200),
        ("POST /v3/kv/put", REBOUND, 200),
        ("GET /ui/", SERVICE, 421),
        ("POST /ui/api/Info", REBOUND, 421),
    ] {
        ensure!(send(listed.client, request, &[host])?.0 == status, "{request} with {host:?}");
    }

    let open = start("--cors=* --host-whitelist=*")?;
    ensure!(send(open.client, "POST /v3/kv/put", &[BROWSER, REBOUND, OTHER_SITE])? == (200, Some("*".to_owned())));
    ensure!(send(open.client, "GET /ui/", &[BROWSER, REBOUND])?.0 == 421);
    Ok(())
}

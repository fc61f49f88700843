//! The previous release's commands, flags, routes and metrics still exist. Each probe also rejects an invented name.

use std::{fs, future::poll_fn, net::TcpStream, process::Command};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::in_time,
    cluster::{Cluster, eventually},
    http1::{get, post, send_request},
    process::{CommandOutput, Kind, Options, Server, conclavectl, free_ports, run_to_end},
    release::Release,
};
use tonic::{codegen::Service, transport::Channel};

fn released_lines(name: &str) -> Result<Vec<String>> {
    Ok(fs::read_to_string(Release::LATEST.fixture(name))?.lines().map(str::to_owned).collect())
}

/// Never runs the command: a flag that takes the first `--help` as its value leaves the second.
fn help(words: &[&str], flag: Option<&str>) -> Result<CommandOutput> {
    let mut command = Command::new(if words[0] == "conclave" { Kind::Conclave.program()? } else { conclavectl()? });
    command.args(&words[1..]).args(flag).args(["--help", "--help"]);
    run_to_end(command)
}

fn accepts(words: &[&str], flag: &str) -> Result<bool> {
    let stderr = help(words, Some(flag))?.stderr;
    Ok(!["unknown flag", "unknown shorthand", "not defined", "unexpected argument"]
        .iter()
        .any(|text| stderr.contains(text)))
}

#[test]
fn commands_and_flags_are_accepted() -> Result<()> {
    for words in [&["conclave"][..], &["conclave", "gateway", "start"], &["conclavectl", "get"]] {
        ensure!(!accepts(words, "--invented")? && !accepts(words, "-Z")?, "{words:?}");
    }
    ensure!(!help(&["conclavectl", "backup", "invented"], None)?.status.success());
    for line in &released_lines("commands.txt")? {
        let (flags, words): (Vec<_>, Vec<_>) = line.split(' ').partition(|word| word.starts_with('-'));
        let displayed = help(&words, None)?;
        ensure!(displayed.status.success(), "{words:?}: {displayed:?}");
        // The help is generated from the parser, so only flags that it does not list need a process of their own.
        let listed: Vec<_> =
            displayed.stdout.lines().filter_map(|line| line.strip_prefix("      ")?.split([' ', '[']).next()).collect();
        for flag in flags {
            ensure!(listed.contains(&flag) || accepts(&words, flag)?, "{words:?} rejects {flag}");
        }
    }
    Ok(())
}

/// Sends a malformed request, which changes nothing.
async fn is_served(server: &Server, route: &str) -> Result<bool> {
    match route.split_once(' ').context("a method and a path")? {
        ("GET", path) => Ok(send_request(TcpStream::connect(server.client)?, "GET", path, &[], "")?.status == 200),
        ("POST", path) => Ok(![404, 405, 501].contains(&post(server.client, path, &[], "]")?.status)),
        (_, path) => {
            let mut channel = Channel::from_shared(server.url())?.connect().await?;
            let request = http::Request::post(path).header("content-type", "application/grpc").header("te", "trailers");
            let request = request.body(tonic::body::Body::new("\0\0\0\0\x01\x07".to_owned()))?;
            poll_fn(|context| channel.poll_ready(context)).await?;
            let response = in_time(path, channel.call(request)).await??;
            let status = tonic::Status::from_header_map(response.headers());
            Ok(response.status() == 200 && status.is_none_or(|status| status.code() != tonic::Code::Unimplemented))
        }
    }
}

#[tokio::test]
async fn routes_are_served() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    for route in ["GET /invented", "POST /v3/invented", "GRPC /etcdserverpb.KV/Invented"] {
        ensure!(!is_served(&server, route).await?, "{route}");
    }
    for route in &released_lines("routes.txt")? {
        ensure!(is_served(&server, route).await.context(route.to_owned())?, "{route} is gone");
    }
    Ok(())
}

#[tokio::test]
async fn metrics_keep_their_names_and_types() -> Result<()> {
    let released = released_lines("metrics.txt")?;
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    for flag in ["zookeeper-urls=zk://", "consul-urls=http://", "xds-urls=http://", "dns="] {
        cluster.members[0].flags.push(format!("--listen-{flag}{}", free_ports()?.0));
    }
    cluster.start_members(&[0, 1, 2])?;

    // Some metrics appear with their first sample.
    let first = cluster.members[0].client;
    let member = post(first, "/v3/kv/put", &[], r#"{"key":"YQ=="}"#)?.value()?["header"]["member_id"].take();
    let alarm = format!(r#"{{"action":"ACTIVATE","alarm":"NOSPACE","memberID":{member}}}"#);
    ["/health", "/livez", "/readyz"].into_iter().try_for_each(|path| get(first, path).map(drop))?;
    eventually("complete set of metrics", async || {
        post(first, "/v3/maintenance/alarm", &[], &alarm)?;
        let pages: String =
            cluster.members.iter().map(|member| Ok(get(member.client, "/metrics")?.1)).collect::<Result<_>>()?;
        let missing: Vec<_> = released.iter().filter(|metric| !pages.contains(&format!("# TYPE {metric}\n"))).collect();
        ensure!(missing.is_empty(), "missing: {missing:?}");
        Ok(())
    })
    .await
}

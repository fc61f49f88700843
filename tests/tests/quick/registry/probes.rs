//! The requests of HTTP probes, and the second opinion of other members.

use std::{
    io::{BufRead, BufReader, Read, Write},
    net::{TcpListener, TcpStream},
};

use anyhow::{Context, Result, ensure};
use conclave_client::registry::Health::{Critical, Passing};
use conclave_tests::{
    cluster::eventually,
    process::Kind,
    secured::{TestCerts, secure},
};
use serde_json::json;

use super::{ALLOW_PROBES, REGISTER, connect, plan_with_consul, start_with_consul, wait_for_health};

/// An application that knows itself only as `localhost`.
fn respond(mut stream: &TcpStream, port: u16) -> Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> = (&mut reader).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let has = |line: &str| head.iter().any(|own| own == line);
    let status = match head.first().context("no request")?.trim_end_matches(" HTTP/1.1") {
        _ if !has(&format!("Host: localhost:{port}")) => "400 Host",
        "GET /moved" => &format!("301 Moved\r\nLocation: http://localhost:{port}/private"),
        "GET /private" if has("Authorization: Basic YTpiQA==") => "200 OK",
        "GET /loop" => "302 Found\r\nLocation: loop",
        "GET /away" => &format!("302 Found\r\nLocation: http://127.0.0.2:{port}/"),
        "POST /" if std::io::read_to_string(reader.take(4))? == "ping" => "200 OK",
        _ => "401 Unauthorized",
    };
    Ok(stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n").as_bytes())?)
}

#[tokio::test]
async fn a_probe_behaves_like_an_http_client_on_the_instances_machine() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(respond(&stream, port))));
    let (_cluster, _, ports) =
        start_with_consul(1, &["--health-checks-targets=127.0.0.1/32", "--health-checks-methods=post"]).await?;

    let register = |name: &str, path: &str, mut check: serde_json::Value| {
        check["HTTP"] = format!("http://a:b%40@localhost:{port}{path}").into();
        ports[0].put(REGISTER, &json!({ "Name": name, "Check": check }).to_string())
    };
    for (name, path, settings, expected) in [
        ("redirect", "/moved", json!({}), "passing"),
        ("disabled", "/moved", json!({ "DisableRedirects": true }), "HTTP status 301"),
        ("loop", "/loop", json!({}), "more than 10 redirects"),
        ("away", "/away", json!({}), "--health-checks-targets"),
        ("post", "/", json!({ "Method": "POST", "Body": "ping" }), "passing"),
    ] {
        register(name, path, settings)?;
        eventually(name, async || {
            let checks = ports[0].get(&format!("health/checks/{name}"))?.to_string();
            ensure!(checks.contains(expected), "{checks}");
            Ok(())
        })
        .await?;
    }
    let rejected = register("delete", "/", json!({ "Method": "DELETE" }));
    assert!(format!("{rejected:?}").contains("--health-checks-methods"), "{rejected:?}");
    Ok(())
}

#[tokio::test]
async fn a_target_is_healthy_while_one_voter_can_probe_it() -> Result<()> {
    let certs = TestCerts::new()?;
    let target = secure(Kind::Conclave, certs.flags("", &certs.good, false))?;
    let (mut cluster, ports) = plan_with_consul(3, &[ALLOW_PROBES])?;
    cluster.start_members(&[0, 1, 2])?;
    let client = connect(&cluster).await?;

    // Only a follower trusts the target's CA.
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let ca_file = certs.flags("", &certs.good, true).into_iter().find(|flag| flag.starts_with("--trusted-ca-file="));
    cluster.kill(follower)?;
    cluster.members[follower].flags.push(ca_file.context("no CA")?.replace("--trusted", "--health-checks"));
    cluster.start_members(&[follower])?;
    cluster.caught_up().await?;

    for (id, server_name, status) in [("a", "", "critical"), ("b", "other.example", "passing")] {
        let url = format!("https://{}/version", target.client);
        let check = json!({ "HTTP": url, "Interval": "200ms", "TLSServerName": server_name, "Status": status });
        ports[leader].put(REGISTER, &json!({ "Name": "web", "ID": id, "Check": check }).to_string())?;
    }
    wait_for_health(&client, &[Passing, Critical]).await?;
    cluster.kill(follower)?;
    wait_for_health(&client, &[Critical, Critical]).await
}

#[tokio::test]
async fn a_new_url_keeps_the_status_until_the_first_result() -> Result<()> {
    // This never responds, so no probe has a result.
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let (_cluster, _, ports) = start_with_consul(1, &[ALLOW_PROBES]).await?;
    let check = |path: &str| json!({ "HTTP": format!("http://{address}/{path}"), "Interval": "10m", "Timeout": "5m" });

    let mut first = check("a");
    first["Status"] = "passing".into();
    for (port, check, expected) in [(80, first, "passing"), (80, check("b"), "passing"), (81, check("c"), "critical")] {
        ports[0].put(REGISTER, &json!({ "Name": "web", "Port": port, "Check": check }).to_string())?;
        assert_eq!(ports[0].get("health/checks/web")?[0]["Status"], expected, "{check}");
    }
    Ok(())
}

#[tokio::test]
async fn probes_follow_their_ca_file() -> Result<()> {
    let trusted = TestCerts::new()?;
    let renewed = TestCerts::new()?;
    let target = secure(Kind::Conclave, renewed.flags("", &renewed.good, false))?;
    let ca_flag = format!("--health-checks-ca-file={}", trusted.ca.file.display());
    let (_cluster, client, ports) = start_with_consul(1, &[ALLOW_PROBES, &ca_flag]).await?;
    let check =
        json!({ "HTTP": format!("https://{}/version", target.client), "Interval": "200ms", "Status": "passing" });
    ports[0].put(REGISTER, &json!({ "Name": "web", "Check": check }).to_string())?;
    wait_for_health(&client, &[Critical]).await?;

    std::fs::copy(&renewed.ca.file, &trusted.ca.file)?;
    wait_for_health(&client, &[Passing]).await
}

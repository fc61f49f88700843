//! URLs as people type them, on the ports of a member and an agent.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::{Connection, Ports},
    drop_in::retry_until_ok,
    http1,
    pki::{CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, free_ports, stdout_of},
};
use serde_json::json;

use super::{Member, agent::Machine, await_value};

/// A value that would change if it were taken for a request.
const VALUE: &str = "GET /\"<`>\" HTTP/1.1\r\n\r\n";

/// Sends the requests on one connection. Each is given as curl's arguments, of which the first is the path.
fn curl(version: &str, base: &str, requests: &[&[&str]]) -> Result<String> {
    let mut command = Command::new("curl");
    for (number, request) in requests.iter().enumerate() {
        command.args((number > 0).then_some("--next"));
        command.args([version, "--silent", "--show-error", "--fail", "--globoff", "--insecure", "--noproxy", "*"]);
        command.arg(format!("{base}{}", request[0])).args(&request[1..]);
    }
    stdout_of(command)
}

#[test]
fn quotes_work_in_every_request_of_a_connection() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let issued = CertificateAuthority::new(dir.path(), "ca", (-1, 30))?.issue("member", &CertOptions::default())?;
    let ports = Ports::free()?;
    let (secure, _) = free_ports()?;
    let flags = vec![
        format!("--listen-consul-urls=http://{},https://{secure}", ports.http),
        format!("--cert-file={}", issued.certificate.display()),
        format!("--key-file={}", issued.key.display()),
    ];
    let member = Member { server: Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?, ports };
    ports.wait_until_writable()?;
    let machine = Machine::named(&member, "a", r#"service { name = "my-web", address = ":8080" }"#)?;
    let _agent = machine.start()?;
    await_value(ports, "catalog/service/my-web", "/0/ServiceAddress", &json!(":8080"))?;

    for (version, base) in [
        ("--http1.1", format!("http://{}", ports.http)),
        ("--http1.1", format!("http://{}", machine.ports.http)),
        ("--http1.1", format!("https://{secure}")),
        ("--http2", format!("https://{secure}")),
    ] {
        let requests: [&[&str]; 7] = [
            &["/v1/kv/<`a`>", "-XPUT", "--data-binary", VALUE],
            &["/v1/kv/\"b\"", "-XPUT", "--data-binary", VALUE, "-H", "Transfer-Encoding: chunked"],
            &["/v1/kv/%3C%60a%60%3E?raw"],
            &["/v1/kv/\"b\"?raw"],
            &["/v1/catalog/service/my-web?filter=ServiceName!=\"my-web\""],
            &["/v1/kv/<`a`>", "-XDELETE"],
            &["/v1/kv/\"b\"", "-XDELETE"],
        ];
        let replies = curl(version, &base, &requests)?;
        assert_eq!(replies, format!("truetrue{VALUE}{VALUE}[]truetrue"), "{version} {base}");
    }
    Ok(())
}

#[test]
fn a_request_behind_a_blocking_query_may_have_quotes() -> Result<()> {
    let member = Member::start(&[])?;
    let index = member.register("web", "192.0.2.1")?;
    let mut connection = member.block(&format!("health/service/web?filter=Service.ID==\"192.0.2.2\"&index={index}"))?;
    connection.send("PUT", "kv/<a>#b", VALUE)?.send("GET", "kv/%3Ca%3E%23b?raw", "")?;

    member.register("web", "192.0.2.2")?;
    assert_eq!(connection.receive()?.ok()?.json()?[0]["Service"]["ID"], "192.0.2.2");
    connection.receive()?.ok()?;
    assert_eq!(connection.receive()?.ok()?.body, VALUE);
    assert_eq!(Connection::open(member.ports.http)?.send("GET", "kv/<a>", "")?.receive()?.status, 404);
    Ok(())
}

#[test]
fn probes_of_the_root_pass() -> Result<()> {
    let member = Member::start(&[])?;
    let machine = Machine::named(&member, "a", "")?;
    let _agent = machine.start()?;
    for address in [member.ports.http, machine.ports.http] {
        retry_until_ok(|| {
            let (status, body) = http1::get(address, "/")?;
            ensure!(status == 200 && body.starts_with("Consul Agent"), "{status} {body}");
            Ok(())
        })?;
        for method in ["HEAD", "OPTIONS"] {
            let response = http1::send_request(std::net::TcpStream::connect(address)?, method, "/", &[], "")?;
            assert_eq!(response.status, 200, "{method}");
        }
        assert_eq!(http1::get(address, "/other")?.0, 404);
    }
    Ok(())
}

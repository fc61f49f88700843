//! Whom the agent serves, and its DNS port.

use std::{
    net::{TcpListener, TcpStream, UdpSocket},
    thread,
    time::Duration,
};

use anyhow::{Result, ensure};
use conclave_tests::{consul::Connection, drop_in::retry_until_ok, http1::send_request, process::free_ports};
use serde_json::json;

use super::{Member, agent::Machine, await_value};
use crate::service_discovery::expect_dig;

const DATABASE: &str = r#"service { name = "db", address = "192.0.2.7" }"#;
/// The flags of a DNS header.
const RESPONSE_WITH_SERVFAIL: [u8; 2] = [0x80, 2];

#[test]
fn the_restrictions_of_the_files_apply() -> Result<()> {
    let member = Member::start(&[])?;
    let blocked = r#"http_config { block_endpoints = ["/v1/kv"], allow_write_http_from = ["127.0.0.0/8"] }"#;
    let machine = Machine::named(&member, "a", blocked)?;
    let _agent = machine.start()?;
    for path in ["/v1/kv/k", "//v1/kv/k", "/v1/%6bv/k"] {
        let response = send_request(TcpStream::connect(machine.ports.http)?, "PUT", path, &[], "")?;
        assert_eq!(response.status, 403, "{path}");
    }
    let mistyped = machine.reload(r#"http_config { allow_write_http_from = ["10.0.0"] }"#)?;
    assert!(mistyped.body.contains("ADDRESS/BITS"), "{mistyped:?}");

    let elsewhere =
        r#"http_config { allow_write_http_from = ["192.0.2.0/24"] } limits { http_max_conns_per_client = 1 }"#;
    machine.reload(elsewhere)?.ok()?;
    // The agent may not have noticed yet that the previous connection is closed.
    let mut only = retry_until_ok(|| {
        let mut connection = Connection::open(machine.ports.http)?;
        connection.send("GET", "catalog/nodes", "")?.receive()?.ok().map(|_| connection)
    })?;
    for method in ["PUT", "DELETE", "POST"] {
        assert_eq!(only.send(method, "kv/k", "")?.receive()?.status, 403, "{method}");
    }
    ensure!(machine.ports.get("catalog/nodes").is_err(), "a second connection was served");
    Ok(())
}

#[test]
fn dns_is_relayed_to_the_port_that_a_member_announces() -> Result<()> {
    let member = Member::start(&[])?;
    let machine = Machine::named(&member, "a", DATABASE)?;
    let mut agent = machine.start()?;
    agent.until("relaying DNS")?;
    await_value(member.ports, "catalog/service/db", "/0/Node", &json!("a"))?;
    for transport in ["+notcp", "+tcp"] {
        expect_dig(machine.ports.dns, &format!("{transport} db.service.conclave"), "192.0.2.7")?;
    }

    drop(agent);
    let _busy = UdpSocket::bind(machine.ports.dns)?;
    let mut agent = machine.start()?;
    // The warning goes to stderr, so it may be read before or after the line on stdout that the start waits for.
    if !agent.log().contains("cannot serve DNS") {
        agent.until("cannot serve DNS")?;
    }
    machine.ports.get("catalog/nodes").map(drop)
}

#[test]
fn dns_passes_over_a_silent_member() -> Result<()> {
    let member = Member::start(&[])?;
    member.register("db", "192.0.2.7")?;
    let (silent, _) = free_ports()?;
    let _sockets = (TcpListener::bind(silent)?, UdpSocket::bind(silent)?);
    let machine = Machine::named(&member, &format!("a --dns-to={silent},{}", member.ports.dns), "")?;
    let mut agent = machine.start()?;
    agent.until("relaying DNS")?;
    for transport in ["+notcp", "+tcp"] {
        expect_dig(machine.ports.dns, &format!("{transport} db.service.conclave"), "192.0.2.7")?;
    }
    Ok(())
}

/// Expects each transport's answer within a caller's usual limit. `dig` sends another cookie with each query.
fn expect_prompt_answers(machine: &Machine, question: &str, expected: &str) -> Result<()> {
    ["+notcp", "+tcp"].iter().try_for_each(|transport| {
        retry_until_ok(|| expect_dig(machine.ports.dns, &format!("+time=2 {transport} {question}"), expected))
    })
}

#[test]
fn dns_repeats_the_last_answers_while_no_member_answers() -> Result<()> {
    let mut member = Member::start(&[])?;
    member.register("db", "192.0.2.7")?;
    let machine = Machine::named(&member, "a", "")?;
    let mut agent = machine.start()?;
    agent.until("relaying DNS")?;
    expect_dig(machine.ports.dns, "db.service.conclave", "192.0.2.7")?;
    expect_dig(machine.ports.dns, "db.service.conclave AAAA", "NOERROR")?;

    member.server.pause(true)?;
    expect_prompt_answers(&machine, "DB.service.conclave", "192.0.2.7")?;
    expect_prompt_answers(&machine, "db.service.conclave AAAA", "NOERROR")?;
    retry_until_ok(|| expect_dig(machine.ports.dns, "+time=10 unknown.service.conclave", "SERVFAIL"))?;

    member.server.pause(false)?;
    member.register("db", "192.0.2.8")?;
    expect_prompt_answers(&machine, "db.service.conclave", "192.0.2.8")?;

    member.server.kill()?;
    expect_prompt_answers(&machine, "db.service.conclave", "192.0.2.8")?;
    expect_prompt_answers(&machine, "unknown.service.conclave", "SERVFAIL")?;

    // A member that is starting responds like this.
    let starting = UdpSocket::bind(member.ports.dns)?;
    starting.set_read_timeout(Some(Duration::from_secs(30)))?;
    thread::spawn(move || {
        let mut message = [0; 512];
        while let Ok((length, source)) = starting.recv_from(&mut message) {
            message[2..4].copy_from_slice(&RESPONSE_WITH_SERVFAIL);
            let _ = starting.send_to(&message[..length], source);
        }
    });
    expect_dig(machine.ports.dns, "unknown.service.conclave", "SERVFAIL")?;
    expect_dig(machine.ports.dns, "db.service.conclave", "192.0.2.8")
}

//! Calls of Consul's HTTP API and of DNS.

use std::net::Ipv4Addr;

use anyhow::{Context, Result, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use futures::future::try_join_all;
use hyper::{Response, body::Incoming};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use crate::{
    Options, PREFIX,
    http::{Connection, expect, text},
    in_parallel, key, on_request, value,
};

const HEALTH: &str = "/v1/health/service/s0?passing";
const INSTANCES_PER_SERVICE: usize = 100;
const INSTANCES_PER_NODE: usize = 10;
/// The most that Consul allows.
const KEYS_PER_TXN: usize = 64;
/// Both servers are configured to this.
const DNS_ANSWERS: usize = 8;

pub(crate) async fn run(options: &Options) -> Result<()> {
    let call = options.call.as_str();
    match call {
        "fill" => return on_request(async |_| fill(options).await).await,
        "register-all" => return on_request(async |turn| register_all(options, turn).await).await,
        "deregister-all" => return on_request(async |_| deregister_all(options).await).await,
        "dns" => return resolve(options).await,
        "wake" => return wake(options, "/v1/kv/watched?raw", async |http, _| put(http, "/v1/kv/watched").await).await,
        "wake-service" => return wake(options, HEALTH, async |http, turn| register(http, 0, -turn).await).await,
        _ => {}
    }

    let http = &mut Connection::open(options.address(0)?).await?;
    let session = create_session(http).await?;
    on_request(async |turn| match call {
        "get" => expect(&http.call("GET", &format!("/v1/kv/{}", options.random_key()), "").await?, "\"Value\"", 1),
        "put" => put(http, "/v1/kv/written").await,
        "list" => expect(&http.call("GET", &format!("/v1/kv/{PREFIX}?recurse"), "").await?, PREFIX, options.size),
        "session" => {
            let session = create_session(http).await?;
            put(http, &format!("/v1/session/destroy/{session}")).await
        }
        "lock" => {
            put(http, &format!("/v1/kv/lock?acquire={session}")).await?;
            put(http, &format!("/v1/kv/lock?release={session}")).await
        }
        "register" => register(http, 0, turn).await,
        "health" => {
            let instances = http.call("GET", HEALTH, "").await?;
            expect(&instances, "\"Checks\"", options.size.min(INSTANCES_PER_SERVICE))
        }
        "services" => {
            let services = http.call("GET", "/v1/catalog/services", "").await?;
            expect(&services, "\"http\"", options.size.div_ceil(INSTANCES_PER_SERVICE))
        }
        call => bail!("there is no call {call}"),
    })
    .await
}

async fn put(http: &mut Connection, path: &str) -> Result<()> {
    expect(&http.call("PUT", path, value()).await?, "true", 1)
}

async fn create_session(http: &mut Connection) -> Result<String> {
    let session: Value = serde_json::from_str(&http.call("PUT", "/v1/session/create", r#"{"TTL":"1h"}"#).await?)?;
    Ok(session["ID"].as_str().context("the session has no ID")?.to_owned())
}

async fn fill(options: &Options) -> Result<()> {
    let set = |number| json!({ "KV": { "Verb": "set", "Key": key(number), "Value": BASE64_STANDARD.encode(value()) } });
    in_parallel(options.size.div_ceil(KEYS_PER_TXN), async |batches| {
        let mut http = Connection::open(options.address(0)?).await?;
        for batch in batches {
            let txn: Value = (batch * KEYS_PER_TXN..options.size).take(KEYS_PER_TXN).map(set).collect();
            http.call("PUT", "/v1/txn", txn).await?;
        }
        Ok(())
    })
    .await
}

/// Consul's own node is 127.0.0.1, and its agent removes other entries from that node.
fn address(number: usize) -> String {
    Ipv4Addr::from_bits(0x7f00_0002 + number as u32).to_string()
}

/// Writes the catalog entry that an agent would send for an instance with one check.
async fn register(http: &mut Connection, number: usize, version: i64) -> Result<()> {
    let node = address(number / INSTANCES_PER_NODE);
    let id = format!("i{number}");
    let service = json!({
        "ID": id, "Service": format!("s{}", number / INSTANCES_PER_SERVICE), "Address": address(number), "Port": 8080,
        "Tags": ["http"], "Meta": { "version": version.to_string() },
    });
    let check = json!({ "CheckID": format!("service:{id}"), "Name": "alive", "ServiceID": id, "Status": "passing" });
    let entry = json!({ "Node": node, "Address": node, "Service": service, "Check": check });
    expect(&http.call("PUT", "/v1/catalog/register", entry).await?, "true", 1)
}

async fn register_all(options: &Options, version: i64) -> Result<()> {
    in_parallel(options.size, async |numbers| {
        let mut http = Connection::open(options.address(0)?).await?;
        for number in numbers {
            register(&mut http, number, version).await?;
        }
        Ok(())
    })
    .await
}

async fn deregister_all(options: &Options) -> Result<()> {
    let mut http = Connection::open(options.address(0)?).await?;
    for node in 0..options.size.div_ceil(INSTANCES_PER_NODE) {
        expect(&http.call("PUT", "/v1/catalog/deregister", json!({ "Node": address(node) })).await?, "true", 1)?;
    }
    Ok(())
}

/// Encodes a DNS query for the records of a service.
pub(crate) fn dns_query(service: &str, record_type: u8) -> Vec<u8> {
    const HEADER: &[u8] = b"\0\x01\0\0\0\x01\0\0\0\0\0\0";
    [HEADER, &[service.len() as u8], service.as_bytes(), b"\x07service\x08conclave\0\0", &[record_type, 0, 1]].concat()
}

pub(crate) fn dns_answers(response: &[u8]) -> Result<usize> {
    let answers = response.get(6..8).context("the DNS response has no header")?;
    Ok(u16::from_be_bytes(answers.try_into()?).into())
}

async fn resolve(options: &Options) -> Result<()> {
    const A: u8 = 1;
    let socket = UdpSocket::bind("127.0.0.1:0").await?;
    socket.connect(options.address(1)?).await?;
    on_request(async |_| {
        let mut response = [0; 512];
        socket.send(&dns_query("s0", A)).await?;
        socket.recv(&mut response).await?;
        ensure!(dns_answers(&response)? == options.size.min(DNS_ANSWERS), "addresses are missing");
        Ok(())
    })
    .await
}

pub(crate) fn index_of(response: &Response<Incoming>) -> Result<u64> {
    Ok(response.headers().get("X-Consul-Index").context("the response has no index")?.to_str()?.parse()?)
}

/// In each call, every watcher sends a blocking query on its own connection, and one write answers them all.
async fn wake(options: &Options, query: &str, change: impl AsyncFn(&mut Connection, i64) -> Result<()>) -> Result<()> {
    let mut writer = Connection::open(options.address(0)?).await?;
    change(&mut writer, 0).await?;
    let mut watchers = Vec::new();
    for _ in 0..options.size {
        watchers.push(Connection::open(options.address(0)?).await?);
    }

    on_request(async |turn| {
        let current = writer.send("GET", query, "").await?;
        let index = index_of(&current)?;
        text(current).await?;
        let queries = try_join_all(watchers.iter_mut().map(async |watcher| {
            let response = watcher.send("GET", &format!("{query}&index={index}"), "").await?;
            ensure!(index_of(&response)? > index, "a watcher missed the change");
            text(response).await
        }));
        futures::try_join!(queries, change(&mut writer, turn)).map(drop)
    })
    .await
}

//! Sends the same HTTP requests to both JSON gateways and compares status, headers and every field.

use std::{fs, io::BufReader, net::TcpStream, process::Command};

use anyhow::{Context, Result, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD};
use conclave_tests::{
    client::{TIMEOUT, connect_tcp},
    drop_in::retry_until_ok,
    http1::{Connection, Response, get, post, send_request},
    pki::{self, CertOptions, CertificateAuthority},
    process::{Kind, Options, Server, free_ports, peers, root},
};
use futures::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Message, client::IntoClientRequest},
};

const BOTH: [Kind; 2] = [Kind::Etcd, Kind::Conclave];

/// Fields that differ between equivalent members.
const VOLATILE_FIELDS: &[&str] = &[
    "cluster_id",
    "member_id",
    "raft_term",
    "raftTerm",
    "raftIndex",
    "raftAppliedIndex",
    "dbSize",
    "dbSizeInUse",
    "leader",
    "hash",
    "token",
    "peerURLs",
    "clientURLs",
];

/// Fields that the server chooses if the request omits them.
const CHOSEN: &[&str] = &["ID", "key", "lease"];

/// The fields that Conclave adds to an error. `binary_swap::older_clients` compares them with etcd 3.4.
const OLD_ERROR_FIELDS: [&str; 4] = ["error", "grpc_code", "http_code", "http_status"];

/// Reduces the ignored fields to their type, and removes [`OLD_ERROR_FIELDS`].
fn plain(value: Value, but: &[&str]) -> Value {
    match value {
        Value::Object(mut fields) => {
            if fields.contains_key("code") {
                fields.retain(|name, _| !OLD_ERROR_FIELDS.contains(&name.as_str()));
            }
            let one = |(name, value): (String, Value)| {
                let value = match value {
                    Value::String(_) if but.contains(&name.as_str()) => json!("a string"),
                    Value::Number(_) if but.contains(&name.as_str()) => json!("a number"),
                    Value::Array(list) if but.contains(&name.as_str()) => json!(list.len()),
                    value => plain(value, but),
                };
                (name, value)
            };
            fields.into_iter().map(one).collect()
        }
        Value::Array(list) => list.into_iter().map(|value| plain(value, but)).collect(),
        value => value,
    }
}

/// An etcd and a Conclave server that get the same requests.
struct Pair([Server; 2]);

impl Pair {
    fn start(flags: &[&str]) -> Result<Self> {
        let options = Options { flags: flags.iter().map(|flag| (*flag).to_owned()).collect(), ..Options::default() };
        let servers = [Server::start(Kind::Etcd, &options)?, Server::start(Kind::Conclave, &options)?];
        servers.iter().try_for_each(Server::wait_for_versions)?;
        Ok(Self(servers))
    }

    /// Compares the status, relevant headers and body, ignoring the fields in `but`.
    fn assert_same_except(&self, but: &[&str], path: &str, headers: &[[&str; 2]; 2], body: &str) -> Result<Vec<Value>> {
        let mut responses = Vec::new();
        for (server, [name, value]) in self.0.iter().zip(headers) {
            let headers: &[(&str, &str)] = if name.is_empty() { &[] } else { &[(*name, *value)] };
            let response = post(server.client, path, headers, body)?;
            let (status, head) = (response.status, content_headers(&response));
            let text = response.text()?;
            let values = serde_json::Deserializer::from_str(&text).into_iter().collect::<Result<Vec<Value>, _>>();
            let values = values.with_context(|| format!("{} to {path} {body}: {text:?}", server.kind.name()))?;
            responses.push((status, head, values));
        }
        let [theirs, ours] = responses.as_slice() else { unreachable!("a pair") };
        let compared = |values: &[Value]| plain(Value::from(values.to_vec()), but);
        ensure!(
            (theirs.0, &theirs.1, compared(&theirs.2)) == (ours.0, &ours.1, compared(&ours.2)),
            "{path} {body}\netcd: {theirs:?}\nconclave: {ours:?}"
        );
        Ok(ours.2.clone())
    }

    fn assert_same(&self, path: &str, body: &str) -> Result<Value> {
        let values = self.assert_same_except(VOLATILE_FIELDS, path, &[["", ""]; 2], body)?;
        values.into_iter().next().with_context(|| format!("{path} returned no value"))
    }
}

/// Returns the headers that describe the body.
fn content_headers<R>(response: &Response<R>) -> Vec<String> {
    let is_relevant = |line: &String| {
        ["content-type:", "www-authenticate:", "grpc-", "trailer"].iter().any(|start| line.starts_with(start))
    };
    let mut lines: Vec<_> = response.headers.iter().map(|line| line.to_lowercase()).filter(is_relevant).collect();
    lines.sort();
    lines
}

fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

/// Bodies for routes that cannot be compared with an empty request.
const BODIES: &[(&str, &str)] = &[
    ("/v3/election/leader", r#"{"name": "bm9ib2R5"}"#),
    // The name "lock" has its own wait queue.
    ("/v3/lock/lock", r#"{"name": "bG9jaw=="}"#),
    // After a compaction at revision 0, etcd mistakes a cached hash for the current one.
    ("/v3/kv/compaction", r#"{"revision": 1}"#),
    ("/v3/cluster/member/update", r#"{"ID": 1, "peerURLs": ["http://127.0.0.1:1"]}"#),
];
/// These routes stream until the client disconnects, so they are tested separately.
const ENDLESS: [&str; 3] = ["/v3/watch", "/v3/election/observe", "/v3/maintenance/snapshot"];

/// Also checks that the golden route list used by the server's unit test equals etcd's.
#[test]
fn every_route_matches_etcd() -> Result<()> {
    let printed = Command::new(peers()?.join("descriptors")).arg("routes").output()?;
    let routes = String::from_utf8(printed.stdout)?;
    ensure!(fs::read_to_string(root().join("server/src/gateway/golden/routes"))? == routes, "etcd has:\n{routes}");
    let pair = Pair::start(&[])?;
    let but = [VOLATILE_FIELDS, CHOSEN].concat();
    for line in routes.lines() {
        let (path, _) = line.split_once(' ').context("expected a path and a method")?;
        if !ENDLESS.contains(&path) {
            let body = BODIES.iter().find(|(of, _)| *of == path).map_or("{}", |(_, body)| body);
            pair.assert_same_except(&but, path, &[["", ""]; 2], body)?;
        }
    }
    Ok(())
}

#[test]
fn key_and_lease_responses_match_etcd() -> Result<()> {
    let pair = Pair::start(&[])?;
    let (a, b, value) = (base64("a"), base64("b"), base64("\u{1}\u{2} ünder"));
    let put = format!(r#"{{"key": "{a}", "value": "{value}", "lease": "77"}}"#);
    let txn = format!(
        r#"{{"compare": [{{"key": "{a}", "target": "VERSION", "result": "GREATER", "version": 0}},
            {{"key": "{b}", "target": 1, "create_revision": "0"}}],
            "success": [{{"request_put": {{"key": "{b}", "value": "{a}", "prev_kv": true}}}}, {{"requestRange": {{"key": "{a}"}}}},
                {{"request_txn": {{"success": [{{"request_delete_range": {{"key": "{a}", "prev_kv": true}}}}]}}}}],
            "failure": []}}"#
    );
    for (path, body) in [
        ("/v3/lease/grant", r#"{"ID": "77", "TTL": 600}"#),
        ("/v3/lease/grant", r#"{"ID": 77, "TTL": "600"}"#),
        ("/v3/kv/put", &put),
        ("/v3/kv/put", &put.replace('}', r#", "prev_kv": true}"#)),
        ("/v3beta/kv/range", &format!(r#"{{"key": "{a}", "range_end": "AA", "sort_order": "DESCEND"}}"#)),
        ("/v3/kv/range", &format!(r#"{{"key": "{a}", "countOnly": true}}"#)),
        ("/v3/kv/range", &format!(r#"{{"key": "{b}"}}"#)),
        ("/v3/kv/range", &format!(r#"{{"key": "{a}", "revision": 99}}"#)),
        ("/v3/lease/timetolive", r#"{"ID": 77, "keys": true}"#),
        ("/v3/kv/lease/leases", ""),
        ("/v3/lease/keepalive", r#"{"ID": 77} {"ID": 78}"#),
        ("/v3/kv/txn", &txn),
        ("/v3/kv/txn", &txn),
        ("/v3/kv/deleterange", &format!(r#"{{"key": "{a}", "range_end": "AA==", "prev_kv": true}}"#)),
        ("/v3/kv/compaction", r#"{"revision": 3}"#),
        ("/v3/kv/compaction", r#"{"revision": 3}"#),
        ("/v3/lock/lock", r#"{"name": "bA==", "lease": 77}"#),
        ("/v3/election/campaign", r#"{"name": "ZQ==", "lease": 77, "value": "bWU="}"#),
        ("/v3/election/leader", r#"{"name": "ZQ=="}"#),
        ("/v3/lease/revoke", r#"{"ID": 77}"#),
        ("/v3/maintenance/status", "{}"),
    ] {
        // The remaining TTLs may differ by a second.
        let but =
            if path.ends_with("timetolive") { [VOLATILE_FIELDS, &["TTL"]].concat() } else { VOLATILE_FIELDS.to_vec() };
        pair.assert_same_except(&but, path, &[["", ""]; 2], body)?;
    }
    Ok(())
}

/// Parse error texts are not compared, because Go's protobuf deliberately varies them between builds.
#[test]
fn bad_requests_fail_as_in_etcd() -> Result<()> {
    let pair = Pair::start(&[])?;
    let nothing = [["", ""]; 2];
    for body in [
        "{",
        r#"{"key"#,
        "}",
        "nonsense",
        "null",
        "[]",
        "5",
        r#""YQ==""#,
        r#"{"key": 5}"#,
        r#"{"key": "Y"}"#,
        r#"{"key": "%%"}"#,
        r#"{"key": {}}"#,
        r#"{"key": ["YQ=="]}"#,
        r#"{"key": "YQ==", "limit": "many"}"#,
        r#"{"key": "YQ==", "limit": 1.5}"#,
        r#"{"key": "YQ==", "limit": 9223372036854775808}"#,
        r#"{"key": "YQ==", "serializable": "yes"}"#,
        r#"{"key": "YQ==", "serializable": 1}"#,
        r#"{"key": "YQ==", "sort_order": {}}"#,
        "{\"key\": \"YQ==\", \"\u{1}\": 1}",
    ] {
        let unread = [&["message"][..], VOLATILE_FIELDS].concat();
        let response = pair.assert_same_except(&unread, "/v3/kv/range", &nothing, body)?;
        ensure!(response[0]["code"] == 3, "{body}: {response:?}");
    }
    for body in [
        "",
        " \n",
        "{}",
        r#"{"key": "YQ==", "nobody": {"knows": [1, null]}, "sort_order": "SIDEWAYS"}"#,
        r#"{"key": null}"#,
        r#"{"key": "_-8", "limit": 1e1}"#,
        r#"{"key": "YQ"} and what follows"#,
        r#"{"key": "YQ==", "sort_target": 99}"#,
    ] {
        pair.assert_same("/v3/kv/range", body)?;
    }
    for path in ["/v3/", "/v3/kv", "/v3/kv/range/", "/v3/kv/Range", "/v3/kv/rangestream", "/v3/etcdserverpb.KV/Range"] {
        pair.assert_same(path, "{}")?;
    }
    for method in ["GET", "PUT", "DELETE", "PATCH"] {
        let response = |server: &Server| -> Result<_> {
            let response = send_request(TcpStream::connect(server.client)?, method, "/v3/kv/range", &[], "{}")?;
            Ok((response.status, content_headers(&response), plain(response.value()?, &[])))
        };
        assert_eq!(response(&pair.0[0])?, response(&pair.0[1])?, "{method}");
    }
    for header in [["Grpc-Timeout", "soon"], ["Grpc-Timeout", "5"], ["Grpc-Timeout", "10S"]] {
        pair.assert_same_except(VOLATILE_FIELDS, "/v3/kv/range", &[header; 2], r#"{"key": "YQ=="}"#)?;
    }
    Ok(())
}

/// Covers sizes below and above the request, gRPC and gateway limits. The last has a Conclave-specific message.
#[test]
fn size_limits_match_etcd() -> Result<()> {
    let pair = Pair::start(&["--max-request-bytes=100000"])?;
    for size in [99_000, 100_000, 700_000] {
        let body = format!(r#"{{"key": "YQ==", "value": "{}"}}"#, STANDARD.encode(vec![b'x'; size]));
        pair.assert_same("/v3/kv/put", &body)?;
    }
    let unread = [&["message"][..], VOLATILE_FIELDS].concat();
    let body = format!(r#"{{"key": "YQ==", "value": "{}"}}"#, STANDARD.encode(vec![b'x'; 2_000_000]));
    pair.assert_same_except(&unread, "/v3/kv/put", &[["", ""]; 2], &body)?;
    pair.assert_same("/v3/kv/range", r#"{"key": "YQ==", "keys_only": true}"#)?;
    Ok(())
}

fn token(server: &Server, user: &str) -> Result<String> {
    let body = format!(r#"{{"name": "{user}", "password": "pw"}}"#);
    let response = post(server.client, "/v3/auth/authenticate", &[], &body)?.value()?;
    Ok(response["token"].as_str().with_context(|| format!("no token in {response}"))?.to_owned())
}

/// Root, and a user who may write one key. The last step turns authentication on.
const USERS: [(&str, &str); 8] = [
    ("/v3/auth/user/add", r#"{"name": "root", "password": "pw"}"#),
    ("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#),
    ("/v3/auth/user/add", r#"{"name": "alice", "password": "pw"}"#),
    ("/v3/auth/role/add", r#"{"name": "front"}"#),
    ("/v3/auth/role/grant", r#"{"name": "front", "perm": {"permType": "READWRITE", "key": "YQ=="}}"#),
    ("/v3/auth/role/get", r#"{"role": "front"}"#),
    ("/v3/auth/user/grant", r#"{"user": "alice", "role": "front"}"#),
    ("/v3/auth/enable", "{}"),
];

#[test]
fn authentication_matches_etcd() -> Result<()> {
    let pair = Pair::start(&["--bcrypt-cost=4"])?;
    for (path, body) in USERS {
        pair.assert_same(path, body)?;
    }
    let tokens = |user| -> Result<[String; 2]> { Ok([token(&pair.0[0], user)?, token(&pair.0[1], user)?]) };
    let (root, alice) = (tokens("root")?, tokens("alice")?);
    let bearer = alice.clone().map(|token| format!("Bearer {token}"));
    let cookie = root.clone().map(|token| format!("token={token}"));
    for (header, values) in [
        ("", &root),
        ("Authorization", &root),
        ("Authorization", &alice),
        ("Authorization", &bearer),
        ("Authorization", &["nonsense".to_owned(), "nonsense".to_owned()]),
        ("Grpc-Metadata-Token", &alice),
        // Other headers, and cookies that a browser sends automatically, do not authenticate.
        ("Token", &root),
        ("Cookie", &cookie),
    ] {
        let headers = [[header, values[0].as_str()], [header, values[1].as_str()]];
        for (path, body) in [
            ("/v3/kv/put", r#"{"key": "YQ==", "value": "YQ=="}"#),
            ("/v3/kv/range", r#"{"key": "Yg=="}"#),
            ("/v3/cluster/member/list", "{}"),
            ("/v3/auth/user/list", "{}"),
            ("/v3/auth/status", "{}"),
        ] {
            pair.assert_same_except(&[VOLATILE_FIELDS, &["ID"]].concat(), path, &headers, body).context(header)?;
        }
    }
    // A stream rejected at the start has an error status, with the reason in its first line.
    pair.assert_same("/v3/maintenance/snapshot", "{}")?;
    pair.assert_same("/v3/lease/keepalive", r#"{"ID": 5}"#)?;
    Ok(())
}

/// Reads each line before making the next change.
#[test]
fn streams_match_etcd() -> Result<()> {
    let mut all = Vec::new();
    for kind in BOTH {
        let server = Server::start(kind, &Options::default())?;
        let call = |path: &str, body: &str| post(server.client, path, &[], body)?.value();
        let mut lines = Vec::new();
        // Two watchers, one with previous values.
        let create = r#"{"create_request": {"key": "YQ==", "range_end": "Yg=="}}
            {"create_request": {"key": "YQ==", "prev_kv": true, "watch_id": "7"}}"#;
        let mut watch = post(server.client, "/v3/watch", &[], create)?;
        lines.push(json!([watch.status, content_headers(&watch)]));
        lines.extend([watch.line()?.context("created")?, watch.line()?.context("created")?]);
        for (path, body) in [
            ("/v3/kv/put", r#"{"key": "YQ==", "value": "MQ=="}"#),
            ("/v3/kv/put", r#"{"key": "YWI=", "value": "MQ=="}"#),
            ("/v3/kv/deleterange", r#"{"key": "YQ=="}"#),
        ] {
            call(path, body)?;
            // The watchers receive a change in any order.
            let received = if body.contains("YWI=") { 1 } else { 2 };
            let mut events = Vec::new();
            for _ in 0..received {
                events.push(watch.line()?.context("watch event")?);
            }
            events.sort_by_key(|event| event["result"]["watch_id"].to_string());
            lines.extend(events);
        }
        call("/v3/lease/grant", r#"{"ID": 77, "TTL": 600}"#)?;
        call("/v3/election/campaign", r#"{"name": "ZQ==", "lease": 77, "value": "MQ=="}"#)?;
        let mut observe = post(server.client, "/v3/election/observe", &[], r#"{"name": "ZQ=="}"#)?;
        lines.push(observe.line()?.context("a leader")?);
        let mut snapshot = post(server.client, "/v3/maintenance/snapshot", &[], "{}")?;
        let first = snapshot.line()?.context("no chunk")?;
        ensure!(first["result"]["blob"].as_str().is_some_and(|blob| blob.len() > 100), "{first}");
        while snapshot.line()?.is_some() {}
        all.push(lines.into_iter().map(|line| plain(line, VOLATILE_FIELDS)).collect::<Vec<_>>());
    }
    assert_eq!(all[0], all[1]);
    Ok(())
}

/// A streamed HTTP/1.1 response.
struct Chunks(Response<BufReader<TcpStream>>);

impl Chunks {
    fn post(server: &Server, path: &str, body: &Value) -> Result<Self> {
        Connection::new(connect_tcp(server.client, TIMEOUT)?).call("POST", path, &[], &body.to_string()).map(Self)
    }

    /// Parses the next chunk as exactly one message. etcd may send a message's line break in a chunk of its own.
    fn message(&mut self) -> Result<Option<Value>> {
        while let Some(chunk) = self.0.chunk()? {
            if !chunk.trim_ascii().is_empty() {
                let message =
                    serde_json::from_slice(&chunk).with_context(|| format!("a chunk of {} bytes", chunk.len()))?;
                return Ok(Some(plain(message, VOLATILE_FIELDS)));
            }
        }
        Ok(None)
    }
}

#[test]
fn chunks_match_etcd() -> Result<()> {
    let pair = Pair::start(&[])?;
    let large = base64(&"v".repeat(100_000));
    pair.assert_same("/v3/lease/grant", r#"{"ID": 77, "TTL": 600}"#)?;
    pair.assert_same("/v3/election/campaign", &json!({ "name": "ZQ==", "lease": 77, "value": large }).to_string())?;
    pair.assert_same("/v3/kv/put", &json!({ "key": "YQ==", "value": large }).to_string())?;

    for (path, body, count) in [
        ("/v3/watch", json!({ "create_request": { "key": "YQ==", "start_revision": 1 } }), 2),
        ("/v3/election/observe", json!({ "name": "ZQ==" }), 1),
        ("/v3/lease/keepalive", json!({ "ID": 77 }), 1),
    ] {
        let [etcd, conclave] = pair.0.each_ref().map(|server| -> Result<Vec<Value>> {
            let mut chunks = Chunks::post(server, path, &body)?;
            (0..count).map(|_| chunks.message()?.context("the stream ended")).collect()
        });
        ensure!(etcd.context("etcd")? == conclave.context("conclave")?, "the chunks of {path} differ");
    }

    // The two snapshots differ in size, so only their framing is compared.
    for server in &pair.0 {
        let mut chunks = Chunks::post(server, "/v3/maintenance/snapshot", &json!({}))?;
        let mut bytes = 0;
        while let Some(message) = chunks.message()? {
            bytes += message["result"]["blob"].as_str().context("no blob")?.len();
        }
        ensure!(bytes > large.len(), "{} sent {bytes} bytes", server.kind.name());
    }
    Ok(())
}

type Socket = WebSocketStream<tokio::net::TcpStream>;

async fn socket(server: &Server, path: &str, headers: &[(&'static str, &str)]) -> Result<Socket> {
    let mut request = format!("ws://{}{path}", server.client).into_client_request()?;
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse()?);
    }
    Ok(client_async(request, tokio::net::TcpStream::connect(server.client).await?).await?.0)
}

/// Returns the next message, or `None` at the end.
async fn receive(socket: &mut Socket) -> Result<Option<Value>> {
    match socket.next().await {
        Some(Ok(Message::Text(text))) => Ok(Some(serde_json::from_str(&text)?)),
        // etcd sends no close frame.
        None | Some(Ok(Message::Close(_)) | Err(_)) => Ok(None),
        Some(Ok(other)) => anyhow::bail!("{other:?}"),
    }
}

/// Covers bidirectional streams.
#[tokio::test]
async fn web_sockets_match_etcd() -> Result<()> {
    let mut all = Vec::new();
    for kind in BOTH {
        let server = Server::start(kind, &Options::default())?;
        let mut received = Vec::new();
        let mut watch = socket(&server, "/v3/watch", &[]).await?;
        for (message, put) in [
            (r#"{"create_request": {"key": "YQ=="}}"#, true),
            // One request split over two messages.
            (r#"{"create_request": "#, false),
            (r#"{"key": "Yg==", "watch_id": "7"}}"#, false),
            (r#"{"cancel_request": {"watch_id": "7"}}"#, true),
        ] {
            watch.send(Message::text(message)).await?;
            if message.ends_with("}}") {
                received.push(receive(&mut watch).await?);
            }
            if put {
                post(server.client, "/v3/kv/put", &[], r#"{"key": "YQ==", "value": "MQ=="}"#)?.value()?;
                received.push(receive(&mut watch).await?);
            }
        }
        watch.close(None).await?;
        let mut renewed = socket(&server, "/v3/lease/keepalive", &[]).await?;
        for id in [5, 6] {
            renewed.send(Message::binary(format!(r#"{{"ID": {id}}}"#))).await?;
            received.push(receive(&mut renewed).await?);
        }
        let mut nothing = socket(&server, "/v3/nothing", &[]).await?;
        received.extend([receive(&mut nothing).await?, receive(&mut nothing).await?]);
        all.push(
            received.into_iter().map(|value| value.map(|value| plain(value, VOLATILE_FIELDS))).collect::<Vec<_>>(),
        );
    }
    assert_eq!(all[0], all[1]);
    Ok(())
}

/// Not compared with etcd, which responds to unary calls only after the client closes.
#[tokio::test]
async fn web_sockets_check_tokens_and_origins() -> Result<()> {
    let flags = ["--bcrypt-cost=4", "--cors=https://here"].map(str::to_owned).to_vec();
    let server = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    for (path, body) in USERS {
        post(server.client, path, &[], body)?.value()?;
    }
    let (protocol, cookie) =
        (format!("Bearer, {}", token(&server, "alice")?), format!("token={}", token(&server, "root")?));
    for (headers, key, is_allowed) in [
        (&[("sec-websocket-protocol", protocol.as_str()), ("origin", "https://here")][..], "YQ==", true),
        (&[("sec-websocket-protocol", protocol.as_str())], "Yg==", false),
        (&[("cookie", cookie.as_str())], "YQ==", false),
        (&[], "YQ==", false),
    ] {
        let mut request = socket(&server, "/v3/kv/range", headers).await?;
        request.send(Message::text(format!(r#"{{"key": "{key}"}}"#))).await?;
        let (response, end) = (receive(&mut request).await?.context("no response")?, receive(&mut request).await?);
        ensure!(end.is_none(), "{end:?}");
        ensure!(response["code"].is_null() == is_allowed, "{headers:?} {key}: {response}");
    }
    let rejected = socket(&server, "/v3/kv/range", &[("origin", "https://elsewhere")]).await;
    ensure!(rejected.is_err_and(|error| format!("{error:#}").contains("403")), "a foreign origin was accepted");
    Ok(())
}

/// CVE-2018-1098: a browser sends form-like requests from any page, and hides only the response.
#[test]
fn cross_origin_posts_are_rejected() -> Result<()> {
    let server =
        Server::start(Kind::Conclave, &Options { flags: vec!["--cors=https://here".into()], ..Options::default() })?;
    let form = ("content-type", "text/plain");
    for (origin, status, count) in
        [("https://elsewhere", 403, None), ("null", 403, None), ("https://here", 200, Some("1"))]
    {
        let response = post(server.client, "/v3/kv/put", &[form, ("origin", origin)], r#"{"key": "YQ=="}"#)?;
        ensure!(response.status == status, "{origin}: {}", response.status);
        // Non-browser clients send no Origin header.
        let found = post(server.client, "/v3/kv/range", &[], r#"{"key": "YQ=="}"#)?.value()?;
        ensure!(found["count"].as_str() == count, "{origin}: {found}");
    }
    Ok(())
}

#[test]
fn invalid_web_socket_handshakes_fail_as_in_etcd() -> Result<()> {
    let pair = Pair::start(&[])?;
    let wanted = [("Connection", "x, Upgrade"), ("Upgrade", "WebSocket")];
    let (key, version) = (("Sec-WebSocket-Key", "dGhlIHNhbXBsZSBub25jZQ=="), ("Sec-WebSocket-Version", "13"));
    for (method, more) in [
        ("GET", &[][..]),
        ("GET", &[key]),
        ("GET", &[version]),
        ("GET", &[key, ("Sec-WebSocket-Version", "8")]),
        ("GET", &[("Sec-WebSocket-Key", "short"), version]),
        ("POST", &[key, version]),
    ] {
        let response = |server: &Server| -> Result<_> {
            let headers = [&wanted[..], more].concat();
            let response = send_request(TcpStream::connect(server.client)?, method, "/v3/watch", &headers, "")?;
            Ok((response.status, content_headers(&response), response.text()?))
        };
        assert_eq!(response(&pair.0[0])?, response(&pair.0[1])?, "{method} {more:?}");
    }
    Ok(())
}

/// CVE-2018-16886: etcd mistook the gateway's certificate for the client's. A certificate with a common name is
/// rejected, regardless of that user's permissions.
#[test]
fn certificates_do_not_authenticate_gateway_calls() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let ca = CertificateAuthority::new(dir.path(), "authority", (-1, 30))?;
    let root = ca.issue("root", &CertOptions { common_name: "root", ..CertOptions::default() })?;
    let nameless = ca.issue("nameless", &CertOptions { common_name: "", ..CertOptions::default() })?;
    let mut all = Vec::new();
    for kind in BOTH {
        let (client, peer) = free_ports()?;
        let mut flags = vec!["--client-cert-auth".to_owned(), "--bcrypt-cost=4".to_owned()];
        flags
            .extend(["listen", "advertise"].map(|description| format!("--{description}-client-urls=https://{client}")));
        flags.push(format!("--cert-file={}", root.certificate.display()));
        flags.push(format!("--key-file={}", root.key.display()));
        flags.push(format!("--trusted-ca-file={}", ca.file.display()));
        let options = Options { flags, addresses: Some((client, peer)), ..Options::default() };
        let _server = Server::start(kind, &options)?;
        let call_with = |headers: &[(&str, &str)], path: &str, body: &str, displayed| -> Result<(u16, String)> {
            let response = send_request(pki::open(client, Some(displayed))?, "POST", path, headers, body)?;
            Ok((response.status, response.text()?))
        };
        // etcd recognizes gateway calls by the Accept header. Without it, etcd uses the server certificate's user, here
        // root.
        let call = |path: &str, body: &str, displayed| call_with(&[("Accept", "*/*")], path, body, displayed);
        for (path, body) in USERS {
            let (status, response) = call(path, body, &root)?;
            ensure!(status == 200, "{path}: {response}");
        }
        let put = r#"{"key": "YQ==", "value": "YQ=="}"#;
        let rejected = [call("/v3/kv/put", put, &root)?, call("/v3/kv/put", put, &nameless)?];
        if kind == Kind::Conclave {
            ensure!(
                call_with(&[], "/v3/kv/put", put, &nameless)? == rejected[1],
                "a request without Accept must also be anonymous"
            );
        }
        // The first response is plain text, and the second is JSON.
        let parse = |text: String| serde_json::from_str(&text).unwrap_or_else(|_| json!(text));
        all.push(rejected.map(|(status, text)| (status, plain(parse(text), &[]))));
    }
    assert_eq!(all[0], all[1]);
    ensure!(all[1][0].0 == 400 && all[1][1].1["message"] == "etcdserver: user name is empty", "{all:?}");
    Ok(())
}

#[test]
fn a_disabled_gateway_returns_404() -> Result<()> {
    let pair = Pair::start(&["--enable-grpc-gateway=false"])?;
    for server in &pair.0 {
        let response = post(server.client, "/v3/kv/range", &[], r#"{"key": "YQ=="}"#)?;
        assert_eq!(
            (response.status, response.text()?),
            (404, "404 page not found\n".to_owned()),
            "{}",
            server.kind.name()
        );
        assert_eq!(get(server.client, "/health")?.0, 200);
    }
    Ok(())
}

/// Its calls are also counted in the gRPC metrics.
#[test]
fn the_gateway_follows_the_separate_http_port() -> Result<()> {
    for kind in BOTH {
        let (http, _) = free_ports()?;
        let flags = vec![format!("--listen-client-http-urls=http://{http}")];
        let server = Server::start(kind, &Options { flags, ..Options::default() })?;
        retry_until_ok(|| get(http, "/health"))?;
        let put = r#"{"key": "YQ==", "value": "MQ=="}"#;
        assert_eq!(post(http, "/v3/kv/put", &[], put)?.status, 200, "{}", kind.name());
        let read = post(http, "/v3/kv/range", &[], r#"{"key": "YQ=="}"#)?.value()?;
        assert_eq!(read["kvs"][0]["value"], "MQ==", "{}", kind.name());
        let response = post(server.client, "/v3/kv/put", &[], put);
        ensure!(
            !response.is_ok_and(|response| response.status == 200),
            "{}: the gateway is served on the gRPC port",
            kind.name()
        );
        let (_, metrics) = get(http, "/metrics")?;
        let counted = metrics.lines().any(|line| {
            line.starts_with("grpc_server_handled_total{") && line.contains("\"Put\"") && line.ends_with("} 1")
        });
        ensure!(counted, "{}:\n{metrics}", kind.name());
    }
    Ok(())
}

use std::{
    collections::BTreeSet,
    sync::{Arc, LazyLock},
};

use bytes::Bytes;
use conclave_api::{Readers, Status};
use conclave_state::{
    error::Code,
    memory::{Backlog, Budget},
};
use conclave_wire::etcdserverpb::{self as pb, compare::TargetUnion, request_op::Request, response_op::Response};
use prost::Message;
use prost_reflect::MessageDescriptor;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde_json::{Value, json};

use super::{Body, Requests, Routes, http_status, is_path, json as mapping};
use crate::transport::framed;

fn types(path: &str) -> (MessageDescriptor, MessageDescriptor) {
    static ROUTES: LazyLock<Routes> = LazyLock::new(Routes::load);
    let route = ROUTES.find(path).unwrap();
    (route.request_type.clone(), route.response_type.clone())
}

/// Reads a body with values of at most `max` bytes. Returns the messages and any error that followed them.
fn messages(path: &str, body: &[u8], max: usize) -> (Vec<Bytes>, Result<(), Status>) {
    static READERS: LazyLock<Arc<Readers>> = LazyLock::new(|| Arc::new(Readers::start(1).unwrap()));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let readers = Arc::clone(&READERS);
    let body = Body::full(body.to_vec());
    let mut requests = Requests::new(body, max, Budget::unlimited(), Backlog::default(), types(path).0, readers);
    let mut messages = Vec::new();
    loop {
        match runtime.block_on(requests.next()) {
            Ok(Some(message)) => messages.push(message),
            ended => return (messages, ended.map(|_| ())),
        }
    }
}

fn read(path: &str, body: &str) -> Result<Bytes, Status> {
    mapping::read(body.as_bytes(), &types(path).0)
}

fn written(path: &str, message: &impl Message) -> Value {
    let json = mapping::write(message.encode_to_vec().into(), &types(path).1, false).unwrap();
    serde_json::from_slice(&json).unwrap()
}

/// The list was printed by `tests/peers/descriptors` from the annotations of etcd 3.7.1:
/// `$(scripts/peers.sh)/descriptors routes > server/src/gateway/golden/routes`.
#[test]
fn routes_match_etcd() {
    let theirs: BTreeSet<_> = include_str!("golden/routes").lines().map(str::to_owned).collect();
    let routes = Routes::load();
    let line = |route: &super::Route| format!("/v3/{} {}.{}", route.path, route.method.service(), route.method.name());
    let of_etcd = || routes.all().iter().filter(|route| !route.path.starts_with("conclave/"));
    assert_eq!(of_etcd().map(line).collect::<BTreeSet<_>>(), theirs);
    assert_eq!(of_etcd().count(), theirs.len());
    assert!(theirs.iter().all(|line| is_path(line)));
    for unknown in ["/v3/", "/v3/kv", "/v3/kv/range/", "/kv/range", "/v3alpha/kv/range", "v3/kv/range"] {
        assert!(routes.find(unknown).is_none(), "{unknown}");
    }
}

#[test]
fn json_requests_decode_to_protobuf() {
    let range = pb::RangeRequest {
        key: "a".into(),
        limit: 5,
        revision: -7,
        sort_order: pb::range_request::SortOrder::Descend.into(),
        keys_only: true,
        ..Default::default()
    };
    let body =
        r#"{"key": "YQ==", "limit": "5", "revision": -7, "sort_order": "DESCEND", "keysOnly": true, "x": [null]} {"#;
    assert_eq!(read("/v3/kv/range", body), Ok(framed(&range)));
    let put = pb::PutRequest { key: Bytes::from_static(&[0xfb, 0xff]), ..Default::default() };
    for key in ["+/8=", "+/8", "-_8=", "-_8"] {
        assert_eq!(read("/v3/kv/put", &format!("{{\"key\": \"{key}\"}}")), Ok(framed(&put)), "{key}");
    }
    let compare = pb::Compare { target_union: Some(TargetUnion::Version(0)), ..Default::default() };
    let op = |request| pb::RequestOp { request: Some(request) };
    let txn = pb::TxnRequest { success: vec![op(Request::RequestPut(put.clone()))], ..Default::default() };
    let txn = pb::TxnRequest { compare: vec![compare], success: vec![op(Request::RequestTxn(txn))], failure: vec![] };
    let body = r#"{"compare": [{"version": "0"}], "success": [{"request_txn": {"success": [{"request_put": {"key": "-_8"}}]}}]}"#;
    assert_eq!(read("/v3/kv/txn", body), Ok(framed(&txn)));
}

#[test]
fn bytes_may_have_line_breaks_or_be_numbers() {
    let txn = |key: &str| read("/v3/kv/txn", &format!(r#"{{"success": [{{"requestPut": {{"key": {key}}}}}]}}"#));
    let expected = txn(r#""YWJjZA==""#).unwrap();
    for key in [r#""YWJjZA==\n""#, r#""YWJj\r\nZA==""#, "[97, 98, 99, 100]"] {
        assert_eq!(txn(key), Ok(expected.clone()), "{key}");
    }
    for key in [r#""YWJj ZA==""#, "[256]", r#"["YQ=="]"#] {
        assert_eq!(txn(key).unwrap_err().code, Code::InvalidArgument, "{key}");
    }

    // Text keeps its line breaks.
    let usual = read("/v3/auth/role/grant", r#"{"name": "a\n", "perm": {"key": "YQ=="}}"#).unwrap();
    assert_eq!(read("/v3/auth/role/grant", r#"{"name": "a\n", "perm": {"key": "YQ==\n"}}"#), Ok(usual));
}

#[test]
fn concatenated_json_values_form_a_stream() {
    let path = "/v3/lease/keepalive";
    let renew = |id| framed(&pb::LeaseKeepAliveRequest { id });
    let body = b"{\"ID\": 1}{\"ID\": \"2\"}\n {} \n";
    assert_eq!(messages(path, body, 100), (vec![renew(1), renew(2), renew(0)], Ok(())));
    for empty in ["", " \r\n"] {
        assert_eq!(messages(path, empty.as_bytes(), 100), (vec![], Ok(())));
    }
    let (read, rejected) = messages(path, b"{} {\"ID\": {}}", 100);
    let rejected = rejected.unwrap_err();
    assert_eq!((read, rejected.code), (vec![renew(0)], Code::InvalidArgument));
    assert!(rejected.text.starts_with("etcdserverpb.LeaseKeepAliveRequest: ") && rejected.text.contains("column"));
    let (read, rejected) = messages(path, b"{\"ID\": 1}", 8);
    assert_eq!((read, rejected.unwrap_err().code), (vec![], Code::ResourceExhausted));
}

#[test]
fn responses_encode_to_json() {
    let header = pb::ResponseHeader { cluster_id: u64::MAX, revision: 1 << 60, ..Default::default() };
    let kv = conclave_wire::mvccpb::KeyValue {
        key: Bytes::from_static(&[0xfb, 0xff]),
        mod_revision: -1,
        ..Default::default()
    };
    let range = pb::RangeResponse { header: Some(header), kvs: vec![kv.clone()], more: true, count: 0 };
    let expected = json!({
        "header": {"cluster_id": "18446744073709551615", "revision": "1152921504606846976"},
        "kvs": [{"key": "+/8=", "mod_revision": "-1"}],
        "more": true,
    });
    assert_eq!(written("/v3/kv/range", &range), expected);
    // An empty response is still written, because it identifies the operation.
    let put = pb::ResponseOp { response: Some(Response::ResponsePut(pb::PutResponse::default())) };
    let txn = pb::TxnResponse { header: None, succeeded: false, responses: vec![put] };
    assert_eq!(written("/v3/kv/txn", &txn), json!({"responses": [{"response_put": {}}]}));
    let alarm = pb::AlarmMember { member_id: 5, alarm: pb::AlarmType::Nospace.into() };
    let alarms = pb::AlarmResponse { header: None, alarms: vec![alarm] };
    assert_eq!(written("/v3/maintenance/alarm", &alarms), json!({"alarms": [{"memberID": "5", "alarm": "NOSPACE"}]}));
    let line = mapping::write(Bytes::new(), &types("/v3/watch").1, true).unwrap();
    assert_eq!(line, "{\"result\":{}}\n");
}

/// Any body is either parsed or rejected.
#[test]
fn mutated_bodies_are_parsed_or_rejected() {
    let bodies = [
        (
            "/v3/kv/txn",
            r#"{"compare": [{"key": "YQ==", "target": "VALUE", "value": "YQ=="}], "success": [{"request_range": {}}]}"#,
        ),
        (
            "/v3/watch",
            r#"{"create_request": {"key": "YQ==", "filters": ["NOPUT", 1], "watch_id": "9"}} {"progress_request": {}}"#,
        ),
        ("/v3/auth/role/grant", r#"{"name": "a", "perm": {"permType": "READ", "key": "YQ==", "range_end": null}}"#),
        ("/v3/cluster/member/add", r#"{"peerURLs": ["http://a:1"], "isLearner": true}"#),
    ];
    let mut random = ChaCha8Rng::seed_from_u64(7);
    let (mut taken, mut rejected) = (0, 0);
    for (path, body) in bodies {
        for _ in 0..5000 {
            let mut body = body.as_bytes().to_vec();
            for _ in 0..random.random_range(1..5) {
                let at = random.random_range(0..body.len());
                match random.random_range(0..4) {
                    0 => {
                        body.remove(at);
                    }
                    1 => body.insert(at, b"{}[]\",:0-\\n\xff"[random.random_range(0..12)]),
                    2 => body[at] = random.random(),
                    _ => body.extend_from_within(at..),
                }
            }
            match messages(path, &body, 10_000).1 {
                Ok(()) => taken += 1,
                Err(status) => {
                    assert_eq!(status.code, Code::InvalidArgument);
                    rejected += 1;
                }
            }
        }
    }
    assert!(taken > 1000 && rejected > 1000, "{taken} taken, {rejected} refused");
    let wide = format!("{{\"success\":[{}{{}}]}}", "{},".repeat(200_000));
    assert_eq!(read("/v3/kv/txn", &wide).unwrap_err().code, Code::ResourceExhausted);
    let deep = "{\"success\":[{\"request_txn\":".repeat(100_000);
    assert!(read("/v3/kv/txn", &deep).is_err());
}

/// grpc-gateway's `HTTPStatusFromCode`, by the numbers of the codes.
#[test]
fn http_statuses_match_grpc_gateway() {
    let expected = [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
    assert_eq!(Code::ALL.map(|code| http_status(code).as_u16()), expected);
}

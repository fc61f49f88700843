//! Tests the audit log's record of calls.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use conclave_wire::{
    conclave::admin::v1::DrainRequest,
    etcdserverpb::{self as pb, request_op},
};
use prost::Message;
use serde_json::json;

use super::{
    super::{Audit, Method, Shape},
    services::{Client, bytes, on_a_watched_member},
};
use crate::AuditOptions;

/// Runs `test` and returns its audit lines, parsed as JSON.
fn lines<F: Future<Output = ()>>(reads: bool, test: impl FnOnce(Client) -> F) -> Vec<serde_json::Value> {
    let config = AuditOptions { reads, rate: None };
    let written = Arc::new(Mutex::new(Vec::new()));
    let output = Arc::clone(&written);
    let write = move |line: &[u8]| {
        output.lock().unwrap().extend_from_slice(line);
        Ok(())
    };
    let audit = Arc::new(Audit::start(&config, Arc::default(), write).unwrap());
    on_a_watched_member(Some(Arc::clone(&audit)), None, test);
    drop(Arc::into_inner(audit).expect("the member has gone"));
    let text = String::from_utf8(written.lock().unwrap().clone()).unwrap();
    assert!(!text.contains("canary"), "{text}");
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Every method is audited, including newly added ones.
#[test]
fn every_method_is_audited() {
    let lines = lines(true, |client| async move {
        // Time out calls that wait for a lock or a leader, and avoid draining the member.
        let headers = [("grpc-timeout", "200m")];
        for method in Method::ALL {
            let path = format!("/{}/{}", method.service(), method.name());
            let message = DrainRequest { undo: true }.encode_to_vec();
            let message = if *method == Method::AdminDrain { &message[..] } else { &[] };
            // Dropping the response cancels a stream.
            drop(client.raw(&path, message, &headers).await);
        }
    });
    for method in Method::ALL {
        let call = format!("{}/{}", method.service(), method.name());
        let of_it: Vec<_> = lines.iter().filter(|line| line["call"] == call.as_str()).collect();
        let end = (method.shape() != Shape::Unary).then_some("end");
        let ends = of_it.iter().filter(|line| line["stream"].as_str() == end).count();
        assert_eq!(ends, 1, "{call}: {of_it:?}");
        assert!(of_it.iter().all(|line| line["v"] == 1 && line["code"].is_string()), "{call}: {of_it:?}");
    }
}

#[test]
fn reads_are_omitted_when_disabled() {
    let put = |key: &str| pb::PutRequest { key: bytes(key), value: bytes("canary"), lease: 0, ..Default::default() };
    let lines = lines(false, |client| async move {
        let range = pb::RangeRequest { key: bytes("a"), ..Default::default() };
        let get = pb::RequestOp { request: Some(request_op::Request::RequestRange(range.clone())) };
        let set = pb::RequestOp { request: Some(request_op::Request::RequestPut(put("b"))) };
        client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &put("a%\u{e9}")).await.unwrap();
        client.unary::<pb::RangeResponse>("/etcdserverpb.KV/Range", &range).await.unwrap();
        for ops in [vec![get.clone()], vec![get, set]] {
            let txn = pb::TxnRequest { success: ops, ..Default::default() };
            client.unary::<pb::TxnResponse>("/etcdserverpb.KV/Txn", &txn).await.unwrap();
        }
        let login = pb::AuthenticateRequest { name: "alice".into(), password: "canary".into() };
        client.unary::<pb::AuthenticateResponse>("/etcdserverpb.Auth/Authenticate", &login).await.unwrap_err();
        let large = pb::PutRequest { key: Bytes::from(vec![b'k'; 2000]), ..put("") };
        client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &large).await.unwrap();
    });
    let reported: Vec<_> = lines.iter().map(|line| (line["what"].clone(), line["code"].as_str().unwrap())).collect();
    let expected = [
        (json!([{"op": "put", "key": "a%25%C3%A9"}]), "OK"),
        (json!([{"op": "range", "in": "success", "key": "a"}, {"op": "put", "in": "success", "key": "b"}]), "OK"),
        (json!([{"user": "alice"}]), "FailedPrecondition"),
        (json!([{"op": "put", "key": "k".repeat(1024), "key_bytes": 2000}]), "OK"),
    ];
    assert_eq!(reported, expected);
    assert_eq!(lines[1]["succeeded"], true);
    assert_eq!(lines[2]["error"], "etcdserver: authentication is not enabled");
}

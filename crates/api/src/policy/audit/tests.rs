//! Pins the line format, on which consumers of the log depend.

use conclave_wire::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request as Op,
};
use prost::Message;

use super::*;
use crate::AuditOptions;

fn record(method: Method) -> Record {
    let config = AuditOptions { reads: true, rate: None };
    let audit = Arc::new(Audit::start(&config, Arc::default(), |_| Ok(())).unwrap());
    let origin = Some("[::1]:4242".parse().unwrap());
    Record { audit, member: MemberId(0x8e9e), method, origin, details: RefCell::default() }
}

fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}

#[test]
fn line_format_is_stable() {
    let key = |text: &'static str| Bytes::from_static(text.as_bytes());
    let put = PutRequest { key: key("a\"b"), value: key("secret"), lease: 255, ..Default::default() };
    let delete = DeleteRangeRequest { key: key("c"), range_end: key("\0"), prev_kv: true };
    let nested = TxnRequest { failure: vec![op(Op::RequestDeleteRange(delete))], ..Default::default() };
    let txn = TxnRequest {
        compare: vec![Compare { key: key("a"), ..Default::default() }],
        success: vec![op(Op::RequestPut(put)), op(Op::RequestTxn(nested))],
        failure: vec![op(Op::RequestRange(RangeRequest { key: key("a"), range_end: key("b"), ..Default::default() }))],
    };
    let details =
        Details { user: Some("alice".into()), by: Some("token"), succeeded: Some(true), ..Details::default() };
    let kind = Operations::of_message(Method::Txn, txn.encode_to_vec().into());
    let line = record(Method::Txn).line("2026-12-18T15:00:00.000001Z", &details, None, &kind, Ok(()));
    assert_eq!(
        line,
        "{\"v\":1,\"ts\":\"2026-12-18T15:00:00.000001Z\",\"member\":\"8e9e\",\"from\":\"[::1]:4242\",\"user\":\"alice\",\
         \"by\":\"token\",\"call\":\"etcdserverpb.KV/Txn\",\"what\":[{\"op\":\"compare\",\"key\":\"a\"},\
         {\"op\":\"put\",\"in\":\"success\",\"key\":\"a%22b\",\"lease\":\"ff\"},\
         {\"op\":\"delete\",\"in\":\"success/failure\",\"key\":\"c\",\"range_end\":\"%00\"},\
         {\"op\":\"range\",\"in\":\"failure\",\"key\":\"a\",\"range_end\":\"b\"}],\"succeeded\":true,\"code\":\"OK\"}\n"
    );
    let request = Request::Range { key: b"a", range_end: b"" };
    let rejected = Err((Code::PermissionDenied, Some("etcdserver: permission denied")));
    let line = record(Method::Watch).line("T", &Details::default(), Some("open"), &Operations::of(&request), rejected);
    assert_eq!(
        line,
        "{\"v\":1,\"ts\":\"T\",\"member\":\"8e9e\",\"from\":\"[::1]:4242\",\"call\":\"etcdserverpb.Watch/Watch\",\
         \"stream\":\"open\",\"what\":[{\"op\":\"range\",\"key\":\"a\"}],\"code\":\"PermissionDenied\",\
         \"error\":\"etcdserver: permission denied\"}\n"
    );
}

/// A line's length is bounded, and it counts the omitted operations.
#[test]
fn long_transactions_are_truncated() {
    let get = |n: usize| op(Op::RequestRange(RangeRequest { key: vec![b'k'; n].into(), ..Default::default() }));
    let txn = TxnRequest { success: (0..1000).map(|_| get(1000)).collect(), ..Default::default() };
    let kind = Operations::of(&Request::Txn(&txn));
    assert!(kind.items.len() < 18_000 && kind.more > 980, "{} and {}", kind.items.len(), kind.more);
}

#[test]
fn calls_of_the_extensions_name_their_target() {
    use crate::Method::{AdminZnodes, LockAcquire, LockRelease, PutNumbered};

    // Each request has its target in field 1.
    for method in [AdminZnodes, LockAcquire, LockRelease, PutNumbered] {
        let operations = super::describe::Operations::of_message(method, "\x0a\x04/app".into());
        assert!(operations.items.contains("/app"), "{method:?}");
    }
}

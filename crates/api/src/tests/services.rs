//! Tests the services on a real member, calling them as the transport does.

use std::{pin::pin, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_node::{
    metrics::Calls,
    startup::{Node, NodeConfig},
};
use conclave_storage::engine::EngineOptions;
use conclave_wire::{
    authpb::Permission,
    etcdserverpb::{self as pb, compare::TargetUnion, request_op, watch_request::RequestUnion},
    grpc::health::v1::{HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus},
};
use futures::{StreamExt, stream};
use http::Request;
use prost::Message;
use tokio::{
    sync::{mpsc, watch},
    task::LocalSet,
};

use super::super::{
    Admission, Api, Audit, Busy, Call, Common, ConnectionState, Limits, Method, Part, Passwords, Readers, Responses,
    Shape, Signals, Status, check_headers, waiter_permits, within,
};
use crate::traces::Traces;

/// The sending side of a call.
struct Requests(mpsc::UnboundedSender<Bytes>);

impl Requests {
    fn send(&self, message: &impl Message) {
        self.0.send(message.encode_to_vec().into()).unwrap();
    }
}

/// The receiving side of a call, or its error.
pub(super) struct Replies(Result<Responses, Status>);

impl Replies {
    async fn part(&mut self) -> Option<Part> {
        let part = tokio::time::timeout(Duration::from_secs(20), self.0.as_mut().ok()?.next()).await;
        part.expect("a response in time")?.map_err(|status| self.0 = Err(status)).ok()
    }

    pub(super) async fn next<M: Message + Default>(&mut self) -> Option<M> {
        let (length, mut message) = match self.part().await? {
            Part::Message(message) => {
                let mut bytes = Vec::new();
                message.write(&mut bytes);
                (message.encoded_len(), bytes)
            }
            Part::Start { length, head } => (length, head.to_vec()),
            Part::Chunk(_) => panic!("a chunk outside a message"),
        };
        while message.len() < length {
            let Part::Chunk(chunk) = self.part().await? else { panic!("an incomplete message") };
            message.extend_from_slice(&chunk);
        }
        assert_eq!(message.len(), length);
        Some(M::decode(&message[..]).unwrap())
    }

    /// Reads the remaining messages and returns the status.
    pub(super) async fn status(&mut self) -> (String, String) {
        while self.next::<()>().await.is_some() {}
        let (code, text) = self.0.as_ref().err().map_or((0, ""), |status| (status.code as u8, &*status.text));
        (code.to_string(), text.to_owned())
    }
}

pub(super) struct Client {
    pub(super) api: Rc<Api>,
    calls: Arc<Calls>,
    stopping: watch::Sender<bool>,
    leader_lost: watch::Sender<bool>,
}

impl Client {
    /// Opens a stream; its requests follow.
    async fn open(&self, path: &str, headers: &[(&'static str, &str)]) -> (Requests, Replies) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (Requests(sender), Replies(self.run(path, headers, receiver).await))
    }

    async fn run(
        &self,
        path: &str,
        headers: &[(&'static str, &str)],
        mut requests: mpsc::UnboundedReceiver<Bytes>,
    ) -> Result<Responses, Status> {
        let mut request = Request::post(path).header("content-type", "application/grpc");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (parts, ()) = request.body(()).unwrap().into_parts();
        let (method, deadline) = check_headers(&parts).map_err(|(_, status)| status)?;
        let mut call = Call::start(Rc::clone(&self.api), method, &parts, ConnectionState::default())?;
        if method.shape() != Shape::Unary {
            return Ok(call.stream(Box::pin(stream::poll_fn(move |cx| requests.poll_recv(cx)).map(Ok)), deadline));
        }
        let outcome = within(deadline, pin!(call.unary(requests.try_recv().unwrap()))).await;
        outcome.inspect_err(|status| call.fail(status))
    }

    pub(super) async fn call(&self, path: &str, message: &impl Message, headers: &[(&'static str, &str)]) -> Replies {
        self.raw(path, &message.encode_to_vec(), headers).await
    }

    /// Sends arbitrary bytes as a message.
    pub(super) async fn raw(&self, path: &str, message: &[u8], headers: &[(&'static str, &str)]) -> Replies {
        let (sender, receiver) = mpsc::unbounded_channel();
        sender.send(Bytes::copy_from_slice(message)).unwrap();
        drop(sender);
        Replies(self.run(path, headers, receiver).await)
    }

    pub(super) async fn unary<R: Message + Default>(&self, path: &str, message: &impl Message) -> Result<R, String> {
        let mut replies = self.call(path, message, &[]).await;
        match replies.next::<R>().await {
            Some(reply) => {
                assert_eq!(replies.status().await, ("0".to_owned(), String::new()));
                Ok(reply)
            }
            None => Err(replies.status().await.1),
        }
    }

    async fn put(&self, key: &str, value: &str) -> i64 {
        let request = pb::PutRequest { key: bytes(key), value: bytes(value), ..Default::default() };
        let response: pb::PutResponse = self.unary("/etcdserverpb.KV/Put", &request).await.unwrap();
        response.header.unwrap().revision
    }

    async fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, String> {
        self.unary("/etcdserverpb.KV/Range", request).await
    }
}

pub(super) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn key(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), ..Default::default() }
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: Bytes::from_static(&[0]), range_end: Bytes::from_static(&[0]), ..Default::default() }
}

/// A member starts before it has elected itself, and refuses calls with `hasleader` until then.
async fn wait_for_leader(api: &Api) {
    let elected = async {
        let mut poll = tokio::time::interval(Duration::from_millis(5));
        while api.handle.status().leader.is_none() {
            poll.tick().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), elected).await.expect("a leader in time");
}

pub(super) fn on_a_member<F: Future>(test: impl FnOnce(Client) -> F) -> F::Output {
    on_a_watched_member(None, None, test)
}

pub(super) fn on_a_watched_member<F: Future>(
    audit: Option<Arc<Audit>>,
    traces: Option<Arc<Traces>>,
    test: impl FnOnce(Client) -> F,
) -> F::Output {
    let dir = tempfile::tempdir().unwrap();
    let engine = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 4 << 20, ..Default::default() };
    let config =
        NodeConfig::sole(dir.path().join("data"), "m", "http://localhost:2380", "http://localhost:2379", engine);
    let node = Node::start(config, &RocksDb).unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let output = LocalSet::new().block_on(&runtime, async {
        let limits = Limits {
            strict_reconfiguration: true,
            pre_auth: crate::PreAuth::default(),
            allow_anonymous_status: false,
            max_learners: 1,
            znodes: crate::ZnodeRules::default(),
            max_request_bytes: 1_572_864,
            max_txn_ops: 128,
            max_txn_all_ops: 10_000,
            max_leases: 1_000_000,
            max_txn_depth: 8,
            quota_bytes: 2 << 30,
            election_timeout: Duration::from_secs(1),
            watch_outbox_bytes: 1 << 20,
        };
        let calls = Arc::new(Calls::new(Method::ALL.len()));
        let (leader_lost, lost) = watch::channel(false);
        let (stopping, stop) = watch::channel(false);
        let signals = Signals {
            leader_lost: lost,
            awaits_first_leader: Arc::default(),
            stopping: stop,
            departures: Arc::default(),
        };
        let (readers, passwords) = (Arc::new(Readers::start(1).unwrap()), Arc::new(Passwords::start(4, 1).unwrap()));
        let memory = conclave_state::memory::Budget::unlimited();
        let common = Common {
            started: tokio::time::Instant::now(),
            limits,
            readers,
            memory,
            passwords,
            data_dir: std::path::PathBuf::new(),
            admission: Arc::new(Admission::new(0, Duration::MAX, audit)),
            rates: Arc::default(),
            jwt: None,
            oidc: Arc::default(),
            traces,
            signals,
            busy: Busy::new(true),
            inspector: Arc::default(),
            waiter_permits: waiter_permits(),
            queue_watchers: Arc::default(),
            registry: Arc::new(conclave_registry::Registry::new(Default::default())),
            certificates: Arc::default(),
        };
        let api = Rc::new(Api::new(node.handle(), common, Arc::clone(&calls)));
        wait_for_leader(&api).await;
        test(Client { api, calls, stopping, leader_lost }).await
    });
    drop(runtime);
    node.stop();
    output
}

#[test]
fn kv_calls_return_keys_and_headers() {
    on_a_member(|client| async move {
        assert_eq!(client.put("a", "1").await, 2);
        assert_eq!(client.put("b", "2").await, 3);
        let response = client.range(&key("a")).await.unwrap();
        let header = response.header.unwrap();
        assert_eq!((header.revision, response.count, response.more), (3, 1, false));
        assert!(header.cluster_id != 0 && header.member_id != 0 && header.raft_term > 0);
        assert_eq!((&response.kvs[0].value[..], response.kvs[0].mod_revision), (&b"1"[..], 2));
        // The reader pool (no limit) and the runtime (with a limit) return the same result.
        let whole = client.range(&all()).await.unwrap();
        let limited = client.range(&pb::RangeRequest { limit: 100, ..all() }).await.unwrap();
        assert_eq!((whole.kvs.len(), &whole.kvs), (2, &limited.kvs));
        let past = client.range(&pb::RangeRequest { revision: 2, ..all() }).await.unwrap();
        assert_eq!((past.kvs.len(), past.header.unwrap().revision), (1, 3));
        let request = pb::DeleteRangeRequest { key: bytes("a"), prev_kv: true, ..Default::default() };
        let deleted: pb::DeleteRangeResponse = client.unary("/etcdserverpb.KV/DeleteRange", &request).await.unwrap();
        assert_eq!((deleted.deleted, deleted.prev_kvs.len(), deleted.header.unwrap().revision), (1, 1, 4));
        let calls = client.calls.read_handled(Method::Range as usize);
        assert_eq!(calls[0], 4);
    });
}

#[test]
fn invalid_requests_return_etcd_errors() {
    on_a_member(|client| async move {
        let rejected = client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &pb::PutRequest::default()).await;
        assert_eq!(rejected.unwrap_err(), "etcdserver: key is not provided");
        let value = Bytes::from(vec![b'x'; 1_572_864]);
        let large = pb::PutRequest { key: bytes("a"), value, ..Default::default() };
        let rejected = client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &large).await;
        assert_eq!(rejected.unwrap_err(), "etcdserver: request is too large");
        let leased = pb::PutRequest { key: bytes("a"), lease: 7, ..Default::default() };
        let rejected = client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &leased).await;
        assert_eq!(rejected.unwrap_err(), "etcdserver: requested lease not found");
        let rejected = client.range(&pb::RangeRequest { revision: 9, ..key("a") }).await;
        assert_eq!(rejected.unwrap_err(), "etcdserver: mvcc: required revision is a future revision");
        client.put("a", "1").await;
        client.put("a", "2").await;
        let compact = pb::CompactionRequest { revision: 3, physical: true };
        client.unary::<pb::CompactionResponse>("/etcdserverpb.KV/Compact", &compact).await.unwrap();
        for request in [pb::RangeRequest { revision: 2, ..key("a") }, pb::RangeRequest { revision: 2, ..all() }] {
            let rejected = client.range(&request).await.unwrap_err();
            assert_eq!(rejected, "etcdserver: mvcc: required revision has been compacted");
        }
        let rejected = client.unary::<pb::AuthEnableResponse>("/etcdserverpb.Auth/AuthEnable", &key("")).await;
        assert_eq!(rejected.unwrap_err(), "etcdserver: root user does not exist");
    });
}

fn get(name: &str) -> pb::RequestOp {
    pb::RequestOp { request: Some(request_op::Request::RequestRange(key(name))) }
}

#[test]
fn transactions_branch_and_enforce_limits() {
    on_a_member(|client| async move {
        let path = "/etcdserverpb.KV/Txn";
        let put = pb::PutRequest { key: bytes("a"), value: bytes("1"), ..Default::default() };
        let write = pb::TxnRequest {
            compare: vec![pb::Compare {
                key: bytes("a"),
                target_union: Some(TargetUnion::Version(0)),
                ..Default::default()
            }],
            success: vec![pb::RequestOp { request: Some(request_op::Request::RequestPut(put)) }],
            failure: vec![get("a")],
        };
        let first: pb::TxnResponse = client.unary(path, &write).await.unwrap();
        assert_eq!((first.succeeded, first.header.unwrap().revision), (true, 2));
        let second: pb::TxnResponse = client.unary(path, &write).await.unwrap();
        assert_eq!((second.succeeded, second.header.unwrap().revision), (false, 2));
        let read = pb::TxnRequest { success: vec![get("a"), get("b")], ..Default::default() };
        let third: pb::TxnResponse = client.unary(path, &read).await.unwrap();
        let header = third.header.unwrap();
        assert!(third.succeeded && header.revision == 2 && header.member_id != 0);
        assert_eq!(third.responses.len(), 2);
        let many = pb::TxnRequest { success: vec![get("a"); 129], ..Default::default() };
        let rejected = client.unary::<pb::TxnResponse>(path, &many).await.unwrap_err();
        assert_eq!(rejected, "etcdserver: too many operations in txn request");
    });
}

/// The branch not taken must not cause an error, and a negative revision next to a valid one must not be mistaken for
/// corruption.
#[test]
fn a_read_only_txn_validates_only_the_branch_taken() {
    on_a_member(|client| async move {
        client.put("a", "1").await;
        client.put("a", "2").await;
        client.put("a", "3").await;
        let compact = pb::CompactionRequest { revision: 3, physical: true };
        client.unary::<pb::CompactionResponse>("/etcdserverpb.KV/Compact", &compact).await.unwrap();
        let at = |revision| pb::RequestOp {
            request: Some(request_op::Request::RequestRange(pb::RangeRequest { revision, ..key("a") })),
        };
        let path = "/etcdserverpb.KV/Txn";
        let other = pb::TxnRequest { success: vec![at(3)], failure: vec![at(2)], ..Default::default() };
        let response: pb::TxnResponse = client.unary(path, &other).await.unwrap();
        assert!(response.succeeded && response.responses.len() == 1);
        for revision in [2, -1] {
            let rejected = pb::TxnRequest { success: vec![at(3), at(revision)], ..Default::default() };
            let rejected = client.unary::<pb::TxnResponse>(path, &rejected).await.unwrap_err();
            assert_eq!(rejected, "etcdserver: mvcc: required revision has been compacted");
        }
    });
}

#[test]
fn a_retry_with_the_same_key_writes_once() {
    on_a_member(|client| async move {
        let put = pb::PutRequest { key: bytes("a"), value: bytes("1"), ..Default::default() };
        let headers = [("conclave-idempotency-key", "k1")];
        let mut revisions = Vec::new();
        for _ in 0..2 {
            let mut replies = client.call("/etcdserverpb.KV/Put", &put, &headers).await;
            revisions.push(replies.next::<pb::PutResponse>().await.unwrap().header.unwrap().revision);
        }
        assert_eq!(revisions, [2, 2]);
        assert_eq!(client.put("b", "1").await, 3);
    });
}

#[test]
fn a_streamed_range_equals_the_unary_range() {
    on_a_member(|client| async move {
        for number in 0..300 {
            client.put(&format!("k{number:03}"), &"v".repeat(number % 50)).await;
        }
        for (limit, revision, count_only, keys_only) in [
            (0, 0, false, false),
            (1, 0, false, false),
            (10, 0, false, true),
            (123, 0, false, false),
            (300, 0, false, false),
            (0, 150, false, false),
            (77, 150, false, false),
            (0, 0, true, false),
        ] {
            let request = pb::RangeRequest { limit, revision, count_only, keys_only, ..all() };
            let whole = client.range(&request).await.unwrap();
            let mut replies = client.call("/etcdserverpb.KV/RangeStream", &request, &[]).await;
            let mut merged = pb::RangeResponse::default();
            let mut chunks = 0;
            while let Some(chunk) = replies.next::<pb::RangeStreamResponse>().await {
                let chunk = chunk.range_response.unwrap();
                assert!(merged.header.is_none(), "the header comes with the last chunk");
                merged.kvs.extend(chunk.kvs);
                (merged.header, merged.count, merged.more) = (chunk.header, chunk.count, chunk.more);
                chunks += 1;
            }
            assert_eq!(replies.status().await.0, "0");
            assert_eq!(merged, whole, "limit {limit} revision {revision}");
            assert!(chunks > 1 || merged.kvs.len() <= 10, "{chunks} chunks");
        }
        // A target without an order sorts as in Range.
        let whole = client.range(&pb::RangeRequest { sort_target: 4, ..all() }).await.unwrap();
        let mut replies =
            client.call("/etcdserverpb.KV/RangeStream", &pb::RangeRequest { sort_target: 4, ..all() }, &[]).await;
        let mut kvs = Vec::new();
        while let Some(chunk) = replies.next::<pb::RangeStreamResponse>().await {
            kvs.extend(chunk.range_response.unwrap().kvs);
        }
        assert_eq!(kvs, whole.kvs);
        let sorted = pb::RangeRequest { sort_order: 2, ..all() };
        let mut replies = client.call("/etcdserverpb.KV/RangeStream", &sorted, &[]).await;
        let expected = ("12".to_owned(), "RangeStream does not support custom sort orders".to_owned());
        assert_eq!(replies.status().await, expected);
    });
}

fn create(key: &str, range_end: &str, watch_id: i64) -> pb::WatchRequest {
    let create = pb::WatchCreateRequest {
        key: bytes(key),
        range_end: bytes(range_end),
        watch_id,
        prev_kv: true,
        ..Default::default()
    };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

#[test]
fn watch_streams_deliver_events_and_progress() {
    on_a_member(|client| async move {
        let (requests, mut replies) = client.open("/etcdserverpb.Watch/Watch", &[]).await;
        requests.send(&create("a", "", 0));
        requests.send(&create("b", "c", 7));
        for id in [0, 7] {
            let created: pb::WatchResponse = replies.next().await.unwrap();
            assert_eq!((created.created, created.canceled, created.watch_id), (true, false, id));
            assert!(created.header.unwrap().member_id != 0);
        }
        client.put("a", "1").await;
        client.put("bb", "2").await;
        for (id, key, revision) in [(0, "a", 2), (7, "bb", 3)] {
            let response: pb::WatchResponse = replies.next().await.unwrap();
            assert_eq!((response.watch_id, response.events.len()), (id, 1));
            let kv = response.events[0].kv.as_ref().unwrap();
            assert_eq!((&kv.key[..], kv.mod_revision), (key.as_bytes(), revision));
        }
        let cancel = pb::WatchCancelRequest { watch_id: 7 };
        requests.send(&pb::WatchRequest { request_union: Some(RequestUnion::CancelRequest(cancel)) });
        let canceled: pb::WatchResponse = replies.next().await.unwrap();
        assert_eq!((canceled.canceled, canceled.created, canceled.watch_id), (true, false, 7));
        let progress = pb::WatchProgressRequest {};
        requests.send(&pb::WatchRequest { request_union: Some(RequestUnion::ProgressRequest(progress)) });
        let progressed: pb::WatchResponse = replies.next().await.unwrap();
        assert_eq!((progressed.watch_id, progressed.header.unwrap().revision), (-1, 3));
        // As in etcd, watchers survive a half-close.
        drop(requests);
        client.put("a", "x").await;
        let response: pb::WatchResponse = replies.next().await.unwrap();
        assert_eq!(response.events[0].prev_kv.as_ref().unwrap().value, "1");
    });
}

/// etcd checked only the first key of the range (GHSA-xg4h-6gfc-h4m8).
#[test]
fn a_watch_needs_permission_for_its_entire_range() {
    on_a_member(|client| async move {
        for name in ["root", "reader"] {
            let add = pb::AuthUserAddRequest { name: name.to_owned(), password: "pw".to_owned(), ..Default::default() };
            client.unary::<pb::AuthUserAddResponse>("/etcdserverpb.Auth/UserAdd", &add).await.unwrap();
            let role = pb::AuthRoleAddRequest { name: name.to_owned() };
            client.unary::<pb::AuthRoleAddResponse>("/etcdserverpb.Auth/RoleAdd", &role).await.unwrap();
            let grant = pb::AuthUserGrantRoleRequest { user: name.to_owned(), role: name.to_owned() };
            client.unary::<pb::AuthUserGrantRoleResponse>("/etcdserverpb.Auth/UserGrantRole", &grant).await.unwrap();
        }
        let perm = Some(Permission { key: bytes("k"), ..Default::default() });
        let permit = pb::AuthRoleGrantPermissionRequest { name: "reader".to_owned(), perm };
        let path = "/etcdserverpb.Auth/RoleGrantPermission";
        client.unary::<pb::AuthRoleGrantPermissionResponse>(path, &permit).await.unwrap();
        client.unary::<pb::AuthEnableResponse>("/etcdserverpb.Auth/AuthEnable", &key("")).await.unwrap();
        let login = pb::AuthenticateRequest { name: "reader".to_owned(), password: "pw".to_owned() };
        let reader: pb::AuthenticateResponse = client.unary("/etcdserverpb.Auth/Authenticate", &login).await.unwrap();

        let (requests, mut replies) = client.open("/etcdserverpb.Watch/Watch", &[("token", &reader.token)]).await;
        for (range_end, is_rejected) in [("", false), ("\0", true), ("l", true)] {
            requests.send(&create("k", range_end, 0));
            let created: pb::WatchResponse = replies.next().await.unwrap();
            assert_eq!((created.created, created.canceled), (true, is_rejected), "k..{range_end:?}");
        }
    });
}

#[test]
fn large_events_reach_every_watcher_intact() {
    on_a_member(|client| async move {
        let (requests, mut replies) = client.open("/etcdserverpb.Watch/Watch", &[]).await;
        for id in 1..=3 {
            requests.send(&create("a", "b", id));
            assert!(replies.next::<pb::WatchResponse>().await.unwrap().created);
        }
        for size in [10, 20_000, 100_000, 10, 1_000_000] {
            client.put("a", &"v".repeat(size)).await;
            let mut ids = Vec::new();
            for _ in 1..=3 {
                let response: pb::WatchResponse = replies.next().await.unwrap();
                assert_eq!(response.events[0].kv.as_ref().unwrap().value.len(), size);
                ids.push(response.watch_id);
            }
            ids.sort_unstable();
            assert_eq!(ids, [1, 2, 3]);
        }
    });
}

#[test]
fn lease_calls_cover_the_lease_lifecycle() {
    on_a_member(|client| async move {
        let grant = pb::LeaseGrantRequest { id: 0, ttl: 1 };
        let granted: pb::LeaseGrantResponse = client.unary("/etcdserverpb.Lease/LeaseGrant", &grant).await.unwrap();
        assert!(granted.id > 0);
        assert_eq!(granted.ttl, 2, "raised to the least");
        let put = pb::PutRequest { key: bytes("a"), lease: granted.id, ..Default::default() };
        client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &put).await.unwrap();

        let (requests, mut replies) = client.open("/etcdserverpb.Lease/LeaseKeepAlive", &[]).await;
        requests.send(&pb::LeaseKeepAliveRequest { id: granted.id });
        let alive: pb::LeaseKeepAliveResponse = replies.next().await.unwrap();
        assert_eq!((alive.id, alive.ttl, alive.header.unwrap().revision), (granted.id, 2, 2));
        requests.send(&pb::LeaseKeepAliveRequest { id: 4711 });
        assert_eq!(replies.next::<pb::LeaseKeepAliveResponse>().await.unwrap().ttl, 0);
        drop(requests);
        assert_eq!(replies.status().await.0, "0");

        let path = "/etcdserverpb.Lease/LeaseTimeToLive";
        let send = |id| pb::LeaseTimeToLiveRequest { id, keys: true };
        let remaining: pb::LeaseTimeToLiveResponse = client.unary(path, &send(granted.id)).await.unwrap();
        assert_eq!((remaining.granted_ttl, remaining.keys), (2, vec![bytes("a")]));
        assert!((0..=2).contains(&remaining.ttl));
        let missing: pb::LeaseTimeToLiveResponse = client.unary(path, &send(4711)).await.unwrap();
        assert_eq!((missing.ttl, missing.granted_ttl), (-1, 0));

        let revoke = pb::LeaseRevokeRequest { id: granted.id };
        let revoked: pb::LeaseRevokeResponse = client.unary("/etcdserverpb.Lease/LeaseRevoke", &revoke).await.unwrap();
        assert_eq!(revoked.header.unwrap().revision, 3);
        assert_eq!(client.range(&key("a")).await.unwrap().count, 0);
        let list: pb::LeaseLeasesResponse =
            client.unary("/etcdserverpb.Lease/LeaseLeases", &pb::LeaseLeasesRequest {}).await.unwrap();
        assert!(list.leases.is_empty());
        let huge = pb::LeaseGrantRequest { id: 0, ttl: 9_000_000_001 };
        let rejected = client.unary::<pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", &huge).await;
        assert_eq!(rejected.unwrap_err(), "etcdserver: too large lease TTL");
    });
}

#[test]
fn alarms_block_writes_until_disarmed() {
    on_a_member(|client| async move {
        let alarm = async |action, kind| {
            let request = pb::AlarmRequest { action, member_id: 9, alarm: kind };
            client.unary::<pb::AlarmResponse>("/etcdserverpb.Maintenance/Alarm", &request).await
        };
        let put = async |key| {
            let request = pb::PutRequest { key: bytes(key), ..Default::default() };
            client.unary::<pb::PutResponse>("/etcdserverpb.KV/Put", &request).await.map(drop)
        };
        let status = async || {
            let path = "/etcdserverpb.Maintenance/Status";
            client.unary::<pb::StatusResponse>(path, &pb::StatusRequest {}).await.unwrap().errors
        };
        let (get, raise, lower) = (0, 1, 2);
        assert!(alarm(get, 0).await.unwrap().alarms.is_empty());
        for (kind, name, rejected) in
            [(1, "NOSPACE", "etcdserver: mvcc: database space exceeded"), (2, "CORRUPT", "etcdserver: corrupt cluster")]
        {
            assert_eq!(alarm(raise, kind).await.unwrap().alarms.len(), 1);
            assert_eq!(put("a").await, Err(rejected.to_owned()));
            assert_eq!(client.range(&key("a")).await.unwrap().count, 0, "reads go on");
            assert_eq!(status().await, [format!("memberID:9 alarm:{name}")]);
            assert_eq!(
                (alarm(get, kind).await.unwrap().alarms.len(), alarm(get, 3 - kind).await.unwrap().alarms.len()),
                (1, 0)
            );
            assert_eq!(alarm(lower, kind).await.unwrap().alarms.len(), 1);
            assert!(alarm(lower, kind).await.unwrap().alarms.is_empty());
        }
        assert!(status().await.is_empty() && alarm(7, 1).await.is_err());
        put("a").await.unwrap();
        let hash = async || {
            client.unary::<pb::HashResponse>("/etcdserverpb.Maintenance/Hash", &pb::HashRequest {}).await.unwrap()
        };
        // The member may still be publishing its attributes, and each of those entries changes the hash.
        let mut first = hash().await;
        for entries in 0.. {
            let again = hash().await;
            if std::mem::replace(&mut first, again).hash == first.hash {
                break;
            }
            assert!(entries < 100, "nothing is written any more, and the hash changes");
        }
        assert_eq!(first.header.unwrap().revision, 2);
        put("b").await.unwrap();
        assert_ne!(hash().await.hash, first.hash);
        client
            .unary::<pb::DefragmentResponse>("/etcdserverpb.Maintenance/Defragment", &pb::DefragmentRequest {})
            .await
            .unwrap();
    });
}

#[test]
fn status_and_member_list_describe_the_member() {
    on_a_member(|client| async move {
        client.put("a", "1").await;
        // A new cluster decides its version a moment after it has a leader.
        while client.api.handle.agreed_versions().cluster.is_none() {
            tokio::task::yield_now().await;
        }
        let status: pb::StatusResponse =
            client.unary("/etcdserverpb.Maintenance/Status", &pb::StatusRequest {}).await.unwrap();
        let header = status.header.unwrap();
        assert_eq!((status.version.as_str(), status.storage_version.as_str()), ("3.7.5", "3.7.0"));
        assert_eq!((status.leader, header.revision), (header.member_id, 2));
        assert!(status.raft_applied_index > 0 && status.raft_index >= status.raft_applied_index);
        assert!(status.errors.is_empty());
        assert!(0 < status.db_size_in_use && status.db_size_in_use <= status.db_size, "{status:?}");
        let list: pb::MemberListResponse = client
            .unary("/etcdserverpb.Cluster/MemberList", &pb::MemberListRequest { linearizable: true })
            .await
            .unwrap();
        assert_eq!((list.header.unwrap().revision, list.members.len()), (0, 1));
        assert_eq!(list.members[0].peer_ur_ls, ["http://localhost:2380"]);
        let hash: pb::HashKvResponse =
            client.unary("/etcdserverpb.Maintenance/HashKV", &pb::HashKvRequest { revision: 0 }).await.unwrap();
        assert_eq!((hash.compact_revision, hash.hash_revision, hash.header.unwrap().revision), (-1, 2, 2));
    });
}

#[test]
fn the_start_of_a_shutdown_is_not_a_lost_leader() {
    on_a_member(|client| async move {
        let (requests, mut replies) = client.open("/etcdserverpb.Watch/Watch", &[("hasleader", "true")]).await;
        drop(client.leader_lost);
        for key in ["a", "b"] {
            requests.send(&create(key, "", 0));
            assert!(replies.next::<pb::WatchResponse>().await.unwrap().created);
        }

        client.stopping.send_replace(true);
        assert_eq!(replies.status().await, ("14".to_owned(), "etcdserver: server stopped".to_owned()));
    });
}

#[test]
fn a_stopping_member_issues_no_token() {
    on_a_member(|client| async move {
        client.stopping.send_replace(true);
        let (_requests, mut replies) = client.open("/etcdserverpb.Auth/Authenticate", &[]).await;
        assert_eq!(replies.status().await, ("14".to_owned(), "conclave: the member is stopping".to_owned()));
    });
}

#[test]
fn streams_end_with_the_right_status() {
    on_a_member(|client| async move {
        let deadline = [("grpc-timeout", "1n")];
        let (_requests, mut replies) = client.open("/etcdserverpb.Watch/Watch", &deadline).await;
        assert_eq!(replies.status().await, ("4".to_owned(), "context deadline exceeded".to_owned()));

        let (_requests, mut insists) = client.open("/etcdserverpb.Watch/Watch", &[("hasleader", "true")]).await;
        let (requests, mut tolerates) = client.open("/etcdserverpb.Watch/Watch", &[]).await;
        client.leader_lost.send_replace(true);
        assert_eq!(insists.status().await, ("14".to_owned(), "etcdserver: no leader".to_owned()));
        requests.send(&create("a", "", 0));
        assert!(tolerates.next::<pb::WatchResponse>().await.unwrap().created);
        requests.0.send(Bytes::from_static(&[0xff])).unwrap();
        let (code, text) = tolerates.status().await;
        assert_eq!(code, "13");
        assert!(text.starts_with("grpc: failed to unmarshal the received message"));
        let handled = client.calls.read_handled(Method::Watch as usize);
        assert_eq!((handled[4], handled[14], handled[13], handled.iter().sum::<u64>()), (1, 1, 1, 3));
        // A stream that is dropped counts as canceled.
        drop(client.open("/etcdserverpb.Watch/Watch", &[]).await);
        assert_eq!(client.calls.read_handled(Method::Watch as usize)[1], 1);
    });
}

/// With `StopGRPCServiceOnDefrag`, health watchers see the start and end of a defragmentation.
#[test]
fn health_is_not_serving_during_defragmentation() {
    on_a_member(|client| async move {
        let (requests, mut reported) = client.open("/grpc.health.v1.Health/Watch", &[]).await;
        requests.send(&HealthCheckRequest::default());
        drop(requests);
        let mut next = async || reported.next::<HealthCheckResponse>().await.unwrap().status();
        assert_eq!(next().await, ServingStatus::Serving);
        let request = pb::DefragmentRequest::default();
        let defragment = client.unary::<pb::DefragmentResponse>("/etcdserverpb.Maintenance/Defragment", &request);
        let (done, seen) = tokio::join!(defragment, async { [next().await, next().await] });
        done.unwrap();
        assert_eq!(seen, [ServingStatus::NotServing, ServingStatus::Serving]);
    });
}

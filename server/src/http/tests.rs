use std::sync::Arc;

use bytes::Bytes;
use conclave_disk::RocksDb;
use conclave_node::{
    metrics::Calls,
    startup::{Node, NodeConfig},
};
use conclave_storage::engine::EngineOptions;
use http::{Method, Request, Response, StatusCode};

use super::{Access, Checks, EndpointSet, Http, MethodLabels, Shared, health::Selection};

#[test]
fn probe_paths_are_parsed() {
    for known in ["livez", "readyz", "livez/serializable_read", "readyz/non_learner", "readyz/data_corruption"] {
        assert!(Selection::parse(known).is_some(), "{known}");
    }
    for unknown in ["", "live", "livez/", "livez/non_learner", "readyz/foo", "readyz/non_learner/x"] {
        assert!(Selection::parse(unknown).is_none(), "{unknown}");
    }
}

fn on_a_member(test: impl AsyncFnOnce(&Http)) {
    let dir = tempfile::tempdir().unwrap();
    let engine = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 4 << 20, ..Default::default() };
    let data = dir.path().join("data");
    let node =
        Node::start(NodeConfig::sole(data, "m", "http://localhost:2380", "http://localhost:2379", engine), &RocksDb)
            .unwrap();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let shared = Shared {
            data_dir: Default::default(),
            memory: conclave_state::memory::Budget::unlimited(),
            certificates: Arc::default(),
            issuers: Arc::default(),
            methods: vec![MethodLabels { service: "s", name: "m", shape: "unary" }],
            calls: vec![Arc::new(Calls::new(1)), Arc::new(Calls::new(1))],
            quota_bytes: 5,
            access: Access::default(),
            feature_gates: Vec::new(),
            profiles: false,
            shares_status: false,
            expects_auth: false,
            requires_peer_certificates: false,
            compacts_history: true,
            peer_pages: Arc::new(crate::peer::PeerPages::in_test()),
            lock_clients: Arc::default(),
            journal: None,
            health: Checks::default(),
            hashing: Default::default(),
            pools: Vec::new(),
            admission: Arc::default(),
            audit_counters: None,
            check_counters: None,
            front_ends: super::FrontEndMetrics::default(),
            registry: Arc::new(conclave_registry::Registry::new(Default::default())),
            zookeeper: Default::default(),
        };
        shared.calls[0].started(0);
        shared.calls[1].started(0);
        let http = Http::new(node.handle(), Arc::new(shared));
        // A linearizable read waits until there is a leader.
        http.test_read(super::Consistency::Linearizable).await.unwrap();
        while http.handle.agreed_versions().cluster.is_none() {
            tokio::task::yield_now().await;
        }
        test(&http).await;
    });
    drop(runtime);
    node.stop();
}

async fn send_request(http: &Http, method: Method, endpoint_set: EndpointSet, path: &str) -> Response<Bytes> {
    http.call(endpoint_set, Request::builder().method(method).uri(path).body(()).unwrap()).await
}

async fn get(http: &Http, path: &str) -> (u16, String) {
    let response = send_request(http, Method::GET, EndpointSet::Client, path).await;
    (response.status().as_u16(), String::from_utf8(response.into_body().to_vec()).unwrap())
}

fn ok(body: &str) -> (u16, String) {
    (200, body.to_owned())
}

#[test]
fn response_bodies_match_etcd() {
    on_a_member(async |http| {
        let version = ok("{\"etcdserver\":\"3.7.5\",\"etcdcluster\":\"3.7.0\",\"storage\":\"3.7.0\"}");
        assert_eq!(get(http, "/version").await, version);
        assert_eq!(get(http, "/health").await, ok("{\"health\":\"true\",\"reason\":\"\"}"));
        assert_eq!(get(http, "/health?serializable=true&exclude=NOSPACE").await.0, 200);
        assert_eq!(get(http, "/livez").await, ok("ok\n"));
        assert_eq!(get(http, "/livez?verbose").await, ok("[+]serializable_read ok\nok\n"));
        assert_eq!(get(http, "/readyz/non_learner").await, ok("ok\n"));
        let but_one = "/readyz?verbose&exclude=non_learner&exclude=linearizable_read";
        assert_eq!(get(http, but_one).await, ok("[+]data_corruption ok\n[+]serializable_read ok\nok\n"));
        assert_eq!(get(http, "/readyz/foo").await, (404, "404 page not found\n".to_owned()));
        assert_eq!(get(http, "/v3/kv/range").await.0, 404);
        assert_eq!(get(http, "/debug/pprof/cmdline").await.0, 404, "profiling is not enabled");
        let (status, variables) = get(http, "/debug/vars").await;
        let variables: serde_json::Value = serde_json::from_str(&variables).unwrap();
        assert_eq!((status, &variables["raft.status"]["raftState"]), (200, &"StateLeader".into()), "{variables}");
    });
}

#[test]
fn every_page_is_documented() {
    let documented = include_str!("../../../docs/etcd-compatibility.md");
    for page in &super::pages::PAGES {
        assert!(documented.contains(&format!("\n| `{}", page.path)), "{} has no row", page.path);
    }
}

#[test]
fn only_get_is_allowed() {
    on_a_member(async |http| {
        for path in ["/version", "/health", "/livez", "/readyz/non_learner", "/metrics", "/debug/vars"] {
            let response = send_request(http, Method::POST, EndpointSet::Client, path).await;
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{path}");
            assert_eq!(response.headers()["allow"], "GET");
        }
        // The peer port serves the version but no health checks.
        assert_eq!(send_request(http, Method::GET, EndpointSet::Peer, "/version").await.status(), StatusCode::OK);
        assert_eq!(send_request(http, Method::GET, EndpointSet::Peer, "/health").await.status(), StatusCode::NOT_FOUND);
    });
}

#[test]
fn peers_can_request_the_kv_hash() {
    on_a_member(async |http| {
        let send = async |path| {
            let response = send_request(http, Method::GET, EndpointSet::Peer, path).await;
            (response.status().as_u16(), String::from_utf8(response.into_body().to_vec()).unwrap())
        };
        let (status, body) = send("/members/hashkv?revision=1").await;
        let found: serde_json::Value = serde_json::from_str(&body).unwrap();
        assert_eq!(
            (status, found["hash_revision"].as_i64(), found["compact_revision"].as_i64()),
            (200, Some(1), Some(-1))
        );
        assert_eq!(found["member_id"].as_str(), Some(format!("{:x}", http.handle.status().member.0).as_str()));
        let text = "etcdserver: mvcc: required revision is a future revision\n".to_owned();
        assert_eq!(send("/members/hashkv?revision=9").await, (400, text));
        assert_eq!(send("/members/hashkv").await.0, 400);
        let _held = http.shared.hashing.for_non_voter.lock().await;
        assert_eq!(send("/members/hashkv?revision=1&non-voter").await.0, 503);
        assert_eq!(send("/members/hashkv?revision=1").await.0, 200);
        let _held = http.shared.hashing.for_voter.lock().await;
        assert_eq!(send("/members/hashkv?revision=1").await.0, 503);
        assert_eq!(get(http, "/members/hashkv?revision=1").await.0, 404, "clients have HashKV");
    });
}

#[test]
fn dashboard_metrics_are_exported() {
    on_a_member(async |http| {
        let _ = get(http, "/readyz").await;
        let (status, text) = get(http, "/metrics").await;
        assert_eq!(status, 200);
        for line in [
            "etcd_server_has_leader 1",
            "etcd_server_is_leader 1",
            "etcd_server_quota_backend_bytes 5",
            "etcd_server_version{server_version=\"3.7.5\"} 1",
            "etcd_cluster_version{cluster_version=\"3.7\"} 1",
            "conclave_feature_level 7",
            "etcd_debugging_mvcc_current_revision 1",
            "grpc_server_started_total{grpc_method=\"m\",grpc_service=\"s\",grpc_type=\"unary\"} 2",
            "etcd_server_healthchecks_total{type=\"readyz\",name=\"linearizable_read\",status=\"success\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}");
        }
        for name in [
            "etcd_server_leader_changes_seen_total",
            "etcd_server_proposals_pending",
            "etcd_disk_wal_fsync_duration_seconds_bucket",
            "etcd_mvcc_db_total_size_in_use_in_bytes",
            "process_resident_memory_bytes",
            "process_open_fds",
            "grpc_server_handled_total",
        ] {
            assert!(text.lines().any(|line| line.starts_with(name)), "{name}");
        }
    });
}

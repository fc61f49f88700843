//! The same work gives the same metric values and log phrases as in etcd.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    drop_in::{Program, Started},
    etcdctl::Bare,
    http1::get,
    process::{Kind, basic_flags, free_ports},
    secured::TestCerts,
};

/// Prefixes of the samples that must be equal.
const SAMPLES: &[&str] = &[
    "etcd_mvcc_put_total ",
    "etcd_mvcc_delete_total ",
    "etcd_mvcc_txn_total ",
    "etcd_debugging_mvcc_keys_total ",
    "etcd_debugging_mvcc_total_put_size_in_bytes ",
    "etcd_debugging_lease_granted_total ",
    "etcd_debugging_lease_renewed_total ",
    "etcd_debugging_lease_revoked_total ",
    "etcd_debugging_lease_ttl_total_sum ",
    "etcd_debugging_auth_revision ",
    "etcd_network_known_peers{",
    "etcd_server_feature_enabled{name=\"FastLeaseKeepAlive\",stage=\"BETA\"}",
    "etcd_server_client_requests_total{client_api_version=\"3.7\",type=\"unary\"}",
    "etcd_server_apply_duration_seconds_count{op=\"Put\",success=\"true\",version=\"v3\"}",
    "etcd_server_request_duration_seconds_count{success=\"true\",type=\"Put\"}",
    "etcd_server_range_duration_seconds_count{success=\"true\"}",
    "grpc_server_msg_received_total{grpc_method=\"Put\"",
    "grpc_server_msg_sent_total{grpc_method=\"Put\"",
    "grpc_server_msg_sent_total{grpc_method=\"LeaseKeepAlive\"",
];

fn samples_after_work(kind: Kind) -> Result<Vec<String>> {
    let (program, (client, peer)) = (Program::new(kind)?, free_ports()?);
    let mut server = program.start(&basic_flags(&program.at("data"), client, peer), [])?;
    ensure!(server.until("starting an etcd server")?.contains("\"max-request-bytes\":1572864"));
    server.until("serving client traffic insecurely")?;
    let run = |command: &str| Bare::new(client).succeed(command.split(' '), "\nput c 3\nput d 4\n\n\n");
    let granted = run("lease grant 600")?;
    let lease = granted.split(' ').nth(1).context("a lease ID")?;
    let script = format!(
        "put a 1, put b 22 --lease={lease}, get a, del a, txn, lease keep-alive --once {lease}, lease revoke {lease}"
    );
    script.split(", ").chain(["put e 5", "role add r", "compact 7"]).try_for_each(|command| run(command).map(drop))?;
    server.until("finished scheduled compaction")?;
    let (_, page) = get(client, "/metrics")?;
    let value = |prefix: &str| page.lines().find(|line| line.starts_with(prefix))?.rsplit(' ').next();
    SAMPLES.iter().map(|prefix| Ok(format!("{prefix} {}", value(prefix).context(*prefix)?))).collect()
}

#[test]
fn counters_agree_with_etcd() -> Result<()> {
    assert_eq!(samples_after_work(Kind::Conclave)?, samples_after_work(Kind::Etcd)?);
    Ok(())
}

#[test]
fn both_sides_log_a_rejected_peer_certificate() -> Result<()> {
    let (mut cluster, certs) = (Cluster::plan(Kind::Conclave, 2, 1)?, TestCerts::new()?);
    cluster.secure(&certs.ca, &certs.good);
    let mut strict = cluster.command(0)?;
    strict.arg("--peer-cert-allowed-cn=another");
    let (mut strict, mut rejected) = (Started::new(strict)?, Started::new(cluster.command(1)?)?);
    ensure!(strict.until("rejected connection on peer endpoint")?.contains("client certificate authentication failed"));
    rejected.until("remote error: tls: bad certificate").map(drop)
}

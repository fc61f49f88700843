//! Tests the contract between operator and server: generated flags and member status.

use anyhow::{Context, Result, bail, ensure};
use conclave_operator::{
    manifest::{self, Start},
    members::{self, UnreachableSince},
    plan::{ClusterId, MemberId, Serial},
    resource::{ClusterSpec, ConclaveCluster},
};
use conclave_server::config::{self, Invocation};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::Kind,
};
use serde_json::json;

#[test]
fn the_server_accepts_all_generated_flags() -> Result<()> {
    let server = json!({
        "quotaBytes": 8_589_934_592_i64, "heartbeatMs": 200, "electionMs": 2000, "maxRequestBytes": 2_097_152, "logLevel": "warn",
    });
    let networks = ["10.0.0.0/8", "fd00::/8"];
    let discovery = json!({
        "dns": true, "dnsDomain": "shop", "dnsAllow": networks, "httpSd": true, "consul": true, "xds": true,
        "anonymousUser": "dns", "healthCheckTargets": networks,
    });
    let zookeeper = json!({ "enabled": true, "allowAnonymous": true, "saslUsersSecret": { "name": "a", "key": "b" } });
    for (history, console, family) in
        [("1h", "Enabled", "IPv4"), ("30m", "ReadOnly", "IPv6"), ("1000", "Disabled", "IPv4")]
    {
        let mut spec = json!({
            "version": env!("CARGO_PKG_VERSION"), "server": server, "discovery": discovery, "zookeeper": zookeeper, "console": console,
            "tls": { "clientCertificates": "Optional" }, "service": { "ipFamilies": [family] },
        });
        spec["server"]["autoCompaction"] = history.into();
        let mut cluster = ConclaveCluster::new("orders", serde_json::from_value::<ClusterSpec>(spec)?);
        cluster.metadata.namespace = Some("shop".to_owned());
        for start in [
            Start::Bootstrap { token: 7 },
            Start::Join { through: vec![Serial(0), Serial(1)] },
            Start::Resume { cluster: Some(ClusterId(1)), member: Some(MemberId(u64::MAX)) },
            Start::Resume { cluster: None, member: None },
        ] {
            let pod = manifest::pod(&cluster, Serial(2), &start);
            let arguments =
                pod.spec.into_iter().flat_map(|spec| spec.containers).flat_map(|one| one.args.unwrap_or_default());
            match config::read(arguments, []) {
                Ok(Invocation::Serve(config)) => ensure!(config.name == "orders-2", "{start:?}"),
                other => bail!("{start:?} with history {history}: {other:?}"),
            }
        }
    }
    Ok(())
}

/// Checks the reported status as the cluster drops from three live members to two, then one.
#[tokio::test]
async fn members_report_their_health() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let all: Vec<_> = cluster.members.iter().map(|member| format!("http://{}", member.client)).collect();
    let leader = cluster.leader().await?;
    let mut unreachable = UnreachableSince::default();
    let responses = eventually("healthy cluster", async || {
        let responses = members::query_members(all.clone(), None).await;
        let leader_view = responses.leader_view.as_ref().context("no leader")?;
        ensure!(
            (leader_view.members.len(), leader_view.progress.len(), responses.clusters.len()) == (3, 3, 1),
            "{leader_view:?}"
        );
        ensure!(
            leader_view.quorum_checks.values().all(|message| message.stop.is_ok() && message.remove.is_ok()),
            "{leader_view:?}"
        );
        Ok(responses)
    })
    .await?;
    unreachable.record(100, &responses);
    ensure!(unreachable.leaderless_since_s().is_none());

    let follower = (leader + 1) % 3;
    let id = MemberId(cluster.has_started(leader, follower).await?);
    cluster.kill(follower)?;
    let responses = eventually("report of the dead member", async || {
        let responses = members::query_members(all.clone(), None).await;
        ensure!(
            responses.leader_view.as_ref().is_some_and(|leader_view| !leader_view.progress[&id].alive),
            "{responses:?}"
        );
        Ok(responses)
    })
    .await?;
    unreachable.record(200, &responses);
    let leader_view = responses.leader_view.context("no leader")?;
    let others = leader_view.quorum_checks.iter().filter(|(member, _)| **member != id);
    ensure!(others.clone().count() == 2 && others.clone().all(|(_, message)| message.stop.is_err()), "{leader_view:?}");

    cluster.kill(leader)?;
    let responses = eventually("report of lost quorum", async || {
        let responses = members::query_members(all.clone(), None).await;
        ensure!(responses.leader_view.is_none() && responses.clusters.len() == 1, "{responses:?}");
        Ok(responses)
    })
    .await?;
    unreachable.record(300, &responses);
    ensure!(unreachable.leaderless_since_s() == Some(300));
    ensure!(unreachable.silent_since_s(id) == Some(200), "losing the leader must not reset the unreachable time");
    Ok(())
}

//! Tests the contract between operator and server: generated flags and member status.

use anyhow::{Context, Result, bail, ensure};
use conclave_operator::{
    manifest::{self, Start},
    members::{self, Silences},
    plan::{ClusterId, MemberId, Serial},
    resource::{ClusterSpec, ConclaveCluster},
};
use conclave_server::config::{self, Asked};
use conclave_tests::{cluster::eventually, growing::Growing, process::Kind};
use serde_json::json;

#[test]
fn the_server_accepts_all_generated_flags() -> Result<()> {
    let server = json!({
        "quotaBytes": 8_589_934_592_i64, "heartbeatMs": 200, "electionMs": 2000, "maxRequestBytes": 2_097_152, "logLevel": "warn",
    });
    for history in ["1h", "30m", "1000"] {
        let mut spec = json!({ "version": "0.4.1", "server": server });
        spec["server"]["autoCompaction"] = history.into();
        let mut cluster = ConclaveCluster::new("orders", serde_json::from_value::<ClusterSpec>(spec)?);
        cluster.metadata.namespace = Some("shop".to_owned());
        for start in [
            Start::Found { token: 7 },
            Start::Join { through: vec![Serial(0), Serial(1)] },
            Start::Resume { cluster: Some(ClusterId(1)), member: Some(MemberId(u64::MAX)) },
            Start::Resume { cluster: None, member: None },
        ] {
            let pod = manifest::pod(&cluster, Serial(2), &start);
            let arguments =
                pod.spec.into_iter().flat_map(|spec| spec.containers).flat_map(|one| one.args.unwrap_or_default());
            match config::read(arguments, []) {
                Ok(Asked::Serve(config)) => ensure!(config.name == "orders-2", "{start:?}"),
                other => bail!("{start:?} with history {history}: {other:?}"),
            }
        }
    }
    Ok(())
}

/// Checks the reported status as the cluster drops from three live members to two, then one.
#[tokio::test]
async fn members_report_their_health() -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 3, &[]).await?;
    let all: Vec<_> = cluster.members.iter().map(|member| format!("http://{}", member.client)).collect();
    let leader = cluster.leader().await?;
    let mut silences = Silences::default();
    let answers = eventually("healthy cluster", async || {
        let answers = members::ask(all.clone(), None).await;
        let led = answers.led.as_ref().context("no leader")?;
        ensure!((led.members.len(), led.progress.len(), answers.clusters.len()) == (3, 3, 1), "{led:?}");
        ensure!(led.verdicts.values().all(|said| said.stop.is_ok() && said.remove.is_ok()), "{led:?}");
        Ok(answers)
    })
    .await?;
    silences.note(100, &answers);
    ensure!(silences.nobody_leads_s().is_none());

    let follower = (leader + 1) % 3;
    let id = MemberId(cluster.has_started(leader, follower).await?);
    cluster.kill(follower)?;
    let answers = eventually("report of the dead member", async || {
        let answers = members::ask(all.clone(), None).await;
        ensure!(answers.led.as_ref().is_some_and(|led| !led.progress[&id].alive), "{answers:?}");
        Ok(answers)
    })
    .await?;
    silences.note(200, &answers);
    let led = answers.led.context("no leader")?;
    let others = led.verdicts.iter().filter(|(member, _)| **member != id);
    ensure!(others.clone().count() == 2 && others.clone().all(|(_, said)| said.stop.is_err()), "{led:?}");

    cluster.kill(leader)?;
    let answers = eventually("report of lost quorum", async || {
        let answers = members::ask(all.clone(), None).await;
        ensure!(answers.led.is_none() && answers.clusters.len() == 1, "{answers:?}");
        Ok(answers)
    })
    .await?;
    silences.note(300, &answers);
    ensure!(silences.nobody_leads_s() == Some(300));
    ensure!(silences.silent_since_s(id) == Some(200), "losing the leader must not reset the unreachable time");
    Ok(())
}

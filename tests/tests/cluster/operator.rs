//! Where the operator and the server meet: start lines that the one writes and the other reads, and what members say.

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
fn the_server_takes_every_start_line() -> Result<()> {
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

/// Three members, then two, then one: what a leader says, who is missed, and that nobody says anything without one.
#[tokio::test]
async fn members_say_how_they_are() -> Result<()> {
    let mut cluster = Growing::found(Kind::Conclave, 3, &[]).await?;
    let all: Vec<_> = cluster.members.iter().map(|member| format!("http://{}", member.client)).collect();
    let leader = cluster.leader().await?;
    let mut silences = Silences::default();
    let answers = eventually("members that need nobody", async || {
        let answers = members::ask(all.clone(), None).await;
        let led = answers.led.as_ref().context("nobody leads")?;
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
    let answers = eventually("a member that is missed", async || {
        let answers = members::ask(all.clone(), None).await;
        ensure!(answers.led.as_ref().is_some_and(|led| !led.progress[&id].alive), "{answers:?}");
        Ok(answers)
    })
    .await?;
    silences.note(200, &answers);
    let led = answers.led.context("it has a leader")?;
    let others = led.verdicts.iter().filter(|(member, _)| **member != id);
    ensure!(others.clone().count() == 2 && others.clone().all(|(_, said)| said.stop.is_err()), "{led:?}");

    cluster.kill(leader)?;
    let answers = eventually("a member that is alone", async || {
        let answers = members::ask(all.clone(), None).await;
        ensure!(answers.led.is_none() && answers.clusters.len() == 1, "{answers:?}");
        Ok(answers)
    })
    .await?;
    silences.note(300, &answers);
    ensure!(silences.nobody_leads_s() == Some(300));
    ensure!(silences.silent_since_s(id) == Some(200), "it is not heard of again because nobody leads");
    Ok(())
}

//! Advice about members that are lost, new or unhealthy.

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, eventually},
    corruption::tamper,
    pki::CertOptions,
    process::{Kind, Options, Role, Server, free_ports},
    release::Release,
    secured::{TestCerts, secure},
};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};

use super::shell::{Shell, word_after};

/// Chooses the addresses of a member that will join `others`, and sets the placeholders for them.
fn plan_member(shell: &Shell, name: &str, others: &mut String) -> Result<Options> {
    let (client, peer) = free_ports()?;
    shell.set("NAME", name);
    shell.set("URL", format!("http://{peer}"));
    *others += &format!(",{name}=http://{peer}");
    Ok(Options {
        flags: vec!["--initial-cluster-state=existing".to_owned()],
        addresses: Some((client, peer)),
        cluster: Some(Role { name: name.to_owned(), initial: others.clone(), advertise: peer, scheme: "http" }),
        ..Options::default()
    })
}

/// Repeats a membership change, which is rejected until the voters have been connected for a while.
async fn follow_change(shell: &Shell, message: &str, subcommand: &'static str) -> Result<String> {
    let line = shell.advice(message, subcommand)?;
    eventually(subcommand, async || shell.run(&line)).await
}

#[tokio::test]
async fn advice_for_a_lost_quorum_brings_the_data_back() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let shell = Shell::new(&cluster.urls()[0])?;
    shell.run("conclavectl put key kept")?;
    cluster.kill(1)?;
    cluster.kill(2)?;

    let status = "conclavectl status --command-timeout=1s";
    let report = eventually("report", async || shell.fails(status, "1 of 3 voters respond")).await?;
    ensure!(!report.contains("member remove"), "{report}");
    cluster.kill(0)?;
    shell.set("DATA_DIR", cluster.members[0].data_dir.display());
    let recover = shell.advice(&report, "recover")? + " --command-timeout=100ms";
    let confirmation = shell.fails(&recover, "Nothing was changed")?;
    let recovered = shell.run(&format!("{recover} {}", word_after(&confirmation, "never return, pass")?))?;

    cluster.start_members(&[0])?;
    let options = plan_member(&shell, "new", &mut format!("m1=http://{}", cluster.members[0].peer))?;
    let printed = follow_change(&shell, &recovered, "member add").await?;
    shell.set("ID", word_after(&printed, "Member")?);
    let added = Server::start(Kind::Conclave, &options)?;
    follow_change(&shell, &recovered, "member promote").await?;
    shell.connect_to(&added.url());
    eventually("key", async || shell.prints("conclavectl get key", "kept")).await?;
    shell.finish("advice_for_a_lost_quorum_brings_the_data_back")
}

#[tokio::test]
#[ignore = "long: each membership change waits for stable connections"]
async fn advice_grows_and_shrinks_a_cluster() -> Result<()> {
    let cluster = Cluster::unproxied(Kind::Conclave, 1, Vec::new())?;
    let shell = Shell::new(&cluster.urls()[0])?;
    let mut members = format!("m1=http://{}", cluster.members[0].peer);

    let unlisted = plan_member(&shell, "unlisted", &mut members.clone())?;
    let refusal = Server::start(Kind::Conclave, &unlisted).err().context("an unknown member has started")?;
    follow_change(&shell, &format!("{refusal:#}"), "member add").await?;
    follow_change(&shell, &shell.remedy("status --command-timeout=2s", "has never started").await?, "member remove")
        .await?;

    let mut added = Vec::new();
    for (name, evidence, promote_from) in [("m2", "one voter", "one voter"), ("m3", "2 voters", "is a learner")] {
        let options = plan_member(&shell, name, &mut members)?;
        let printed = follow_change(&shell, &shell.remedy("status", evidence).await?, "member add").await?;
        shell.set("ID", word_after(&printed, "Member")?);
        added.push(Server::start(Kind::Conclave, &options)?);
        follow_change(&shell, &shell.remedy("status", promote_from).await?, "member promote").await?;
    }
    eventually("three voters", async || shell.prints("conclavectl status", "No problems found")).await?;

    let endpoints = shell.remedy("doctor", "names one of 3 members").await?;
    shell.prints(&format!("conclavectl endpoint health {endpoints}"), &added[1].url())?;
    added.pop();
    shell.set("CONCLAVECTL_COMMAND_TIMEOUT", "3s");
    follow_change(&shell, &shell.remedy("status", "m3 does not respond").await?, "member remove").await?;
    shell.prints("conclavectl status", "2 members, 2 responding")?;
    shell.finish("advice_grows_and_shrinks_a_cluster")
}

#[tokio::test]
#[ignore = "long: waits for requests to time out"]
async fn status_explains_errors_of_an_unhealthy_cluster() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, Vec::new())?;
    let leader = cluster.leader().await?;
    let follower = (leader + 1) % 3;
    let shell = Shell::new(&cluster.urls()[follower])?;
    shell.set("CONCLAVECTL_COMMAND_TIMEOUT", "3s");
    shell.set("URL", format!("http://{}", free_ports()?.0));
    let explain = async |command: &str, error: &str, explanation: &str| {
        let message = eventually(error, async || shell.fails(&format!("conclavectl {command}"), error)).await?;
        let (_, status) = shell.attempt(&shell.advice(&message, "status")?)?;
        ensure!(status.contains(explanation), "{command}: {status}");
        Ok(())
    };

    explain("move-leader 1", "no leader endpoint", &format!("Leader: {}", cluster.members[leader].name)).await?;
    cluster.kill((leader + 2) % 3)?;
    explain("endpoint health --cluster", "unhealthy", "does not respond").await?;
    explain("member add new --peer-urls=$URL", "etcdserver: unhealthy cluster", "does not respond").await?;

    cluster.kill(leader)?;
    for (command, error) in [
        ("put a b --command-timeout=20s", "code = DeadlineExceeded"),
        ("get a --command-timeout=1s", "did not respond in time"),
        ("lease keep-alive --once 1 --command-timeout=20s", "etcdserver: no leader"),
    ] {
        explain(command, error, "1 of 3 voters respond").await?;
    }
    shell.finish("status_explains_errors_of_an_unhealthy_cluster")
}

#[tokio::test]
#[ignore = "long: restarts and removes a member"]
async fn advice_for_a_corrupt_member_resumes_writes() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, vec!["--self-heal=false".to_owned()])?;
    let shell = Shell::new(&cluster.urls()[0])?;
    // After a compaction the hash covers the current value instead of its history.
    shell.run("conclavectl put k right; conclavectl put other v; conclavectl compaction 3")?;
    cluster.caught_up().await?;
    let status = Client::connect(&cluster.urls()[1]).await?.maintenance.status(pb::StatusRequest {}).await?;
    let member_id = status.into_inner().header.context("missing header")?.member_id;
    let mut server = cluster.members[1].server.take().context("the member is not running")?;
    tokio::task::spawn_blocking(move || server.stop()).await??;
    tamper(&cluster.members[1].data_dir, b"k")?;
    cluster.start_members(&[1])?;
    let alarm =
        pb::AlarmRequest { action: AlarmAction::Activate.into(), member_id, alarm: pb::AlarmType::Corrupt.into() };
    Client::connect(&cluster.urls()[0]).await?.maintenance.alarm(alarm).await?;

    let error = shell.fails("conclavectl put k newer", "corrupt cluster")?;
    let remedy = shell.remedy("status", "alarm CORRUPT").await?;
    for advice in [&error, &remedy] {
        let compare = shell.advice(advice, "endpoint hashkv")?;
        let printed = eventually("fence", async || shell.fails(&compare, "differs from the majority")).await?;
        let hash = |n: usize| word_after(&printed, &format!("{},", cluster.urls()[n]));
        ensure!(hash(0)? == hash(2)? && printed.contains(&format!("endpoint {}", cluster.urls()[1])), "{printed}");
    }
    eventually("removal", async || shell.run(&format!("conclavectl member remove {member_id:x}"))).await?;
    shell.follow(&remedy, "alarm disarm", "")?;
    shell.run("conclavectl put k newer")?;
    shell.finish("advice_for_a_corrupt_member_resumes_writes")
}

#[tokio::test]
#[ignore = "long: each diagnosis watches the traffic for seconds"]
async fn advice_about_connections_works() -> Result<()> {
    let certs = TestCerts::new()?;
    let expiring = certs.ca.issue("expiring", &CertOptions { days: (-100, 2), ..CertOptions::default() })?;
    let first = secure(Kind::Conclave, certs.flags("", &expiring, false))?;
    let second = secure(Kind::Conclave, certs.flags("", &certs.good, false))?;
    let shell = Shell::new(&format!("http://{}", first.client))?;
    let ca_file = certs.ca.file.display().to_string();

    let flags = shell.remedy("doctor --command-timeout=2s", "uses https").await?.replace("FILE", &ca_file);
    shell.run(&format!("conclavectl put a b {flags}"))?;

    shell.set("CONCLAVECTL_CACERT", ca_file);
    shell.connect_to(&format!("https://{},https://{}", first.client, second.client));
    let mixed = shell.remedy("doctor", "different clusters").await?;
    for server in [&second, &first] {
        shell.connect_to(&format!("https://{}", server.client));
        shell.follow(&mixed, "member list", &server.peer.to_string())?;
    }

    let remedy = shell.remedy("doctor", "expires in").await?;
    shell.follow(&remedy, "cluster certificates", &expiring.certificate.display().to_string())?;
    shell.finish("advice_about_connections_works")
}

#[tokio::test]
#[ignore = "long: needs the previous release"]
async fn advice_finalizes_an_upgrade_without_a_lost_learner() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    let shell = Shell::new(&cluster.members[0].url())?;
    cluster.restore_data_of(Release::V0_1)?;
    cluster.use_previous_release()?;
    cluster.start_members(&[0])?;
    let learner = cluster.plan_added(0, true).await?;
    cluster.use_previous_release()?;
    cluster.spawn(learner)?;
    cluster.has_started(0, learner).await?;
    cluster.wait_for_feature_level(Release::V0_1.level()).await?;

    cluster.kill(learner)?;
    cluster.kill(0)?;
    cluster.members[0].program = None;
    cluster.start_members(&[0])?;

    let new_feature = "conclavectl quota storage 100000000";
    let refusal = eventually("refusal", async || shell.fails(new_feature, "needs a finalized upgrade")).await?;
    let finalize = shell.advice(&refusal, "upgrade finalize")?;
    let outdated = eventually("outdated learner", async || shell.fails(&finalize, "go on without them")).await?;
    shell.follow(&outdated, "upgrade finalize", "finalized")?;
    shell.run(new_feature)?;
    shell.finish("advice_finalizes_an_upgrade_without_a_lost_learner")
}

#[tokio::test]
async fn advice_moves_a_single_member_off_localhost() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let shell = Shell::new(&server.url())?;
    let url = format!("http://{}", server.peer);
    shell.set("URL", &url);
    shell.set("PORT", server.peer.port());
    shell
        .run("conclavectl member update $(conclavectl member list | cut -d, -f1) --peer-urls=http://localhost:$PORT")?;

    follow_change(&shell, &shell.remedy("status", "one voter").await?, "member update").await?;
    shell.prints("conclavectl member list", &url)?;
    shell.finish("advice_moves_a_single_member_off_localhost")
}

#[test]
fn a_restore_prints_the_flags_of_the_other_members() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let shell = Shell::new(&server.url())?;
    shell.run("conclavectl snapshot save file")?;
    let restore = "conclavectl snapshot restore file --initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:2";

    let first = shell.run(&format!("{restore} --name=a --initial-advertise-peer-urls=http://127.0.0.1:1"))?;
    let flags = first.lines().find(|line| line.starts_with("  --name=b ")).with_context(|| first.clone())?;
    let second = shell.run(&format!("{restore} {flags}"))?;
    assert_ne!(word_after(&first, "\nmember ")?, word_after(&second, "\nmember ")?);
    assert_eq!(word_after(&first, "new cluster ")?, word_after(&second, "new cluster ")?);
    Ok(())
}

#[tokio::test]
async fn advice_ends_a_drain() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let shell = Shell::new(&cluster.urls()[0])?;
    shell.run("conclavectl cluster drain")?;
    shell.follow(&shell.remedy("status", "is drained").await?, "cluster drain", "serves clients again")?;
    shell.finish("advice_ends_a_drain")
}

#[tokio::test]
async fn a_survivor_that_cannot_check_a_password_is_not_called_dead() -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 2, Vec::new())?;
    let shell = Shell::new(&cluster.urls()[0])?;
    shell.run("conclavectl user add root:pw; conclavectl auth enable")?;
    cluster.kill(1)?;

    shell.fails("conclavectl doctor --user=root:pw --command-timeout=2s", "That needs a quorum").map(drop)
}

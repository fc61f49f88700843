//! Gives a running cluster passwords as `docs/operations/auth.md` says, and checks the findings of `doctor`.

use std::{process::Command, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Keys, Options};
use conclave_tests::{
    client::wait_for_keys,
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    http1::{get, post},
    process::{Kind, Process, conclavectl, metric, wait_for_metric},
    release::Release,
};
use rustix::process::Signal;
use serde_json::Value;

use super::third_party_clients::foreign;

const FLAG: &str = "--anonymous-user=root";
const FAST_PASSWORDS: &str = "--bcrypt-cost=4";
const ROOT: &str = "--user=root:root-password";
const APP: &str = "app:app-password";
const QUEUE: &str = "scheduler/";
const WORKING: &str = "working with token";

/// A program that works while it holds the lock `scheduler`.
struct Candidate {
    command: Vec<String>,
    /// A part of its user agent.
    agent: &'static str,
}

impl Candidate {
    fn conclavectl() -> Result<Self> {
        let work = format!("while :; do echo {WORKING} $CONCLAVE_LOCK_TOKEN; sleep 0.2; done");
        let program = conclavectl()?.display().to_string();
        let command = [program.as_str(), "lock", "scheduler", "--", "sh", "-c", &work].map(str::to_owned).into();
        Ok(Self { command, agent: "tonic" })
    }

    /// Returns the manual's Java and Node.js schedulers.
    fn examples() -> Result<Vec<Self>> {
        let mut examples = Vec::new();
        for (guide, file, agent) in [("guide-java", "Scheduler.java", "java"), ("guide-node", "scheduler.js", "node")] {
            let Some(launcher) = foreign(guide)? else { continue };
            examples.push(Self { command: vec![launcher.display().to_string(), file.to_owned()], agent });
        }
        Ok(examples)
    }

    fn start(&self, cluster: &Cluster, login: Option<&str>) -> Result<Process> {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).env("ETCDCTL_ENDPOINTS", cluster.urls().join(","));
        command.envs(login.map(|login| ("ETCDCTL_USER", login)));
        let log = cluster.dir().join(if login.is_some() { "with-password.log" } else { "anonymous.log" });
        Process::spawn_logged(&mut command, &log)
    }
}

fn run(cluster: &Cluster, line: &str) -> Result<String> {
    cluster.run_conclavectl(0, &Vec::from_iter(line.split(' ')))
}

fn enable_auth(cluster: &Cluster) -> Result<()> {
    for line in ["user add root:root-password", "user grant-role root root", "auth enable"] {
        run(cluster, line)?;
    }
    Ok(())
}

fn add_app(cluster: &Cluster) -> Result<()> {
    let add = format!("user add {APP}");
    let grant = format!("role grant-permission app --prefix readwrite {QUEUE}");
    for line in [&add, "role add app", &grant, "user grant-role app app"] {
        run(cluster, &format!("{ROOT} {line}"))?;
    }
    Ok(())
}

/// Returns the finding of `doctor` for `rule`, or null.
fn finding(cluster: &Cluster, login: &str, rule: &str) -> Result<Value> {
    let printed = Bare::conclavectl(cluster.members[0].client)?.run(&[login, "doctor", "-w", "json"], "")?;
    let report: Value = serde_json::from_str(&printed.out).with_context(|| format!("{printed:?}"))?;
    let findings = report["findings"].as_array().context("no findings")?;
    Ok(findings.iter().find(|finding| finding["rule"] == rule).cloned().unwrap_or_default())
}

fn expect_warning(cluster: &Cluster, login: &str, rule: &str, evidence: &[&str]) -> Result<Value> {
    let found = finding(cluster, login, rule)?;
    let description = found["what"].as_str().unwrap_or_default();
    let has_evidence = evidence.iter().all(|text| description.contains(text));
    ensure!(found["weight"] == "soon" && has_evidence, "{rule} lacks {evidence:?}: {found}");
    Ok(found)
}

async fn restart_in_turn(cluster: &mut Cluster, flags: &[&str]) -> Result<()> {
    for n in 0..cluster.members.len() {
        cluster.stop(n).await?;
        cluster.members[n].flags = flags.iter().map(|flag| (*flag).to_owned()).collect();
        cluster.start_member(n).await?;
        eventually("a healthy member", async || {
            ensure!(get(cluster.members[n].client, "/health")?.0 == 200);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Checks that a leader still works in its first term, once a lock that nobody renews would have ended.
async fn expect_first_term(root: &conclave_client::Client, leader: &Process) -> Result<()> {
    let lease = root.grant_lease(Duration::from_secs(11)).await?;
    eventually("an expiry", async || {
        ensure!(root.lease_time_to_live(lease).await?.is_none(), "the lease still exists");
        Ok(())
    })
    .await?;

    let steps = leader.output()?.matches(WORKING).count();
    let output = leader.wait_for(WORKING, steps + 1).await?;
    let token = root.list(&Keys::prefix(QUEUE)).await?.kvs.first().context("the lock is free")?.create_revision;
    let first_term = format!("{WORKING} {token}");
    ensure!(output.lines().filter(|line| line.contains("with token")).all(|line| line == first_term), "{output}");
    Ok(())
}

async fn add_passwords_under(candidate: &Candidate) -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[FAST_PASSWORDS]).await?;
    let anonymous = candidate.start(&cluster, None)?;
    anonymous.wait_for(WORKING, 1).await?;

    restart_in_turn(&mut cluster, &[FAST_PASSWORDS, FLAG]).await?;
    enable_auth(&cluster)?;
    add_app(&cluster)?;
    let root = Options::new(cluster.urls()).user("root", "root-password").connect().await?;
    expect_first_term(&root, &anonymous).await?;
    expect_warning(&cluster, ROOT, "anonymous-clients", &[candidate.agent])?;

    // The application is deployed again, with its password.
    let with_password = candidate.start(&cluster, Some(APP))?;
    wait_for_keys(&root, QUEUE, 2).await?;
    anonymous.signal(Signal::TERM)?;
    anonymous.exit_status().await?;
    with_password.wait_for(WORKING, 1).await?;

    restart_in_turn(&mut cluster, &[FAST_PASSWORDS]).await?;
    expect_first_term(&root, &with_password).await?;
    ensure!(finding(&cluster, ROOT, "anonymous-access")?.is_null());
    ensure!(run(&cluster, "get key").is_err(), "the cluster is still open");

    // The restarted members have forgotten its token, which must not hold up its release.
    with_password.signal(Signal::TERM)?;
    with_password.exit_status().await?;
    wait_for_keys(&root, QUEUE, 0).await
}

#[tokio::test]
#[ignore = "long: restarts three members twice, and waits for leases to expire"]
async fn conclavectl_keeps_its_lock_while_the_cluster_gets_passwords() -> Result<()> {
    add_passwords_under(&Candidate::conclavectl()?).await
}

#[tokio::test]
#[ignore = "long: restarts three members twice, and waits for leases to expire"]
async fn java_and_node_keep_their_locks_while_the_cluster_gets_passwords() -> Result<()> {
    for example in Candidate::examples()? {
        add_passwords_under(&example).await.context(example.agent)?;
    }
    Ok(())
}

#[tokio::test]
async fn the_examples_lead_with_a_password_before_and_after_auth_enable() -> Result<()> {
    for example in Candidate::examples()? {
        let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[FAST_PASSWORDS]).await?;
        add_app(&cluster)?;
        let leader = example.start(&cluster, Some(APP))?;
        leader.wait_for(WORKING, 1).await?;

        // Only a client that has logged in can begin a new term.
        enable_auth(&cluster)?;
        let root = Options::new(cluster.urls()).user("root", "root-password").connect().await?;
        root.delete(&Keys::prefix(QUEUE)).await?;
        wait_for_keys(&root, QUEUE, 1).await?;
        let token = root.list(&Keys::prefix(QUEUE)).await?.kvs.first().context("the lock is free")?.create_revision;
        leader.wait_for(&format!("{WORKING} {token}\n"), 1).await?;
    }
    Ok(())
}

#[tokio::test]
async fn doctor_lists_the_anonymous_clients_of_every_member_only_for_root() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 3, &[FAST_PASSWORDS, FLAG]).await?;
    enable_auth(&cluster)?;
    add_app(&cluster)?;
    let call = |n: usize, path, program| {
        post(cluster.members[n].client, path, &[("grpc-metadata-user-agent", program)], r#"{"key":"YQ=="}"#)?.text()
    };
    call(1, "/v3/kv/range", "billing")?;
    call(2, "/v3/kv/range", "orders")?;
    call(2, "/v3/auth/authenticate", "logs-in")?;

    let listed = expect_warning(&cluster, ROOT, "anonymous-clients", &["127.0.0.1 (billing)", "127.0.0.1 (orders)"])?;
    ensure!(!listed.to_string().contains("logs-in"), "{listed}");

    let status = run(&cluster, &format!("--user={APP} status"))?;
    ensure!(status.contains("--anonymous-user=root is set on") && status.contains("not all clients"), "{status}");
    ensure!(!status.contains("billing"), "{status}");
    Ok(())
}

#[tokio::test]
async fn a_member_of_the_previous_release_applies_anonymous_writes_and_doctor_names_it() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.use_previous_release()?;
    for member in &mut cluster.members[..2] {
        member.program = None;
        member.flags = vec![FAST_PASSWORDS.to_owned(), FLAG.to_owned()];
    }
    cluster.start_members(&[0, 1, 2])?;
    cluster.leader().await?;
    enable_auth(&cluster)?;

    run(&cluster, "put key anonymous")?;
    let at_previous = cluster.run_conclavectl(2, &[ROOT, "get", "key", "--print-value-only"])?;
    assert_eq!(at_previous.trim(), "anonymous");
    expect_warning(&cluster, ROOT, "anonymous-access-partial", &[&cluster.members[2].name]).map(drop)
}

#[tokio::test]
async fn doctor_warns_of_the_open_peer_port_until_the_upgrade_is_finalized() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    cluster.restore_data_of(Release::V0_6)?;
    cluster.flags.push(FAST_PASSWORDS.to_owned());
    cluster.start_members(&[0])?;
    wait_for_metric(cluster.members[0].client, "conclave_upgrade_finalization_pending", 1.0).await?;
    ensure!(metric(cluster.members[0].client, "conclave_peer_port_unguarded")? == 0.0, "there are no passwords yet");

    // The recorded root has another password.
    run(&cluster, "user delete root")?;
    enable_auth(&cluster)?;
    let warning = expect_warning(&cluster, ROOT, "peer-port-open", &[&cluster.members[0].name])?;
    let advice = warning["todo"].as_str().and_then(|remedy| remedy.split('`').nth(1)).context("no command")?;
    run(&cluster, &advice.replace("conclavectl", ROOT))?;
    wait_for_metric(cluster.members[0].client, "conclave_peer_port_unguarded", 0.0).await
}

//! A member refuses to run without the protection that its settings ask for, and starts if it has that protection.

use std::{fs, path::Path, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    client::{Client, TIMEOUT},
    cluster::{Cluster, eventually},
    http1::post,
    issuer::{AUDIENCE, Issuer},
    process::{Kind, Process, run_to_end},
    release::Release,
    zookeeper::add_listener,
};
use conclave_wire::etcdserverpb as pb;
use serde_json::json;

use crate::defaults::Origin;

const AS_ROOT: &str = "--user=root:secret";

/// Makes a member require ZooKeeper logins, and listen for clients on every address.
fn require_logins(cluster: &mut Cluster, member: usize) -> Result<()> {
    let users = cluster.dir().join("users");
    fs::write(&users, "billing:password\n")?;
    let member = &mut cluster.members[member];
    member.flags.push(format!("--listen-client-urls=http://0.0.0.0:{}", member.client.port()));
    let users = format!("--zookeeper-sasl-users-file={}", users.display());
    add_listener(&mut member.flags, &[&users, "--zookeeper-require-auth=sasl"]).map(drop)
}

#[tokio::test]
async fn zookeeper_logins_are_refused_beside_an_open_client_port() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
    require_logins(&mut cluster, 0)?;
    cluster.spawn(0)?;
    let (status, log) = cluster.ended(0).await?;
    ensure!(
        status.code() == Some(1) && log.contains("could read every znode") && !log.contains("ready to serve"),
        "{log}"
    );

    cluster.flags.push("--initial-root-password=secret".to_owned());
    cluster.start_member(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn with_authentication_a_member_that_requires_logins_restarts_joins_and_repairs_itself() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
        (0..3).try_for_each(|member| require_logins(&mut cluster, member))?;
        cluster.flags = vec!["--bcrypt-cost=4".to_owned(), "--initial-root-password=secret".to_owned()];
        origin.create(&mut cluster).await?;
        cluster.flags.pop();
        origin.upgrade(&mut cluster).await?;

        cluster.stop(2).await?;
        let store = cluster.members[2].data_dir.join("kv");
        fs::remove_dir_all(&store)?;
        fs::create_dir(&store)?;
        cluster.start_member(2).await?;

        let joiner = cluster.plan_member()?;
        let peer_url = format!("--peer-urls={}", cluster.members[joiner].peer_url());
        let add = [AS_ROOT, "member", "add", &cluster.members[joiner].name, &peer_url, "--learner"];
        eventually("a new member", async || cluster.run_conclavectl(0, &add)).await?;
        cluster.members[joiner].initial_cluster = cluster.initial_cluster(0..=joiner);
        cluster.members[joiner].flags.push("--initial-cluster-state=existing".to_owned());
        require_logins(&mut cluster, joiner)?;
        cluster.start_member(joiner).await?;
    }
    Ok(())
}

/// Starts the first member from a file, with a root password in a variable.
fn start_from_file(cluster: &Cluster, log: &Path) -> Result<Process> {
    let member = &cluster.members[0];
    let settings = json!({
        "name": member.name,
        "data-dir": member.data_dir,
        "listen-client-urls": member.url(),
        "advertise-client-urls": member.url(),
        "listen-peer-urls": format!("http://{}", member.peer),
        "initial-advertise-peer-urls": member.peer_url(),
        "initial-cluster": member.initial_cluster,
    });
    let file = cluster.dir().join("settings.json");
    fs::write(&file, settings.to_string())?;
    let mut command = Command::new(Kind::Conclave.program()?);
    Process::spawn_logged(command.env("ETCD_CONFIG_FILE", file).env("CONCLAVE_INITIAL_ROOT_PASSWORD", "secret"), log)
}

#[tokio::test]
async fn a_password_variable_beside_a_file_is_refused_unless_authentication_is_on() -> Result<()> {
    for origin in Origin::ALL {
        let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
        let log = cluster.dir().join("from-file.log");
        cluster.flags = vec!["--bcrypt-cost=4".to_owned(), "--initial-root-password=secret".to_owned()];
        origin.create(&mut cluster).await?;
        cluster.stop(0).await?;

        let mut member = start_from_file(&cluster, &log)?;
        member.wait_for("ready to serve client requests", 1).await?;
        let doctor = || run_to_end(cluster.conclavectl(0, &format!("{AS_ROOT} doctor"))?);
        ensure!(!doctor()?.stdout.contains("authentication is off"));
        cluster.run_conclavectl(0, &[AS_ROOT, "auth", "disable"])?;
        let diagnosis = doctor()?;
        ensure!(diagnosis.stdout.contains("authentication is off") && !diagnosis.status.success(), "{diagnosis:?}");
        member.stop(TIMEOUT)?;

        let member = start_from_file(&cluster, &log)?;
        ensure!(member.exit_status().await?.code() == Some(1));
        let output = member.output()?;
        ensure!(
            output.contains("CONCLAVE_INITIAL_ROOT_PASSWORD is ignored") && !output.contains("ready to serve"),
            "{output}"
        );
    }
    Ok(())
}

#[tokio::test]
async fn certificates_of_a_named_ca_and_the_flag_on_loopback_still_work() -> Result<()> {
    for origin in Origin::ALL {
        let mut secured = Cluster::plan(Kind::Conclave, 1, 1)?;
        secured.require_certificates()?;
        let mut local = Cluster::plan(Kind::Conclave, 1, 1)?;
        local.flags.push("--client-cert-auth".to_owned());

        for mut cluster in [secured, local] {
            // `Origin::create` would read the metrics without TLS.
            if origin == Origin::Upgraded {
                cluster.members[0].program = Some(Release::LATEST.programs()?.join("conclave"));
            }
            cluster.start_member(0).await?;
            origin.upgrade(&mut cluster).await?;
            let mut client = Client::connect(&cluster.members[0].url()).await?;
            client.kv.put(pb::PutRequest { key: "k".into(), ..Default::default() }).await?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn one_issuer_in_a_flag_and_in_the_file_keeps_working() -> Result<()> {
    for origin in Origin::ALL {
        let issuer = Issuer::new();
        let mut cluster = Cluster::plan(Kind::Conclave, 1, 1)?;
        let file = cluster.dir().join("issuers.json");
        let entry =
            json!({ "url": issuer.url(), "audience": format!("second-{AUDIENCE}"), "keys": issuer.key_set()["keys"] });
        fs::write(&file, json!({ "issuers": [entry] }).to_string())?;
        cluster.flags = vec![issuer.flag(), format!("--oidc-issuers-file={}", file.display())];
        cluster.flags.extend(["--bcrypt-cost=4", "--initial-root-password=secret"].map(str::to_owned));
        origin.create(&mut cluster).await?;
        for line in [
            "user add web --no-password",
            "role add web",
            "role grant-permission web readwrite k",
            "user grant-role web web",
            &format!("user bind web --issuer={} --subject=web", issuer.url()),
        ] {
            cluster.run_conclavectl(0, &Vec::from_iter(line.split(' ').chain([AS_ROOT])))?;
        }
        origin.upgrade(&mut cluster).await?;

        let login = format!("Bearer {}", issuer.token("web", 10 * TIMEOUT));
        let response =
            post(cluster.members[0].client, "/v3/kv/put", &[("Authorization", &login)], r#"{"key": "aw=="}"#)?;
        ensure!(response.status == 200, "{origin:?}: {}", response.text()?);
    }
    Ok(())
}

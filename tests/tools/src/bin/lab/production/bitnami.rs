//! Follows `docs/kubernetes/from-bitnami.md`. The chart `tests/lab/bitnami` stands in for Bitnami's, with a real etcd.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::{
    Release,
    fixed_size::{await_ready_members, lose_quorum, lose_volume, restore, run_on_volume, stop_members},
    run,
};

const NAME: &str = "shop-etcd";
const MOVE: &str = "upgrade shop charts/conclave --reset-values \
    --set=fromBitnami=true,fullnameOverride=shop-etcd,replicas=3,auth.rootPassword=of-root";
const UPGRADE: &str = "upgrade shop charts/conclave --reset-then-reuse-values";
const AS_ROOT: &str = "--user=root:of-root";
const AS_APPLICATION: &str = "--user=billing:of-billing";

pub(super) async fn move_and_repair(scenario: &Release, state: &Path) -> Result<()> {
    let release = &Release::new(&scenario.client, &scenario.namespace, NAME);
    let application = Application::start_on_etcd(release).await?;
    let before = application.view()?;
    release.shared_claim("backups", &state.join("volumes/bitnami"))?;

    back_up_and_stop_etcd(release, &application, state)?;
    release.helm_as_admin(&format!("{MOVE} --set=backup.schedule=@yearly,backup.place.claim=backups"))?;
    application.ensure_sees(&before).context("move")?;
    let old_value = application.etcdctl(&format!("{AS_APPLICATION} get written/plain --rev=2 --print-value-only"))?;
    ensure!(old_value == "first", "the history has {old_value:?}");
    run(&format!("helm test shop --namespace={}", release.namespace))?;

    lose_volume(release, state).await.context("lost volume")?;
    application.ensure_sees(&before).context("lost volume")?;
    println!("        moved, and replaced a lost volume");

    restore(release, &format!("{UPGRADE} --set=restore.backup")).context("restore")?;
    release.helm_as_admin(&format!("{UPGRADE} --set=restore.backup=")).context("upgrade")?;
    application.ensure_sees(&before).context("restore")?;
    println!("        restored a backup, and upgraded");

    let peer_domain = format!("{NAME}-headless.{}.svc.cluster.local", release.namespace);
    lose_quorum(release, &peer_domain).await.context("lost quorum")?;
    application.ensure_sees(&before).context("lost quorum")
}

pub(super) async fn move_and_return(scenario: &Release, state: &Path) -> Result<()> {
    let release = &Release::new(&scenario.client, &scenario.namespace, NAME);
    let application = Application::start_on_etcd(release).await?;
    let before = application.view()?;

    back_up_and_stop_etcd(release, &application, state)?;
    let helm_move = format!("helm {MOVE} --namespace={}", release.namespace);
    run(&format!("{helm_move} --set=image.tag=mistyped,image.pullPolicy=Never"))?;
    release.await_output("get pods --output=name", |pods| pods.lines().count() == 3).await?;
    let notes = run(&helm_move)?;
    run(notes.lines().find(|line| line.contains("kubectl delete pod")).context("the notes name no cure")?)?;
    await_ready_members(release, 3).await?;
    application.ensure_sees(&before).context("move")?;
    application.etcdctl(&format!("{AS_APPLICATION} put written/plain discarded"))?;

    stop_members(release)?;
    for ordinal in 0..3 {
        run_on_volume(release, ordinal, "conversion rollback --discard-writes")?;
    }
    release.kubectl_as_admin("delete statefulset shop-etcd")?;
    release.helm_as_admin("rollback shop 1")?;
    application.ensure_sees(&before).context("return")?;
    application.etcdctl(&format!("{AS_APPLICATION} put written/plain third")).map(drop)
}

fn back_up_and_stop_etcd(release: &Release, application: &Application, state: &Path) -> Result<()> {
    application.etcdctl(&format!("{AS_ROOT} snapshot save {}/{}.db", state.display(), release.namespace))?;
    release.kubectl_as_admin("delete statefulset shop-etcd --cascade=foreground").map(drop)
}

/// A client that keeps using the IP address that etcd's Service had.
struct Application {
    address: String,
}

impl Application {
    /// Installs etcd, and gives it users, a key with a history, and a key on a lease.
    async fn start_on_etcd(release: &Release) -> Result<Self> {
        release.appoint_admin().await?;
        release.helm_as_admin("install shop tests/lab/bitnami")?;
        let application = Self { address: release.address_of(NAME)? };

        let granted = application.etcdctl("lease grant 3600")?;
        let lease = granted.split(' ').nth(1).context("no lease ID")?;
        for command in [
            "put written/plain first",
            "put written/plain second",
            format!("put written/leased held --lease={lease}").as_str(),
            "user add root:of-root",
            "user add billing:of-billing",
            "role add billing",
            "role grant-permission billing --prefix readwrite written/",
            "user grant-role billing billing",
            "auth enable",
        ] {
            application.etcdctl(command)?;
        }
        Ok(application)
    }

    fn etcdctl(&self, arguments: &str) -> Result<String> {
        run(&format!("etcdctl --endpoints={}:2379 --dial-timeout=60s --command-timeout=60s {arguments}", self.address))
    }

    /// Returns the application's keys with their revisions, and the leases and users.
    fn view(&self) -> Result<Value> {
        let range = self.etcdctl(&format!("{AS_APPLICATION} get written/ --prefix --write-out=json"))?;
        let range: Value = serde_json::from_str(&range)?;
        let leases = self.etcdctl(&format!("{AS_ROOT} lease list"))?;
        let users = self.etcdctl(&format!("{AS_ROOT} user list"))?;
        Ok(json!({ "keys": range["kvs"], "leases": leases, "users": users }))
    }

    fn ensure_sees(&self, expected: &Value) -> Result<()> {
        let view = self.view()?;
        ensure!(view == *expected, "the application sees {view} instead of {expected}");
        Ok(())
    }
}

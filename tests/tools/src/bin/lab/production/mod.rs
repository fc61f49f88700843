//! Scenarios from production clusters. Each installs the charts with their default TLS into a `restricted` namespace.
//! While it disrupts a cluster, a client keeps writing, and no acknowledged write may be lost.

mod control_loop;
mod day_two;
mod disruptions;
mod features;
mod installs;
mod release;
mod restores;
mod writer;

use std::{path::Path, time::Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::charts::{OPERATOR, helm, restricted};
use release::{Release, run};

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// The operator, CRDs, chart and image of d9c8979 are upgraded with unchanged values.
    Upgrade,
    /// A release of 191e86dd is upgraded, rolled back, upgraded again and finalized.
    Finalize,
    /// A broken upgrade stops at one Pod, even if another is deleted, and `helm rollback` undoes it.
    Rollback,
    /// The application logs in to clusters that are restored beside the original.
    RestoreUsers,
    /// A cluster with authentication loses two of three disks, and is recovered.
    RecoverQuorum,
    /// `scripts/deploy.sh` and the commands of the quick start.
    Deploy,
    /// The kubelet evicts two of three members.
    Eviction,
    /// The leader's node is drained.
    Drain,
    /// The release is uninstalled and installed again on its kept disks.
    Reinstall,
    /// A cluster starts from the snapshot of an etcd with authentication.
    EtcdSnapshot,
    /// Clusters start from a revision and a time of an encrypted, continuous backup.
    PointInTime,
    /// The operator, members, backups and `helm test` run under an arbitrary user ID.
    RandomUid,
    /// Read replicas are added, lose a disk and are removed.
    ReadReplicas,
    /// DNS through CoreDNS, the other protocols and the console.
    FrontEnds,
    /// Passwords follow their Secret and work without a client certificate.
    Passwords,
    /// Name conflicts and rejected changes are reported and stop no repair.
    Conflicts,
    /// Kubernetes has only IPv6 addresses. Needs `LAB_FAMILY=ipv6`.
    Ipv6,
}

/// Runs the scenarios in order, then removes the operator and the CRDs. `state` is the lab's directory.
///
/// # Errors
/// Returns the first failure.
pub(crate) async fn run_all(client: &kube::Client, state: &Path, scenarios: &[Scenario], seed: u64) -> Result<()> {
    restricted(client, OPERATOR).await?;
    for scenario in scenarios {
        let started = Instant::now();
        let namespace = scenario.to_possible_value().context("a hidden scenario")?.get_name().to_owned();
        restricted(client, &namespace).await?;
        let release = Release::new(client, &namespace, "orders");
        match scenario {
            Scenario::Upgrade | Scenario::Finalize | Scenario::Deploy => uninstall_operator()?,
            _ => install_operator("conclave-operator", &[])?,
        }
        let result = match scenario {
            Scenario::Upgrade => installs::upgrade(&release, state).await,
            Scenario::Finalize => day_two::finalize(&release, state).await,
            Scenario::Rollback => day_two::rollback(&release).await,
            Scenario::RestoreUsers => day_two::restore_users(&release).await,
            Scenario::RecoverQuorum => day_two::recover_quorum(&release).await,
            Scenario::Deploy => installs::deploy(&release, state),
            Scenario::Eviction => disruptions::evict_two(&release, state).await,
            Scenario::Drain => disruptions::drain(&release).await,
            Scenario::Reinstall => disruptions::reinstall(&release).await,
            Scenario::EtcdSnapshot => restores::etcd_snapshot(&release, state).await,
            Scenario::PointInTime => restores::point_in_time(&release).await,
            Scenario::RandomUid => installs::random_uid(&release, seed).await,
            Scenario::ReadReplicas => features::read_replicas(&release).await,
            Scenario::FrontEnds => features::front_ends(&release, state).await,
            Scenario::Passwords => control_loop::passwords(&release).await,
            Scenario::Conflicts => control_loop::conflicts(&release).await,
            Scenario::Ipv6 => installs::ipv6(&release).await,
        };
        let objects = || release.kubectl("get conclave,pods,pvc --output=wide").unwrap_or_default();
        result.with_context(|| format!("scenario {namespace}\n{}", objects()))?;
        println!("{:>6.1} s  {namespace}", started.elapsed().as_secs_f32());
        run(&format!("kubectl delete namespace {namespace} --wait=false"))?;
    }
    uninstall_operator()
}

fn install_operator(chart: &str, flags: &[&str]) -> Result<()> {
    let command = ["upgrade", "conclave", chart, "--namespace", OPERATOR];
    helm(
        &[&command[..], &["--install", "--reset-values", "--take-ownership", "--hide-notes", "--wait"], flags].concat(),
    )
}

fn uninstall_operator() -> Result<()> {
    // The CRDs go first, while the operator can still remove its finalizers.
    run("kubectl delete --ignore-not-found --timeout=5m --filename=charts/conclave-operator/files/crds.yaml")?;
    helm(&["uninstall", "conclave", "--namespace", OPERATOR, "--ignore-not-found", "--wait"])
}

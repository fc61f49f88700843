//! Scenarios from production clusters. Each installs the charts with their default TLS into a `restricted` namespace.
//! While it disrupts a cluster, a client keeps writing, and no acknowledged write may be lost.
//! [`crate::pauses`] bounds how long each step may stop the writes.

mod api_server;
mod bitnami;
mod caller;
mod chart_tokens;
mod control_loop;
mod curator;
mod day_two;
mod disruptions;
mod elections;
mod examples;
mod features;
mod fixed_size;
mod guide;
mod holders;
mod in_place;
mod installs;
mod no_zones;
mod node_failures;
mod out_of_memory;
mod release;
mod restores;
mod routing;
mod services;
mod subchart;
mod token_holder;
mod writer;

use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;

use super::charts::{OPERATOR, helm, restricted};
use release::{Release, run};

/// Scenarios mostly wait, so this many fit on two cores.
const SIDE_BY_SIDE: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Scenario {
    /// The operator, CRDs, chart and image of the previous release are upgraded with unchanged values.
    Upgrade,
    /// A cluster of the previous release is upgraded, rolled back, upgraded again and finalized.
    Finalize,
    /// On nodes without zones, an upgrade and an install leave a voter on each node, and no lock is lost.
    NoZones,
    /// The same for the chart without the operator.
    NoZonesChart,
    /// An etcd in Bitnami's layout is moved. It then loses a volume, is restored and upgraded, and loses its quorum.
    Bitnami,
    /// Another is moved, first with a wrong image, and goes back.
    BitnamiBack,
    /// A broken upgrade stops at one Pod, even if another is deleted, and `helm rollback` undoes it.
    Rollback,
    /// The application logs in to clusters that are restored beside the original.
    RestoreUsers,
    /// A Deployment under `lock` writes through a restore in place and its undo. The operator is killed in each phase.
    RestoreInPlace,
    /// A cluster with authentication loses two of three disks, and is recovered.
    RecoverQuorum,
    /// `scripts/deploy.sh` and the commands of the quick start.
    Deploy,
    /// The kubelet evicts two of three members.
    Eviction,
    /// The leader's node is drained.
    Drain,
    /// After a long drain, a lost volume and scaling, each node is cut off in turn, and no other node loses a lock.
    NodeFailures,
    /// A namespace's `admin` runs the chart without the operator as a subchart, from installation to reinstallation.
    Subchart,
    /// A Curator program's chart depends on it in place of ZooKeeper. A first install and an upgrade fail.
    Curator,
    /// A namespace's `admin` installs the operator and a cluster.
    Confined,
    /// The guide's commands put a leader behind a Service. It hands over, is replaced, killed and cut off, and Pods are exported.
    Services,
    /// The same Service with each `Local` policy, DNS from outside, and an active sync that loses the API server.
    Routing,
    /// The production values and the two example Deployments. One keeps its lock while its token and all keys change.
    Examples,
    /// A Pod with an empty image logs in to the chart without the operator, with its token.
    ChartTokens,
    /// Compares a lock with client-go's election, after crashes, node failures and an outage of the API server.
    Elections,
    /// A leader's container runs out of memory, and the standby works within 2 s of its restart.
    OutOfMemory,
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

impl Scenario {
    fn starts_without_operator(self) -> bool {
        matches!(
            self,
            Self::Upgrade
                | Self::Finalize
                | Self::Deploy
                | Self::Subchart
                | Self::Curator
                | Self::Confined
                | Self::RestoreInPlace
                | Self::NoZones
                | Self::NoZonesChart
        )
    }

    /// Returns whether the scenario changes the operator or the nodes.
    fn runs_alone(self) -> bool {
        self.starts_without_operator()
            || matches!(
                self,
                Self::Drain
                    | Self::NodeFailures
                    | Self::RandomUid
                    | Self::Services
                    | Self::Routing
                    | Self::Examples
                    | Self::Elections
                    | Self::OutOfMemory
            )
    }
}

/// Runs the scenarios, then removes the operator and the CRDs. `state` is the lab's directory.
///
/// # Errors
/// Names the scenarios that failed.
pub(crate) async fn run_all(client: &kube::Client, state: &Path, scenarios: &[Scenario], seed: u64) -> Result<()> {
    restricted(client, OPERATOR).await?;
    let (alone, together): (Vec<Scenario>, Vec<_>) = scenarios.iter().partition(|scenario| scenario.runs_alone());
    let mut failed = Vec::new();
    for group in alone.chunks(1).chain([together.as_slice()]) {
        match group.first() {
            Some(first) if first.starts_without_operator() => uninstall_operator()?,
            Some(_) => install_operator("conclave-operator", &[])?,
            None => {}
        }
        failed.extend(run_side_by_side(group, state, seed));
    }
    ensure!(failed.is_empty(), "these scenarios failed: {failed:?}");
    uninstall_operator()
}

/// Returns the scenarios that failed. Each needs a thread, because commands such as `helm` block.
fn run_side_by_side(scenarios: &[Scenario], state: &Path, seed: u64) -> Vec<Scenario> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut failed = Vec::new();
        while let Some(&scenario) = scenarios.get(next.fetch_add(1, Ordering::Relaxed)) {
            if let Err(error) = run_one(scenario, state, seed) {
                println!("  FAILED  {error:?}");
                failed.push(scenario);
            }
        }
        failed
    };
    thread::scope(|scope| {
        let workers = [(); SIDE_BY_SIDE].map(|()| scope.spawn(work));
        workers.into_iter().flat_map(|worker| worker.join().expect("a scenario panicked")).collect()
    })
}

#[tokio::main(flavor = "current_thread")]
async fn run_one(scenario: Scenario, state: &Path, seed: u64) -> Result<()> {
    let started = Instant::now();
    let client = kube::Client::try_default().await?;
    let namespace = scenario.to_possible_value().context("a hidden scenario")?.get_name().to_owned();
    restricted(&client, &namespace).await?;
    let release = Release::new(&client, &namespace, "orders");

    let result = match scenario {
        Scenario::Upgrade => installs::upgrade(&release, state).await,
        Scenario::Finalize => day_two::finalize(&release, state).await,
        Scenario::NoZones => no_zones::with_operator(&release, state).await,
        Scenario::NoZonesChart => no_zones::without_operator(&release, state).await,
        Scenario::Bitnami => bitnami::move_and_repair(&release, state).await,
        Scenario::BitnamiBack => bitnami::move_and_return(&release, state).await,
        Scenario::NodeFailures => node_failures::after_maintenance(&release, state).await,
        Scenario::Subchart => subchart::lifecycle(&release, state).await,
        Scenario::Curator => curator::replace_zookeeper(&release, state).await,
        Scenario::Confined => installs::confined(&release).await,
        Scenario::Services => services::with_example(&client, services::disrupt).await,
        Scenario::Routing => services::with_example(&client, routing::reach_the_leader).await,
        Scenario::Examples => examples::deploy(&release, state).await,
        Scenario::ChartTokens => chart_tokens::log_in(&release).await,
        Scenario::Elections => elections::compare(&release, state).await,
        Scenario::OutOfMemory => out_of_memory::replace_leader(&release).await,
        Scenario::Rollback => day_two::rollback(&release).await,
        Scenario::RestoreUsers => day_two::restore_users(&release).await,
        Scenario::RestoreInPlace => in_place::restore_and_undo(&release, state).await,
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

    let objects = || {
        ["conclave", "pods,pvc"]
            .map(|kinds| release.kubectl(&format!("get {kinds} --output=wide")).unwrap_or_default())
            .join("\n")
    };
    let result = result.with_context(|| format!("scenario {namespace}\n{}", objects()));
    if result.is_ok() {
        println!("{:>6.1} s  {namespace}", started.elapsed().as_secs_f32());
    } else {
        // The Pods' logs are deleted with the namespace.
        let dump =
            format!("--namespaces={namespace},{OPERATOR} --output-directory={}/logs/{namespace}", state.display());
        if let Err(error) = run(&format!("kubectl cluster-info dump {dump}")) {
            println!("{error}");
        }
    }
    result.and(run(&format!("kubectl delete namespace {namespace} --wait=false")).map(drop))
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

//! Runs many clusters under one operator. Each Pod is emulated by a plain server process with the Pod's arguments, so
//! hundreds fit on one machine.

use std::{
    collections::BTreeMap,
    fs,
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_operator::resource::ConclaveCluster;
use conclave_tests::{delay::delay, process::Process};
use k8s_openapi::{
    api::core::v1::{Namespace, Pod},
    jiff::Timestamp,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams, PostParams},
};
use serde_json::json;

use super::{operator::Writes, process, test_cluster::is_settled};
use conclave_tests::process::peak_memory_mb;

const NAMESPACE: &str = "many";
/// Addresses of stand-ins, 10.200.0.0/16.
const NETWORK: [u8; 2] = [10, 200];
const DATA_DIR: &str = "--data-dir=";
/// Disk size per member. Most is reserved space that is never written.
const DISK: u64 = 512 << 20;
/// Timeout for all clusters to start, on two cores.
const BOUND: Duration = Duration::from_secs(900);
/// Six reconciliations of each cluster.
const IDLE_PERIOD: Duration = Duration::from_secs(60);
/// The operator's memory limit in the chart.
const MAX_MEMORY_MB: u64 = 256;

/// Starts `count` clusters. `state` is the lab's directory.
///
/// # Errors
/// Fails if a cluster does not start, or the operator exceeds its memory limit or writes while idle.
pub(crate) async fn manage_clusters(client: &Client, state: &Path, count: usize) -> Result<()> {
    let namespace = serde_json::from_value::<Namespace>(json!({ "metadata": { "name": NAMESPACE } }))?;
    Api::all(client.clone()).create(&PostParams::default(), &namespace).await?;
    let network = format!("{}.{}.0.0/16", NETWORK[0], NETWORK[1]);
    let routed = Command::new("ip").args(["route", "add", "local", &network, "dev", "lo"]).status()?;
    ensure!(routed.success(), "no addresses for stand-ins");
    let clusters: Api<ConclaveCluster> = Api::namespaced(client.clone(), NAMESPACE);
    for number in 0..count {
        // Select no real node, so that the Pods are never scheduled.
        let pod = json!({ "nodeSelector": { "runs": "stand-ins" } });
        let spec =
            json!({ "version": env!("CARGO_PKG_VERSION"), "replicas": 1, "tls": { "mode": "Disabled" }, "pod": pod });
        let cluster = ConclaveCluster::new(&format!("number-{number}"), serde_json::from_value(spec)?);
        clusters.create(&PostParams::default(), &cluster).await?;
    }
    let (started, mut stand_ins) = (Instant::now(), StandIns::new(client, state, count)?);
    let mut ticker = tokio::time::interval(Duration::from_millis(200));
    loop {
        ticker.tick().await;
        stand_ins.play().await?;
        let all = clusters.list(&ListParams::default()).await?.items;
        let settled = all.iter().filter(|cluster| is_settled(cluster)).count();
        if settled == count {
            break;
        }
        ensure!(started.elapsed() < BOUND, "{settled} of {count} clusters are settled");
    }
    println!("{:>6.1} s  {count} clusters, whose Pods are played by stand-ins", started.elapsed().as_secs_f32());

    let mut writes = Writes::from_now(state)?;
    delay(IDLE_PERIOD, "an idle operator must write nothing").await;
    let written = writes.new_ones()?;
    let operator = process(|arguments| arguments.starts_with(&[b"conclave-operator", b"run"]))?;
    let memory = peak_memory_mb(operator)?;
    println!("        the operator has {memory} MB, and wrote {written} times within {IDLE_PERIOD:?} of rest");
    ensure!(written == 0, "the operator wrote although nothing changed");
    ensure!(memory <= MAX_MEMORY_MB, "more than {MAX_MEMORY_MB} MB");
    Ok(())
}

/// Stand-in processes by Pod UID, killed on drop.
struct StandIns {
    pods: Api<Pod>,
    dir: PathBuf,
    running: BTreeMap<String, Process>,
    /// Total number started.
    count: u16,
}

impl StandIns {
    fn new(client: &Client, state: &Path, count: usize) -> Result<Self> {
        let pods = Api::namespaced(client.clone(), NAMESPACE);
        let dir = state.join("stand-ins");
        fs::create_dir(&dir)?;
        mount(&state.join("stand-ins.img"), &dir, DISK * count as u64)?;
        Ok(Self { pods, dir, running: BTreeMap::new(), count: 0 })
    }

    /// Starts processes for new Pods and kills those of deleted Pods.
    async fn play(&mut self) -> Result<()> {
        let pods = self.pods.list(&ListParams::default()).await?.items;
        let uids: Vec<_> = pods.iter().filter_map(ResourceExt::uid).collect();
        self.running.retain(|uid, _| uids.contains(uid));
        for pod in pods {
            let uid = pod.uid().context("no cluster settings")?;
            if !self.running.contains_key(&uid) {
                let stand_in = self.begin(&pod).await?;
                self.running.insert(uid, stand_in);
            }
        }
        Ok(())
    }

    async fn begin(&mut self, pod: &Pod) -> Result<Process> {
        self.count += 1;
        let [high, low] = self.count.to_be_bytes();
        let address = Ipv4Addr::new(NETWORK[0], NETWORK[1], high, low).to_string();
        let container =
            pod.spec.as_ref().and_then(|spec| spec.containers.first()).context("the Pod has no container")?;
        let dir = self.dir.join(pod.name_any());
        fs::create_dir_all(&dir)?;
        let arguments = container.args.iter().flatten().map(|argument| match argument.strip_prefix(DATA_DIR) {
            Some(_) => format!("{DATA_DIR}{}/data", dir.display()),
            None => argument.replace("0.0.0.0", &address),
        });
        let mut command = Command::new("conclave");
        let stand_in = Process::spawn_logged(command.args(arguments).stdin(Stdio::null()), &dir.join("log"))?;
        let running = json!({ "running": { "startedAt": Timestamp::now() } });
        let server = json!({ "name": container.name, "image": "", "imageID": "", "ready": true, "restartCount": 0, "state": running });
        let status = json!({ "phase": "Running", "podIP": address, "podIPs": [{ "ip": address }], "containerStatuses": [server] });
        let status = Patch::Merge(json!({ "status": status }));
        self.pods.patch_status(&pod.name_any(), &PatchParams::default(), &status).await?;
        Ok(stand_in)
    }
}

/// Mounts a file system backed by a sparse file. The mount ends with the lab's namespace.
fn mount(image: &Path, at: &Path, bytes: u64) -> Result<()> {
    fs::File::create(image)?.set_len(bytes)?;
    let created = Command::new("mkfs.ext4").args(["-q", "-F", "-T", "largefile"]).arg(image).status()?;
    let mounted = Command::new("mount").args(["-o", "loop"]).args([image, at]).status()?;
    ensure!(created.success() && mounted.success(), "no disk for stand-ins");
    Ok(())
}

//! One Helm release of the cluster chart, and the commands that its user runs.

use std::{
    collections::BTreeSet,
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_operator::resource::ConclaveCluster;
use conclave_tests::process::root;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::{Client, ResourceExt};
use serde_json::{Value, json};

use super::writer::Target;
use crate::{TestCluster, charts::helm, test_cluster::BOUND};

/// A user who has only the built-in role `admin` in the release's namespace.
pub(super) const ADMIN: &str = "developer";
/// `tests/lab/example.sh` builds it.
pub(super) const EXAMPLE_IMAGE: &str = "docker.io/lab/example:1";
pub(super) const CONCLAVE_IMAGE: &str = concat!("ghcr.io/conclave-dev/conclave:", env!("CARGO_PKG_VERSION"));

pub(super) struct Release {
    pub(super) client: Client,
    pub(super) namespace: String,
    pub(super) cluster: TestCluster,
}

/// Runs a command line without quoted words in the repository's root, and returns its output.
pub(super) fn run(line: &str) -> Result<String> {
    let mut words = line.split_whitespace();
    let output = Command::new(words.next().context("no command")?).args(words).current_dir(root()).output()?;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Returns the `Ready` condition of the current generation.
fn readiness(cluster: &ConclaveCluster) -> Option<&Condition> {
    let mut conditions = cluster.status.as_ref()?.conditions.iter();
    conditions.find(|one| one.type_ == "Ready" && one.observed_generation == cluster.metadata.generation)
}

impl Release {
    pub(super) fn new(client: &Client, namespace: &str, name: &str) -> Self {
        Self {
            client: client.clone(),
            namespace: namespace.to_owned(),
            cluster: TestCluster::new(client, namespace, name),
        }
    }

    /// Installs or upgrades the release, and checks that `--wait` did not return before the cluster was ready.
    pub(super) async fn install(&self, values: &Value) -> Result<()> {
        self.install_chart("conclave-cluster", values, &["--wait", "--timeout=10m"])?;
        let cluster = self.cluster.get().await?;
        ensure!(readiness(&cluster).is_some_and(|ready| ready.status == "True"), "not ready: {:?}", cluster.status);
        Ok(())
    }

    pub(super) fn install_chart(&self, chart: &str, values: &Value, flags: &[&str]) -> Result<()> {
        let values = format!("--set-json={values}");
        let command = ["upgrade", &self.cluster.name, chart, "--namespace", &self.namespace, &values];
        helm(&[&command[..], &["--install", "--hide-notes", "--set=update.minReadySeconds=1"], flags].concat())
    }

    pub(super) fn helm(&self, command: &str) -> Result<()> {
        run(&format!("helm {command} {} --namespace={}", self.cluster.name, self.namespace)).map(drop)
    }

    pub(super) fn kubectl(&self, arguments: &str) -> Result<String> {
        run(&format!("kubectl --namespace={} {arguments}", self.namespace))
    }

    /// Repeats a `kubectl` command until it succeeds with the expected output, and returns that.
    pub(super) async fn await_output(&self, arguments: &str, is_expected: impl Fn(&str) -> bool) -> Result<String> {
        let started = Instant::now();
        let mut ticker = tokio::time::interval(Duration::from_secs(1));
        loop {
            ticker.tick().await;
            match self.kubectl(arguments) {
                Ok(output) if is_expected(&output) => return Ok(output),
                last => ensure!(started.elapsed() < BOUND, "kubectl {arguments} still gives {last:?}"),
            }
        }
    }

    pub(super) async fn appoint_admin(&self) -> Result<()> {
        self.kubectl(&format!("create rolebinding admin --clusterrole=admin --user={ADMIN}"))?;
        self.await_output(&format!("auth can-i create secrets --as={ADMIN}"), |answer| answer == "yes").await.map(drop)
    }

    pub(super) fn kubectl_as_admin(&self, arguments: &str) -> Result<String> {
        self.kubectl(&format!("--as={ADMIN} {arguments}"))
    }

    pub(super) fn helm_as_admin(&self, command: &str) -> Result<()> {
        run(&format!("helm {command} --namespace={} --kube-as-user={ADMIN} --wait --timeout=6m", self.namespace))
            .map(drop)
    }

    /// Creates a claim that Pods on all nodes can mount.
    pub(super) fn shared_claim(&self, name: &str, directory: &Path) -> Result<()> {
        fs::create_dir_all(directory)?;
        let modes = json!(["ReadWriteMany"]);
        let size = json!({ "storage": "1Gi" });
        let any_node = json!([{ "matchExpressions": [{ "key": "kubernetes.io/hostname", "operator": "Exists" }] }]);
        let volume = json!({
            "accessModes": modes, "capacity": size, "local": { "path": directory },
            "nodeAffinity": { "required": { "nodeSelectorTerms": any_node } },
        });
        self.apply("PersistentVolume", &format!("{}-{name}", self.namespace), json!({ "spec": volume }))?;

        let claim = json!({ "accessModes": modes, "resources": { "requests": size }, "storageClassName": "" });
        self.apply("PersistentVolumeClaim", name, json!({ "spec": claim }))
    }

    /// Swaps a claim's directory for an empty one, which the next Pod mounts.
    pub(super) fn empty_volume(&self, claim: &str, state: &Path) -> Result<()> {
        let volume = self.kubectl(&format!("get pvc {claim} --output=jsonpath={{.spec.volumeName}}"))?;
        let directory = state.join("volumes").join(volume);
        fs::rename(&directory, directory.with_extension("lost"))?;
        Ok(fs::create_dir(directory)?)
    }

    /// Creates or updates an object of the core API group.
    pub(super) fn apply(&self, kind: &str, name: &str, mut object: Value) -> Result<()> {
        object["apiVersion"] = "v1".into();
        object["kind"] = kind.into();
        object["metadata"]["name"] = name.into();
        self.apply_manifest(&object.to_string())
    }

    pub(super) fn apply_manifest(&self, manifest: &str) -> Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, manifest)?;
        self.kubectl(&format!("apply --server-side --filename={}", file.path().display())).map(drop)
    }

    /// Creates or updates a Secret that the operator can read.
    pub(super) fn secret(&self, name: &str, data: &Value) -> Result<()> {
        let labels = json!({ "conclave.dev/cluster": self.cluster.name });
        self.apply("Secret", name, json!({ "metadata": { "labels": labels }, "stringData": data }))
    }

    pub(super) fn address_of(&self, service: &str) -> Result<String> {
        self.kubectl(&format!("get service {service} --output=jsonpath={{.spec.clusterIP}}"))
    }

    /// The client Service.
    pub(super) fn target(&self) -> Target {
        self.target_of(&self.cluster.name)
    }

    pub(super) fn target_of(&self, service: &str) -> Target {
        let secret = format!("{}-members", self.cluster.name);
        Target::Service { namespace: self.namespace.clone(), name: service.to_owned(), secret }
    }

    /// Waits until the `Ready` condition has this reason, which is `Serving` if it is true.
    pub(super) async fn reports(&self, reason: &str) -> Result<()> {
        let has_reason = async |cluster: &ConclaveCluster| (readiness(cluster)?.reason == reason).then_some(());
        self.cluster.until(&format!("to report {reason}"), BOUND, has_reason).await.map(drop)
    }

    /// Waits for a condition. An error counts as "not yet".
    pub(super) async fn until(&self, description: &str, holds: impl AsyncFn() -> Result<bool>) -> Result<()> {
        self.cluster.until(description, BOUND, async |_| holds().await.ok()?.then_some(())).await.map(drop)
    }

    pub(super) async fn pod_uids(&self) -> Result<BTreeSet<String>> {
        Ok(self.cluster.members().await?.iter().filter_map(ResourceExt::uid).collect())
    }

    /// Lists the claims with the IDs of their members and cluster.
    pub(super) fn disks(&self) -> Result<String> {
        let table = self.kubectl("get pvc --output=custom-columns=UID:.metadata.uid,LABELS:.metadata.labels")?;
        // An upgraded operator removes this label.
        let is_lasting = |word: &&str| !word.starts_with("app.kubernetes.io/instance:");
        Ok(table.split([' ', '[']).filter(is_lasting).collect::<Vec<_>>().join(" "))
    }
}

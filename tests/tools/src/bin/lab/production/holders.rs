//! Pods that run programs under locks, and reach the cluster only through its Service.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::{Release, release::EXAMPLE_IMAGE};

pub(super) struct Holders<'a> {
    release: &'a Release,
    /// A lock's key contains its lease ID, so a lock that is taken again has another key.
    keys: String,
}

impl<'a> Holders<'a> {
    /// Waits until each holder has a lock of its own. `login` holds flags of `conclavectl`, which can refer to the
    /// files of `tls_secret` in `/tls`.
    pub(super) async fn start(
        release: &'a Release,
        nodes: &[&str],
        per_node: usize,
        tls_secret: Option<&str>,
        login: &[&str],
    ) -> Result<Self> {
        let scheme = if tls_secret.is_some() { "https" } else { "http" };
        let endpoint = format!("--endpoints={scheme}://{}.{}.svc:2379", release.cluster.name, release.namespace);
        let mut command = vec!["conclavectl", endpoint.as_str()];
        command.extend(tls_secret.map(|_| "--cacert=/tls/ca.crt"));
        command.extend_from_slice(login);

        for node in nodes {
            release.apply("Pod", &format!("holders-{node}"), pod(node, per_node, tls_secret, &command))?;
        }
        let are_all_held = |keys: &str| keys.split_whitespace().count() == nodes.len() * per_node;
        let keys = release.await_output(&list_locks(release), are_all_held).await?;
        Ok(Self { release, keys })
    }

    pub(super) fn ensure_running(&self) -> Result<()> {
        let exits =
            self.release.kubectl("get pods --selector=app=holders --output=jsonpath={..terminated.exitCode}")?;
        let logs = || self.release.kubectl("logs --selector=app=holders --all-containers --prefix --timestamps");
        ensure!(exits.is_empty(), "holders exited with {exits}:\n{}", logs()?);
        Ok(())
    }

    /// Checks that all holders have kept their locks, and stops them.
    pub(super) async fn finish(self) -> Result<()> {
        let keys = self.release.await_output(&list_locks(self.release), |_| true).await?;
        self.ensure_running()?;
        ensure!(keys == self.keys, "the locks were {}, and are now {keys}", self.keys);
        self.release.kubectl("delete pods --selector=app=holders").map(drop)
    }
}

fn list_locks(release: &Release) -> String {
    format!("exec service/{} --container=conclave -- conclavectl get held/ --prefix --keys-only", release.cluster.name)
}

fn pod(node: &str, holders: usize, tls_secret: Option<&str>, command: &[&str]) -> Value {
    let mounts = tls_secret.map(|_| json!({ "name": "tls", "mountPath": "/tls" }));
    let volumes = tls_secret.map(|secret| json!({ "name": "tls", "secret": { "secretName": secret } }));
    let container = |number| {
        json!({
            "name": format!("holder-{number}"), "image": EXAMPLE_IMAGE, "command": command,
            "args": ["lock", format!("held/{node}-{number}"), "--", "sleep", "3600"],
            "resources": { "requests": { "cpu": "50m" } },
            "securityContext": { "allowPrivilegeEscalation": false, "capabilities": { "drop": ["ALL"] } },
            "volumeMounts": mounts.as_slice(),
        })
    };
    let containers: Vec<_> = (0..holders).map(container).collect();
    json!({
        "metadata": { "labels": { "app": "holders" } },
        "spec": {
            "nodeName": node, "restartPolicy": "Never", "containers": containers, "volumes": volumes.as_slice(),
            "securityContext": { "runAsNonRoot": true, "seccompProfile": { "type": "RuntimeDefault" } },
        },
    })
}

//! The manual's procedures for the chart without the operator, on a cluster of three members.

use std::path::Path;

use anyhow::{Context, Result};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

use super::{Release, run};

/// Returns the files of a Secret, with the names that the manual asks for. Clients can use it too, as `root`.
pub(super) fn issue_certificate(release: &Release) -> Result<Value> {
    let mut authority = CertificateParams::default();
    authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, KeyPair::generate()?)?;

    let name = &release.cluster.name;
    let hosts = [name.clone(), format!("{name}-headless"), format!("*.{name}-headless")];
    let mut params = CertificateParams::new(hosts.map(|host| format!("{host}.{}.svc", release.namespace)))?;
    params.distinguished_name.push(DnType::CommonName, "root");
    let key = KeyPair::generate()?;
    let certificate = params.signed_by(&key, &authority)?;
    Ok(json!({ "ca.crt": authority.pem(), "tls.crt": certificate.pem(), "tls.key": key.serialize_pem() }))
}

pub(super) async fn await_ready_members(release: &Release, count: usize) -> Result<()> {
    let ready = format!("get statefulset {} --output=jsonpath={{.status.availableReplicas}}", release.cluster.name);
    release.await_output(&ready, |ready| ready == count.to_string()).await.map(drop)
}

pub(super) fn stop_members(release: &Release) -> Result<()> {
    let name = &release.cluster.name;
    release.kubectl_as_admin(&format!("scale statefulset {name} --replicas=0"))?;
    let members = format!("--selector=conclave.dev/member-of={name}");
    release.kubectl_as_admin(&format!("wait pod {members} --for=delete --timeout=3m")).map(drop)
}

/// Runs `conclavectl` on the volume of a stopped member.
pub(super) fn run_on_volume(release: &Release, ordinal: usize, arguments: &str) -> Result<()> {
    let member = format!("{}-{ordinal}", release.cluster.name);
    run(&format!("scripts/stopped-member.sh --namespace={} {member} {arguments}", release.namespace)).map(drop)
}

pub(super) async fn lose_volume(release: &Release, state: &Path) -> Result<()> {
    let name = &release.cluster.name;
    release.empty_volume(&format!("data-{name}-0"), state)?;
    release.kubectl_as_admin(&format!("delete pod {name}-0"))?;
    release.await_output(&format!("get pod {name}-0 --output=json"), |pod| pod.contains("disk-emptied")).await?;

    release.kubectl_as_admin(&format!("exec service/{name} -- conclavectl cluster replace {name}-0"))?;
    await_ready_members(release, 3).await
}

/// Takes a backup, deletes the keys under `written/`, and restores them. `upgrade` is a Helm command that ends with the
/// value for the backup's name.
pub(super) fn restore(release: &Release, upgrade: &str) -> Result<()> {
    let name = &release.cluster.name;
    release.kubectl_as_admin(&format!("create job first --from=cronjob/{name}-backup"))?;
    release.kubectl_as_admin("wait job/first --for=condition=Complete --timeout=3m")?;
    let log = release.kubectl_as_admin("logs job/first --container=create")?;
    let backup = log.split_whitespace().skip_while(|word| *word != "Backup").nth(1).context("no backup in the log")?;
    release.kubectl_as_admin(&format!("exec service/{name} -- conclavectl del written/ --prefix"))?;

    release.kubectl_as_admin(&format!("delete statefulset,configmap --selector=conclave.dev/member-of={name}"))?;
    release.kubectl_as_admin(&format!("delete pvc data-{name}-0 data-{name}-1 data-{name}-2"))?;
    release.helm_as_admin(&format!("{upgrade}={backup}"))
}

/// Deletes two volumes, and recovers from the last member. `peer_domain` follows a member's name in its peer URL.
pub(super) async fn lose_quorum(release: &Release, peer_domain: &str) -> Result<()> {
    let name = &release.cluster.name;
    stop_members(release)?;
    run_on_volume(release, 2, "recover --new-cluster --yes-the-others-are-gone")?;
    release.kubectl_as_admin(&format!("delete pvc data-{name}-0 data-{name}-1"))?;
    release.kubectl_as_admin(&format!("scale statefulset {name} --replicas=3"))?;
    await_ready_members(release, 1).await?;

    for ordinal in 0..2 {
        let member = format!("{name}-{ordinal}");
        let add = format!("member add {member} --peer-urls=http://{member}.{peer_domain}:2380 --learner");
        let added = release.kubectl_as_admin(&format!("exec {name}-2 -- conclavectl {add}"))?;
        let id = added.split_whitespace().nth(1).context("`member add` printed no ID")?;
        release.kubectl_as_admin(&format!("delete pod {member}"))?;

        // The leader refuses until the learner has caught up.
        let promote = format!("exec {name}-2 -- conclavectl member promote {id}");
        release.await_output(&promote, |_| true).await?;
        await_ready_members(release, ordinal + 2).await?;
    }
    Ok(())
}

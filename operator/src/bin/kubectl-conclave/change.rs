//! Commands that change a field of the cluster's spec.

use std::time::{Duration, Instant};

use conclave_operator::resource::ConclaveCluster;
use kube::{
    ResourceExt,
    api::{Patch, PatchParams},
};
use serde_json::json;

use crate::{Done, target::TargetCluster};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the cluster may be blocked before the wait fails. A member that just started may be briefly unreachable.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(60);

/// Sets a spec field and, if `waits` is set, waits for the cluster to converge.
///
/// # Errors
/// Fails if a request fails or the cluster stays blocked.
pub(crate) async fn change(target: &TargetCluster, field: &str, value: bool, waits: bool) -> Done {
    let clusters = target.api::<ConclaveCluster>();
    let patch = Patch::Merge(json!({ "spec": { field: value } }));
    let cluster = clusters.patch(&target.name, &PatchParams::default(), &patch).await?;
    if !waits {
        return Ok(());
    }
    require_effect(&cluster, field)?;
    settled(target, cluster.metadata.generation).await
}

/// Fails if the operator will not act on a change of `field`.
pub(crate) fn require_effect(cluster: &ConclaveCluster, field: &str) -> Done {
    if !cluster.spec.paused || field == "paused" {
        return Ok(());
    }
    let name = cluster.name_any();
    Err(format!("the cluster is paused; the change is saved, and takes effect after `kubectl conclave resume {name}`")
        .into())
}

/// Waits until the cluster matches this generation of its resource.
///
/// # Errors
/// Fails if a request fails or the cluster stays blocked.
pub(crate) async fn settled(target: &TargetCluster, generation: Option<i64>) -> Done {
    let clusters = target.api::<ConclaveCluster>();
    let mut reported = String::new();
    let mut reported_at = Instant::now();
    let mut ticker = tokio::time::interval(POLL_INTERVAL);
    loop {
        ticker.tick().await;
        let cluster = clusters.get_opt(&target.name).await?.ok_or_else(|| target.missing())?;
        let status = cluster.status.unwrap_or_default();
        // `Progressing` is true while the operator works. It is false with the reason `Settled` when the members match
        // the spec, and false with another reason when the operator cannot proceed.
        let Some(progress) = status.conditions.iter().find(|condition| condition.type_ == "Progressing") else {
            continue;
        };
        if status.observed_generation < generation {
            continue;
        }

        // The members can match the spec while a password or a Pod still keeps the cluster from being ready.
        let unready =
            status.conditions.iter().find(|condition| condition.type_ == "Ready" && condition.status == "False");
        let progress = if progress.reason == "Settled" { unready.unwrap_or(progress) } else { progress };
        if cluster.spec.paused || progress.reason == "Settled" {
            println!("{}", if cluster.spec.paused { "the cluster is paused" } else { progress.message.as_str() });
            return Ok(());
        }

        if progress.message != reported {
            eprintln!("{}", progress.message);
            reported.clone_from(&progress.message);
            reported_at = Instant::now();
        }
        let needs_manual_action = progress.status == "False";
        if needs_manual_action && reported_at.elapsed() > BLOCKED_TIMEOUT {
            return Err(format!("{reported}; see `kubectl conclave status {}`", target.name).into());
        }
    }
}

//! Commands that change a field of the cluster's spec.

use std::time::{Duration, Instant};

use conclave_operator::resource::ConclaveCluster;
use kube::api::{Patch, PatchParams};
use serde_json::json;

use crate::{Done, subject::Subject};

const LOOK: Duration = Duration::from_millis(500);
/// How long the cluster may be blocked before the wait fails. A member that just started may be briefly unreachable.
const BLOCKED: Duration = Duration::from_secs(60);

/// Sets a spec field and, if `waits` is set, waits for the cluster to converge.
///
/// # Errors
/// Fails if a request fails or the cluster stays blocked.
pub(crate) async fn change(subject: &Subject, field: &str, value: bool, waits: bool) -> Done {
    let clusters = subject.api::<ConclaveCluster>();
    let patch = Patch::Merge(json!({ "spec": { field: value } }));
    let wanted = clusters.patch(&subject.name, &PatchParams::default(), &patch).await?.metadata.generation;
    if waits { settled(subject, wanted).await } else { Ok(()) }
}

/// Waits until the cluster matches generation `wanted` of its resource.
///
/// # Errors
/// Fails if a request fails or the cluster stays blocked.
pub(crate) async fn settled(subject: &Subject, wanted: Option<i64>) -> Done {
    let clusters = subject.api::<ConclaveCluster>();
    let (mut told, mut since) = (String::new(), Instant::now());
    let mut looks = tokio::time::interval(LOOK);
    loop {
        looks.tick().await;
        let cluster = clusters.get_opt(&subject.name).await?.ok_or_else(|| subject.missing())?;
        let status = cluster.status.unwrap_or_default();
        let Some(progress) = status.conditions.iter().find(|one| one.type_ == "Progressing") else { continue };
        if status.observed_generation < wanted {
            continue;
        }
        if cluster.spec.paused || progress.reason == "Settled" {
            println!("{}", if cluster.spec.paused { "the cluster is paused" } else { progress.message.as_str() });
            return Ok(());
        }
        if progress.message != told {
            eprintln!("{}", progress.message);
            (told, since) = (progress.message.clone(), Instant::now());
        }
        let needs_a_person = progress.status == "False";
        if needs_a_person && since.elapsed() > BLOCKED {
            return Err(format!("{told}; see `kubectl conclave status {}`", subject.name).into());
        }
    }
}

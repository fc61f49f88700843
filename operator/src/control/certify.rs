//! Writes the Secrets that [`certificates`](crate::certificates) chooses, one at a time.

use k8s_openapi::api::core::v1::Secret;
use kube::{
    Api, ResourceExt,
    api::{ListParams, PostParams},
    runtime::events::EventType,
};

use super::{Operator, now_s, ownership::explain, refusal::Refusal};
use crate::{
    certificates::{Next, Standing, credentials, next},
    manifest::{CLUSTER, Names},
    members::loaded,
    observe::Objects,
};

/// Iteration limit. A new cluster needs three writes, and a CA rotation without members needs eight. Each user adds
/// three, like the shared client Secret.
const ROUNDS: usize = 16;

impl Operator {
    /// Writes Secrets until none is pending, and updates `objects` to match.
    ///
    /// # Errors
    /// Fails if the API server rejects a request or manual intervention is needed.
    pub(super) async fn certify(&self, objects: &mut Objects) -> Result<Standing, Refusal> {
        let namespace = objects.cluster.namespace().unwrap_or_default();
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &namespace);
        let mut said = None;
        for _ in 0..ROUNDS + 3 * objects.users.len() {
            match next(objects, &self.domain, now_s(), said.as_ref())? {
                Next::Ask => said = Some(loaded(objects.doors(), credentials(objects, now_s()).as_ref()).await),
                Next::Write { secret, why } => {
                    let name = secret.name_any();
                    let written = match secret.resource_version() {
                        Some(_) => api.replace(&name, &PostParams::default(), &secret).await,
                        None => api.create(&PostParams::default(), &secret).await,
                    };
                    said = None;
                    let written = match explain(&self.client, &*secret, CLUSTER, written).await {
                        Err(refusal) if refusal.is_stale() => {
                            let ours = ListParams::default().labels(&Names::of(&objects.cluster).query());
                            objects.secrets = api.list(&ours).await?.items;
                            continue;
                        }
                        written => written?,
                    };
                    objects.secrets.retain(|old| old.name_any() != name);
                    objects.secrets.push(written);
                    self.metrics.took("SecretWritten");
                    tracing::info!(namespace, secret = name, why, "wrote certificates");
                    let note = format!("{name}: {why}");
                    self.publish(&objects.cluster.metadata, EventType::Normal, "SecretWritten", &note).await;
                }
                Next::Rest(standing) => return Ok(standing),
            }
        }
        Err(Refusal::Stale)
    }
}

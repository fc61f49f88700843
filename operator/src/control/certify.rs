//! Writes the Secrets that [`certificates`](crate::certificates) chooses, one at a time.
//!
//! Every reconciliation of a cluster with TLS starts here. Each round asks [`next`] what to do: write a Secret, ask the
//! members which certificates they have loaded, or stop.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Secret;
use kube::{Api, ResourceExt, api::PostParams, runtime::events::EventType};

use super::{Operator, error::ReconcileError, live, now_s, ownership::check_name_conflict};
use crate::{
    certificates::{CertificateState, Next, credentials, next},
    manifest::CLUSTER,
    members::loaded,
    observe::Objects,
};

/// Iteration limit. A new cluster needs three writes, and a CA rotation without members needs eight. Each user adds
/// three, like the shared client Secret.
const MAX_ROUNDS: usize = 16;

impl Operator {
    /// Writes Secrets until none is pending, and updates `objects` to match. The users in `withheld` get none.
    ///
    /// # Errors
    /// Fails if the API server rejects a request or manual intervention is needed.
    pub(super) async fn reconcile_certificates(
        &self,
        objects: &mut Objects,
        withheld: &BTreeSet<String>,
    ) -> Result<CertificateState, ReconcileError> {
        let mut loaded_by_members = None;
        let mut outdated_copy = None;
        for _ in 0..MAX_ROUNDS + 3 * objects.users.len() {
            match next(objects, &self.domain, now_s(), loaded_by_members.as_ref(), outdated_copy.as_deref(), withheld)?
            {
                Next::QueryMembers => {
                    // This precedes each step of a rotation, which also depends on the copies.
                    outdated_copy = self.deliver(objects).await.outdated;
                    loaded_by_members =
                        Some(loaded(objects.client_urls(), credentials(objects, now_s()).as_ref()).await)
                }
                Next::Write { secret, reason } => {
                    // The members' responses say nothing about the new contents.
                    loaded_by_members = None;
                    match self.write_secret(objects, &secret, reason).await {
                        // The cached Secrets were outdated. Read them from the API server, and decide again.
                        Err(error) if error.is_stale() => {
                            objects.secrets = live::secrets(&self.client, objects).await?
                        }
                        written => written?,
                    }
                }
                Next::Idle(state) => return Ok(state),
            }
        }
        Err(ReconcileError::Stale)
    }

    /// Creates or replaces one of the cluster's Secrets, and updates `objects` to match.
    pub(super) async fn write_secret(
        &self,
        objects: &mut Objects,
        secret: &Secret,
        reason: &str,
    ) -> Result<(), ReconcileError> {
        let namespace = objects.cluster.namespace().unwrap_or_default();
        let api: Api<Secret> = Api::namespaced(self.client.clone(), &namespace);
        let name = secret.name_any();
        let written = match secret.resource_version() {
            Some(_) => api.replace(&name, &PostParams::default(), secret).await,
            None => api.create(&PostParams::default(), secret).await,
        };
        let written = check_name_conflict(&self.client, secret, CLUSTER, written).await?;

        objects.secrets.retain(|old| old.name_any() != name);
        objects.secrets.push(written);
        self.metrics.record_step("SecretWritten");
        tracing::info!(namespace, secret = name, reason, "wrote a Secret");
        let note = format!("{name}: {reason}");
        self.publish_event(&objects.cluster.metadata, EventType::Normal, "SecretWritten", &note).await;
        Ok(())
    }
}

//! Reads Kubernetes' token issuer from the API server, and copies it to the members.

use std::time::{Duration, Instant};

use kube::{Client, ResourceExt};
use serde_json::Value;
use tokio::{sync::Mutex, time::timeout};

use super::{Operator, error::ReconcileError};
use crate::{
    manifest::{self, Issuer, Names},
    observe::Objects,
};

const MAX_AGE: Duration = Duration::from_secs(5);
/// A slow API server must not hold up the repair of members.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The last result, which all clusters share.
#[derive(Default)]
pub(super) struct IssuerCache(Mutex<Option<(Instant, Result<Issuer, String>)>>);

impl IssuerCache {
    async fn get(&self, client: &Client) -> Result<Issuer, String> {
        let mut last = self.0.lock().await;
        if let Some((fetched_at, result)) = &*last
            && fetched_at.elapsed() < MAX_AGE
        {
            return result.clone();
        }
        let result = timeout(FETCH_TIMEOUT, fetch(client)).await.unwrap_or_else(|_| Err("timed out".to_owned()));
        *last = Some((Instant::now(), result.clone()));
        result
    }
}

/// Ignores the document's `jwks_uri`, which is often unreachable from inside Kubernetes.
async fn fetch(client: &Client) -> Result<Issuer, String> {
    let get = async |path: &str| {
        let request = hyper::Request::get(path).body(Vec::new()).map_err(|error| error.to_string())?;
        client.request::<Value>(request).await.map_err(|error| format!("{path}: {}", ReconcileError::from(error)))
    };
    let discovery = get("/.well-known/openid-configuration").await?;
    let key_set = get("/openid/v1/jwks").await?;

    let url = discovery["issuer"].as_str().ok_or("the API server names no issuer")?;
    let keys = key_set["keys"].as_array().filter(|keys| !keys.is_empty()).ok_or("the API server lists no keys")?;
    Ok(Issuer { url: url.to_owned(), keys: keys.clone() })
}

impl Operator {
    /// Updates the issuer's Secret, and `objects` to match. This does not wait for a user to name a ServiceAccount, so
    /// that the first one need not wait for the kubelets. After a failure, members keep the last keys.
    pub(super) async fn publish_issuer(&self, objects: &mut Objects) -> Result<(), ReconcileError> {
        if manifest::setting_for_tokens(&objects.cluster).is_some()
            && !objects.pods.iter().any(manifest::mounts_issuers)
        {
            return Ok(());
        }

        let names = Names::of(&objects.cluster);
        let existing = objects.secret(&names.issuer_secret());
        if let Some(foreign) = existing.filter(|secret| !names.owns(&secret.metadata)) {
            return Err(ReconcileError::NameConflict { kind: "Secret".to_owned(), name: foreign.name_any() });
        }

        let issuer = self.issuer.get(&self.client).await.map_err(ReconcileError::Issuer)?;
        let secret = manifest::issuer_secret(&objects.cluster, existing, &issuer);
        if existing == Some(&secret) {
            return Ok(());
        }
        self.write_secret(objects, &secret, "updated the keys of Kubernetes' token issuer").await
    }
}

//! Finds out whether the API server answers, by asking for the sync's own namespace.
//!
//! The watches cannot tell, because they are also quiet when nothing changes. A refusal counts as no answer: a Pod whose
//! token has expired cannot work either.

use std::time::Duration;

use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, ResourceExt};
use tokio::time::{sleep, timeout};

/// A sync resigns after this time without an answer. It allows for a second request if one is lost.
pub(super) const SILENCE_LIMIT: Duration = Duration::from_secs(15);
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Waits until the API server answers. Returns the UID of the sync's own namespace.
pub(super) async fn until_answered(kubernetes: &kube::Client) -> String {
    let namespace = kubernetes.default_namespace();
    let namespaces = Api::<Namespace>::all(kubernetes.clone());
    loop {
        let error = match timeout(PROBE_TIMEOUT, namespaces.get(namespace)).await {
            Ok(Ok(found)) => return found.uid().unwrap_or_default(),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the API server did not respond in time".to_owned(),
        };
        tracing::warn!(error, namespace, "cannot get the sync's own namespace; retrying");
        sleep(RETRY_DELAY).await;
    }
}

/// Waits until the API server has not answered for [`SILENCE_LIMIT`].
pub(super) async fn until_silent(kubernetes: &kube::Client) {
    let next_answer = || async {
        sleep(PROBE_INTERVAL).await;
        until_answered(kubernetes).await
    };
    while timeout(SILENCE_LIMIT, next_answer()).await.is_ok() {}
}

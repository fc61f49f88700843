//! Identifies the keys that a connection sees, so that a saved plan is never applied to others.

use bytes::Bytes;
use conclave_client::{Endpoint, Session, SessionOptions};
use prost::Message;

use super::{
    Job,
    origin::{cluster_name, is_known_to_have_no_namespace, own_lineage},
};
use crate::{client::Fault, print::quote};

#[derive(Clone, Message)]
pub(super) struct Identity {
    #[prost(uint64, tag = "1")]
    cluster_id: u64,
    /// Tells apart clusters with the same ID ([`conclave_backup::Manifest::lineage`]). etcd has none.
    #[prost(string, repeated, tag = "2")]
    lineage: Vec<String>,
    #[prost(int64, tag = "3")]
    revision: i64,
    /// The prefix that a proxy adds to the keys. `None` if the server does not tell.
    #[prost(bytes = "bytes", optional, tag = "4")]
    namespace: Option<Bytes>,
    /// These stand in for a namespace that is unknown.
    #[prost(string, repeated, tag = "5")]
    endpoints: Vec<String>,
}

impl Identity {
    pub(super) async fn of(job: &Job) -> Result<Self, Fault> {
        let header = job.try_read_at(/* revision */ 0).await?;
        let is_direct = is_known_to_have_no_namespace(job).await?;
        Ok(Self {
            cluster_id: header.cluster_id,
            lineage: own_lineage(job).await?,
            revision: header.revision,
            namespace: if is_direct { Some(Bytes::new()) } else { proxy_namespace(job).await },
            endpoints: job.client.config.targets.iter().map(Endpoint::authority).collect(),
        })
    }

    /// Describes why a plan that was saved with this identity does not fit the `connected` one.
    pub(super) fn difference(&self, connected: &Self) -> Option<String> {
        if self.cluster_id != connected.cluster_id {
            let [saved, connected] = [self.cluster_id, connected.cluster_id].map(cluster_name);
            return Some(format!("it is for the cluster {saved}, not {connected}"));
        }
        let has_lineages = !self.lineage.is_empty() && !connected.lineage.is_empty();
        if has_lineages && !overlap(&self.lineage, &connected.lineage) {
            return Some(
                "it is for another cluster, with the same ID but none of the same data directories".to_owned(),
            );
        }
        if self.revision > connected.revision {
            let (saved, connected) = (self.revision, connected.revision);
            return Some(format!(
                "it is for a cluster that had reached revision {saved}, but this one has {connected}"
            ));
        }

        let describe = |namespace: &Option<Bytes>| match namespace {
            Some(namespace) if namespace.is_empty() => "no namespace".to_owned(),
            Some(namespace) => format!("the namespace {}", quote(namespace)),
            None => "an unknown namespace".to_owned(),
        };
        let is_same = match (&self.namespace, &connected.namespace) {
            (Some(saved), Some(connected)) => saved == connected,
            (Some(known), None) | (None, Some(known)) if known.is_empty() => false,
            _ => overlap(&self.endpoints, &connected.endpoints),
        };
        let [saved, connected] = [&self.namespace, &connected.namespace].map(describe);
        let endpoints = self.endpoints.join(",");
        (!is_same)
            .then(|| format!("it was saved through {endpoints} with {saved}, and this connection has {connected}"))
    }
}

fn overlap(first: &[String], second: &[String]) -> bool {
    first.iter().any(|item| second.contains(item))
}

/// Only a session learns the namespace, and only from Conclave's proxy. A full store refuses new sessions.
async fn proxy_namespace(job: &Job) -> Option<Bytes> {
    let client = job.client.config.connect().await.ok()?;
    let session = Session::begin(&client, SessionOptions::default()).await.ok()?;
    let namespace = session.key_prefix();
    session.close().await;
    Some(namespace).filter(|namespace| !namespace.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_namespace_needs_a_common_endpoint() {
        let identity = |namespace: Option<&'static str>, endpoint: &str| Identity {
            namespace: namespace.map(Bytes::from),
            endpoints: vec![endpoint.to_owned()],
            ..Identity::default()
        };
        for (saved, connected, endpoint, fits) in [
            (Some(""), Some(""), "other", true),
            (Some("a/"), Some("a/"), "other", true),
            (Some("a/"), Some("b/"), "same", false),
            (Some(""), None, "same", false),
            (None, Some("a/"), "same", true),
            (None, None, "same", true),
            (None, None, "other", false),
        ] {
            let difference = identity(saved, "same").difference(&identity(connected, endpoint));
            assert_eq!(difference.is_none(), fits, "{saved:?}, {connected:?}, {endpoint}: {difference:?}");
        }
    }

    #[test]
    fn a_cluster_that_went_back_is_another_one() {
        let [earlier, later] =
            [7, 8].map(|revision| Identity { revision, namespace: Some("".into()), ..Default::default() });
        assert!(earlier.difference(&later).is_none() && later.difference(&earlier).is_some());
    }
}

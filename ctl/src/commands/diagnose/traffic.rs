//! Watches changes and counts them by key.

use std::collections::HashMap;

use bytes::Bytes;
use conclave_proto::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::{
    client::{Client, Deadline, Fault},
    commands::stub,
};

/// All keys there are.
pub(in crate::commands) const ALL_KEYS: (Bytes, Bytes) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));

/// Maximum distinct keys tracked. Others count only towards the total.
const KEYS: usize = 100_000;

/// Changes by key.
#[derive(Clone, Debug, Default)]
pub(in crate::commands) struct Tally {
    /// Duration of the sample.
    pub(in crate::commands) seconds: f64,
    pub(in crate::commands) all: u64,
    /// Revision of the latest change.
    pub(in crate::commands) revision: i64,
    by_key: HashMap<Bytes, u64>,
}

impl Tally {
    pub(in crate::commands) fn add(&mut self, key: Bytes) {
        self.all += 1;
        if self.by_key.len() < KEYS || self.by_key.contains_key(&key) {
            *self.by_key.entry(key).or_default() += 1;
        }
    }

    /// Returns the most changed keys, in descending order.
    pub(in crate::commands) fn keys(&self, max: usize) -> Vec<(Bytes, u64)> {
        top(self.by_key.iter().map(|(key, count)| (key.clone(), *count)), max)
    }

    /// Like `keys`, but grouped by the prefix through the last `/`, or by the whole key if it has none.
    pub(in crate::commands) fn prefixes(&self, max: usize) -> Vec<(Bytes, u64)> {
        let mut dirs: HashMap<Bytes, u64> = HashMap::new();
        for (key, count) in &self.by_key {
            let end = key.iter().rposition(|byte| *byte == b'/').map_or(key.len(), |last| last + 1);
            *dirs.entry(key.slice(..end)).or_default() += count;
        }
        top(dirs, max)
    }
}

/// Breaks ties by name, to keep a live view stable.
fn top(counts: impl IntoIterator<Item = (Bytes, u64)>, max: usize) -> Vec<(Bytes, u64)> {
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_unstable_by(|(a, x), (b, y)| y.cmp(x).then_with(|| a.cmp(b)));
    counts.truncate(max);
    counts
}

/// A watch of a range of keys.
pub(in crate::commands) struct Traffic {
    responses: Streaming<pb::WatchResponse>,
    /// Keeps the stream open.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl Traffic {
    /// # Errors
    /// Fails if no member responds or the user cannot read the whole range.
    pub(in crate::commands) async fn open(
        client: &mut Client,
        (key, range_end): (Bytes, Bytes),
        deadline: Deadline,
    ) -> Result<Self, Fault> {
        let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
        let channel = client.connected(deadline).await?;
        let (requests, queue) = mpsc::channel(1);
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request).await.expect("the queue is new");
        let request = client.request(ReceiverStream::new(queue), Deadline::NEVER);
        let mut stub = stub!(WatchClient, channel, client.config.max_recv);
        let opened = deadline.limit(async {
            let mut responses = stub.watch(request).await?.into_inner();
            let first = responses.message().await?.unwrap_or_default();
            if first.canceled { Err(tonic::Status::permission_denied(first.cancel_reason)) } else { Ok(responses) }
        });
        let responses =
            opened.await.unwrap_or_else(|| Err(tonic::Status::deadline_exceeded("timed out waiting for a response")));
        Ok(Self { responses: responses.map_err(Fault::Status)?, _requests: requests })
    }

    /// Waits for changes and counts them. Returns false if the watch has ended. Cancel-safe.
    pub(in crate::commands) async fn next(&mut self, tally: &mut Tally) -> bool {
        match self.responses.message().await {
            Ok(Some(response)) if !response.canceled => {
                for kv in response.events.into_iter().filter_map(|event| event.kv) {
                    tally.revision = tally.revision.max(kv.mod_revision);
                    tally.add(kv.key);
                }
                true
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(counts: &[(Bytes, u64)]) -> Vec<(&str, u64)> {
        counts.iter().map(|(key, count)| (std::str::from_utf8(key).unwrap_or("?"), *count)).collect()
    }

    #[test]
    fn keys_and_their_prefixes_are_counted() {
        let mut tally = Tally::default();
        for key in ["/a/x", "/b/y", "/a/x", "/a/z", "plain"] {
            tally.add(Bytes::from_static(key.as_bytes()));
        }
        assert_eq!(tally.all, 5);
        assert_eq!(texts(&tally.keys(2)), [("/a/x", 2), ("/a/z", 1)]);
        assert_eq!(texts(&tally.prefixes(9)), [("/a/", 3), ("/b/", 1), ("plain", 1)]);
    }
}

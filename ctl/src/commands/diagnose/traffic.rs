//! Watches a range of keys, and counts the events in a `Tally`, which holds the number of changes by key.
//!
//! `doctor` and `top` use this to find the keys that change most. `bench watch` uses it to wait for the event of a put.

use bytes::Bytes;
use conclave_wire::etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::Tally;
use crate::client::{Client, Deadline, Fault, stub};

/// The `key` and `range_end` that select every key.
pub(in crate::commands) const ALL_KEYS: (Bytes, Bytes) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));

/// A watch of a range of keys.
pub(in crate::commands) struct ChangeStream {
    responses: Streaming<pb::WatchResponse>,
    /// Keeps the stream open.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

impl ChangeStream {
    /// Starts a watch for future changes, and waits until the member has confirmed it.
    ///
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

        // The first response confirms the watch, or cancels it.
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
                    // The key is a slice of the response, and would keep its values in memory.
                    tally.add(Bytes::copy_from_slice(&kv.key));
                }
                true
            }
            _ => false,
        }
    }
}

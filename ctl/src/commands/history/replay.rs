//! Reads the events of past revisions with a watch.

use std::{ops::RangeInclusive, time::Duration};

use bytes::Bytes;
use conclave_wire::{
    etcdserverpb::{self as pb, watch_client::WatchClient, watch_request::RequestUnion},
    mvccpb::{KeyValue, event::EventType},
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::client::{Client, Deadline, Fault, stub};

/// Interval between watch progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(20);

/// Passes the events of a range of keys in `revisions` to `visit`, oldest first. Returns `None` once it has passed them
/// all, or the compaction revision if a revision that it needs was compacted.
///
/// A watch does not say when it has replayed the past. So this keeps requesting progress notifications, and ends with
/// one that has reached the last revision, or with an event after that.
pub(in crate::commands) async fn replay(
    client: &mut Client,
    range: (Bytes, Bytes),
    revisions: RangeInclusive<i64>,
    mut visit: impl FnMut(EventType, KeyValue),
) -> Result<Option<i64>, Fault> {
    let (from, until) = revisions.into_inner();
    let timed_out = Fault::Deadline { connect_error: None };
    let (requests, mut responses) = watch(client, range, from).await?;
    let mut ticker = tokio::time::interval(PROGRESS_INTERVAL);
    let limit = client.config.command_timeout;
    let mut timeout = Box::pin(tokio::time::sleep(limit));

    loop {
        let response = tokio::select! {
            response = responses.message() => response.map_err(Fault::Status)?,
            _ = ticker.tick() => {
                // If the queue is full, the next tick retries.
                let query = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _ = requests.try_send(pb::WatchRequest { request_union: Some(query) });
                continue;
            }
            () = &mut timeout => return Err(timed_out),
        };
        let Some(response) = response else { return Err(timed_out) };
        timeout.as_mut().reset(tokio::time::Instant::now() + limit);

        if response.canceled {
            return match response.compact_revision {
                0 => Err(Fault::Rejected(response.cancel_reason)),
                compacted => Ok(Some(compacted)),
            };
        }

        // A progress notification shows that all events up to its revision have arrived.
        let reached = response.header.unwrap_or_default().revision;
        if response.events.is_empty() && !response.created && reached >= until {
            return Ok(None);
        }

        for event in response.events {
            let kind = event.r#type();
            let kv = event.kv.unwrap_or_default();
            if kv.mod_revision > until {
                return Ok(None);
            }
            visit(kind, kv);
        }
    }
}

async fn watch(
    client: &mut Client,
    (key, range_end): (Bytes, Bytes),
    start_revision: i64,
) -> Result<(mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>), Fault> {
    let deadline = client.deadline();
    let channel = client.connected(deadline).await?;
    let (requests, queue) = mpsc::channel(1);
    // With fragments, a revision that deleted a million keys need not fit in memory.
    let create = pb::WatchCreateRequest { key, range_end, start_revision, fragment: true, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    requests.try_send(create).expect("the queue is new");
    let request = client.request(ReceiverStream::new(queue), Deadline::NEVER);
    let mut stub = stub!(WatchClient, channel, client.config.max_recv);
    let opened = deadline.limit(stub.watch(request)).await.ok_or(Fault::Deadline { connect_error: None })?;
    Ok((requests, opened.map_err(Fault::Status)?.into_inner()))
}

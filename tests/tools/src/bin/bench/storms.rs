//! Misbehaving clients. Their rate is fixed: they share cores with the members, so at full speed the benchmark would
//! measure the scheduler.

use std::{any::Any, convert::Infallible, time::Duration};

use anyhow::Result;
use conclave_tests::client::{Client, WatchResponses};
use conclave_wire::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::{io::AsyncWriteExt, net::TcpStream, sync::mpsc::Sender, task::JoinSet, time::MissedTickBehavior};
use tonic::transport::Channel;

/// Ten actions per tick, or 1,000 per second.
const TICK: Duration = Duration::from_millis(10);
const ACTIONS_PER_TICK: i64 = 10;
/// Connections that a flood keeps open; and streams that do not read.
const HELD: usize = 5_000;
const STALLED: i64 = 1_000;

#[derive(Clone, Copy, Debug)]
pub(super) enum Storm {
    SlowReaders,
    Watches,
    Leases,
    Connections,
}

impl Storm {
    pub(super) const ALL: [(Self, &str); 4] = [
        (Self::SlowReaders, "1,000 watch streams on all keys stop reading"),
        (Self::Watches, "1,000 watches per second are created and cancelled"),
        (Self::Leases, "1,000 leases per second are granted and expire"),
        (Self::Connections, "1,000 connections per second are opened, 5,000 held"),
    ];

    pub(super) async fn run(self, url: String) -> Result<Infallible> {
        let client = Client::connect(&url).await?;
        let (mut heartbeats, mut grants) = (tokio::time::interval(TICK), JoinSet::new());
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (requests, mut responses) = client.watch_stream();
        let mut held = std::collections::VecDeque::<Box<dyn Any + Send>>::new();
        let mut number = 0;
        loop {
            number += 1;
            if number % ACTIONS_PER_TICK == 0 {
                heartbeats.tick().await;
            }
            match self {
                Self::SlowReaders if number <= STALLED => {
                    // Use HTTP/2's default window, so that unread data stays on the server.
                    let endpoint = Channel::from_shared(url.clone())?.initial_stream_window_size(65_535);
                    let (requests, mut responses) = Client::from_channel(endpoint.connect().await?).watch_stream();
                    watch(&requests, &mut responses, "\0", number).await?;
                    held.push_back(Box::new((requests, responses)));
                }
                Self::SlowReaders => {}
                Self::Watches => {
                    watch(&requests, &mut responses, "~", number).await?;
                    let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: number });
                    requests.send(pb::WatchRequest { request_union: Some(cancel) }).await?;
                    responses.message().await?;
                }
                Self::Leases => {
                    let mut lease = client.lease.clone();
                    grants.spawn(async move { lease.lease_grant(pb::LeaseGrantRequest { ttl: 2, id: 0 }).await });
                    std::iter::from_fn(|| grants.try_join_next()).try_for_each(|done| anyhow::Ok(done?.map(drop)?))?;
                }
                Self::Connections => {
                    let mut stream = TcpStream::connect(url.trim_start_matches("http://")).await?;
                    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").await?;
                    held.push_front(Box::new(stream));
                    held.truncate(HELD);
                }
            }
        }
    }
}

/// Watches all keys starting at `from`.
async fn watch(
    requests: &Sender<pb::WatchRequest>,
    responses: &mut WatchResponses,
    from: &'static str,
    watch_id: i64,
) -> Result<()> {
    let create = pb::WatchCreateRequest { key: from.into(), range_end: "\0".into(), watch_id, ..Default::default() };
    requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).await?;
    responses.message().await?;
    Ok(())
}

//! Simulates a request for a waiter that arrives after the grant. The real race is too rare for a test.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use anyhow::{Context, Result};
use conclave_tests::cluster::eventually;
use conclave_wire::conclave::v1::{LeaveRequest, LockSessionResponse, lock_event::State};
use prost::Message;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp},
};

/// Relays connections to a member, and turns each request for a holder into one for a waiter.
pub(super) struct Relay {
    pub(super) url: String,
    changed_requests: Arc<AtomicUsize>,
}

impl Relay {
    pub(super) async fn start(member: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let relay = Self { url: format!("http://{}", listener.local_addr()?), changed_requests: Arc::default() };
        let counter = Arc::clone(&relay.changed_requests);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, member, Arc::clone(&counter)));
            }
        });
        Ok(relay)
    }

    pub(super) async fn wait_for_request(&self) -> Result<()> {
        eventually("a request", async || (self.changed_requests.load(SeqCst) > 0).then_some(()).context("none")).await
    }
}

async fn serve(client: TcpStream, member: SocketAddr, counter: Arc<AtomicUsize>) -> io::Result<()> {
    let (mut from_client, to_client) = client.into_split();
    let (from_member, mut to_member) = TcpStream::connect(member).await?.into_split();
    tokio::try_join!(io::copy(&mut from_client, &mut to_member), rewrite(from_member, to_client, &counter)).map(drop)
}

async fn rewrite(mut from: tcp::OwnedReadHalf, mut to: tcp::OwnedWriteHalf, counter: &AtomicUsize) -> io::Result<()> {
    let [for_holder, for_waiter] = [State::Held, State::Waiting].map(|state| {
        let leave = Some(LeaveRequest { id: 1, state: state.into() });
        LockSessionResponse { leave, ..Default::default() }.encode_to_vec()
    });

    // The buffer holds all that a member sends at once, so no read ends within a message.
    let mut buffer = vec![0; 1 << 16];
    while let length @ 1.. = from.read(&mut buffer).await? {
        let chunk = &mut buffer[..length];
        while let Some(start) = chunk.windows(for_holder.len()).position(|bytes| bytes == for_holder) {
            chunk[start..][..for_waiter.len()].copy_from_slice(&for_waiter);
            counter.fetch_add(1, SeqCst);
        }
        to.write_all(chunk).await?;
    }
    Ok(())
}

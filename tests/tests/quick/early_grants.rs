//! A release lets the next waiter in before it commits only if no write under the lock can still be applied.

use anyhow::{Result, ensure};
use conclave_client::{Error, Options, Session, SessionOptions};
use conclave_tests::{client::in_time, cluster::Cluster, process::Kind};
use conclave_wire::conclave::v1::{LockSessionRequest, ReleaseLock, lock_session_request::Request};
use prost::Message;
use tokio::{
    io::{self, AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
};

/// Relays connections to `member`, and appends all that the clients send to `sent`.
async fn record(listener: TcpListener, member: String, sent: watch::Sender<Vec<u8>>) -> io::Result<()> {
    let mut connections = JoinSet::<io::Result<()>>::new();
    loop {
        let (mut from_client, mut to_client) = listener.accept().await?.0.into_split();
        let (mut from_member, mut to_member) = TcpStream::connect(&member).await?.into_split();
        let sent = sent.clone();
        connections.spawn(async move { io::copy(&mut from_member, &mut to_client).await.map(drop) });
        connections.spawn(async move {
            let mut chunk = vec![0; 1 << 16];
            while let length @ 1.. = from_client.read(&mut chunk).await? {
                sent.send_modify(|bytes| bytes.extend(&chunk[..length]));
                to_member.write_all(&chunk[..length]).await?;
            }
            Ok(())
        });
    }
}

/// Returns whether `bytes` hold the gRPC message that releases a session's first lock in this way.
fn has_release(bytes: &[u8], writes_completed: bool) -> bool {
    let request = LockSessionRequest {
        request: Some(Request::Release(ReleaseLock { id: 1, writes_completed })),
        ..Default::default()
    };
    // Before a short message, gRPC's prefix is four zeros and the length.
    let message = [vec![0; 4], request.encode_length_delimited_to_vec()].concat();
    bytes.windows(message.len()).any(|window| window == message)
}

#[tokio::test]
async fn a_refused_write_counts_as_unresolved_because_it_may_be_a_retry() -> Result<()> {
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let (sender, sent) = watch::channel(Vec::new());
    tokio::spawn(record(listener, cluster.urls()[0].replace("http://", ""), sender));
    let client = Options::new([url]).connect().await?;

    for (key, is_accepted) in [("key", true), ("", false)] {
        let start = sent.borrow().len();
        let session = Session::begin(&client, SessionOptions::default()).await?;
        let guard = in_time("the lock", session.mutex("l").lock()).await??;
        let outcome = guard.put(key, "").await;
        ensure!(matches!((&outcome, is_accepted), (Ok(_), true) | (Err(Error::Refused { .. }), false)), "{outcome:?}");

        guard.release().await?;
        ensure!(has_release(&sent.borrow()[start..], is_accepted), "the wrong release after {outcome:?}");
    }
    Ok(())
}

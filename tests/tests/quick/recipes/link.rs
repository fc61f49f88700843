//! A proxy between client and server that injects failures on request.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::SeqCst},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpListener, TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, watch},
};

/// Length of the HTTP/2 client preface.
const PREFACE: usize = 24;
/// Frames begin with nine bytes: three for the length of the rest, one for the type, one for flags.
const FRAME_HEAD: usize = 9;
/// The frame type that starts requests and responses.
const HEADERS: u8 = 1;
const DATA: u8 = 0;
/// The position of the first protobuf tag in a DATA frame, and the tag of `LockSessionRequest.acquire`.
const FIRST_TAG: usize = FRAME_HEAD + 5;
const ACQUIRE_TAG: u8 = 0x22;
/// On the last frame of a request.
const END_STREAM: u8 = 1;

#[derive(Clone)]
pub(crate) struct Link {
    pub(crate) endpoint: String,
    wires: Arc<Wires>,
}

#[derive(Default)]
struct Wires {
    /// Incremented to close all connections.
    cuts: watch::Sender<u64>,
    is_down: AtomicBool,
    loses_response: AtomicBool,
    delays_request: AtomicBool,
    delivers: Notify,
    delivered: Notify,
}

impl Link {
    pub(crate) async fn to(endpoint: &str) -> Self {
        let server = endpoint.trim_start_matches("http://").to_owned();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let wires = Arc::<Wires>::default();
        let link = Self { endpoint, wires: Arc::clone(&wires) };
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if !wires.is_down.load(SeqCst)
                    && let Ok(server) = TcpStream::connect(&server).await
                {
                    tokio::spawn(Arc::clone(&wires).join(client, server));
                }
            }
        });
        link
    }

    /// Closes all connections, and closes new ones until the link is restored.
    pub(crate) fn disconnect(&self) {
        self.wires.is_down.store(true, SeqCst);
        self.wires.cuts.send_modify(|cuts| *cuts += 1);
    }

    pub(crate) fn reconnect(&self) {
        self.wires.is_down.store(false, SeqCst);
    }

    /// Drops the next response and its connection, after the server has executed the request.
    pub(crate) fn lose_response(&self) {
        self.wires.loses_response.store(true, SeqCst);
    }

    /// Returns whether the response is still to be dropped.
    pub(crate) fn will_lose_response(&self) -> bool {
        self.wires.loses_response.load(SeqCst)
    }

    /// Holds back the next request and closes its sender's connection.
    pub(crate) fn delay_request(&self) {
        self.wires.delays_request.store(true, SeqCst);
    }

    /// Delivers the held request and waits until the server has handled it.
    pub(crate) async fn deliver_request(&self) {
        assert!(!self.wires.delays_request.load(SeqCst), "there was no request");
        self.wires.delivers.notify_one();
        self.wires.delivered.notified().await;
    }
}

impl Wires {
    async fn join(self: Arc<Self>, client: TcpStream, server: TcpStream) {
        let mut cuts = self.cuts.subscribe();
        client.set_nodelay(true).unwrap();
        server.set_nodelay(true).unwrap();
        let (mut request, mut responses) = client.into_split();
        let (mut responded, mut questions) = server.into_split();
        let delayed = tokio::select! {
            delayed = self.send_request(&mut request, &mut questions) => delayed,
            () = self.forward_responses(&mut responded, &mut responses) => None,
            _ = cuts.changed() => None,
        };
        drop((request, responses));
        let Some(delayed) = delayed else { return };
        self.delivers.notified().await;
        questions.write_all(&delayed).await.unwrap();
        while frame(&mut responded).await.is_some_and(|frame| frame[3] != delayed[3]) {}
        self.delivered.notify_one();
    }

    /// Forwards requests until the connection ends, or returns the request to hold back.
    async fn send_request(&self, from: &mut OwnedReadHalf, to: &mut OwnedWriteHalf) -> Option<Vec<u8>> {
        let mut preface = [0; PREFACE];
        from.read_exact(&mut preface).await.ok()?;
        to.write_all(&preface).await.ok()?;
        loop {
            let mut request = frame(from).await?;
            if has_acquisition(&request) && self.delays_request.swap(false, SeqCst) {
                return Some(request);
            }
            if request[3] == HEADERS && self.delays_request.swap(false, SeqCst) {
                let mut flags = request[4];
                while flags & END_STREAM == 0 {
                    let rest = frame(from).await?;
                    // Other frames use the same bit for an acknowledgment.
                    if rest[3] == DATA {
                        flags = rest[4];
                    }
                    request.extend(rest);
                }
                return Some(request);
            }
            to.write_all(&request).await.ok()?;
        }
    }

    /// Forwards responses until the connection ends or one is dropped.
    async fn forward_responses(&self, from: &mut OwnedReadHalf, to: &mut OwnedWriteHalf) {
        while let Some(response) = frame(from).await {
            let is_lost = response[3] == HEADERS && self.loses_response.swap(false, SeqCst);
            if is_lost || to.write_all(&response).await.is_err() {
                return;
            }
        }
    }
}

/// An acquisition is a message on the session's stream, and may share its frame with a heartbeat. Both are under 256 bytes.
fn has_acquisition(frame: &[u8]) -> bool {
    let tags = std::iter::successors(Some(FIRST_TAG), |tag| Some(tag + usize::from(*frame.get(tag - 1)?) + 5));
    frame[3] == DATA && tags.map_while(|tag| frame.get(tag)).any(|tag| *tag == ACQUIRE_TAG)
}

async fn frame(from: &mut OwnedReadHalf) -> Option<Vec<u8>> {
    let mut head = [0; FRAME_HEAD];
    from.read_exact(&mut head).await.ok()?;
    let mut frame = head.to_vec();
    frame.resize(FRAME_HEAD + u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize, 0);
    from.read_exact(&mut frame[FRAME_HEAD..]).await.ok()?;
    Some(frame)
}

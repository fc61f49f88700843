//! A raw client that shows every frame. It never pings or reconnects by itself.

use std::{io::ErrorKind, net::SocketAddr};

use anyhow::{Context, Result, ensure};
use conclave_zookeeper::codec::{EVENT_XID, Reader, Writer};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::TcpStream,
};

use super::request::Request;
use crate::client::in_time;

/// A reply or a watch event.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply {
    pub xid: i32,
    pub zxid: i64,
    pub code: i32,
    pub body: Vec<u8>,
}

/// A session and its current connection.
#[derive(Debug)]
pub struct Session {
    /// Zero if the server reported the session as expired.
    pub id: i64,
    pub password: Vec<u8>,
    pub timeout_ms: i32,
    /// The highest zxid of any reply.
    pub last_zxid: i64,
    stream: BufReader<TcpStream>,
    last_xid: i32,
}

impl Session {
    /// Opens a session with the longest timeout that the server allows.
    pub async fn open(address: SocketAddr) -> Result<Self> {
        Self::connect(address, (0, &[0; 16]), i32::MAX, 0).await
    }

    /// Resumes this session on a new connection.
    pub async fn resume(&self, address: SocketAddr) -> Result<Self> {
        Self::connect(address, (self.id, &self.password), self.timeout_ms, self.last_zxid).await
    }

    /// Sends a handshake. Fails if the server closes the connection without a response.
    pub async fn connect(
        address: SocketAddr,
        (id, password): (i64, &[u8]),
        timeout_ms: i32,
        last_zxid: i64,
    ) -> Result<Self> {
        let (stream, mut handshake) = (BufReader::new(TcpStream::connect(address).await?), Vec::new());
        stream.get_ref().set_nodelay(true)?;
        Writer(&mut handshake)
            .frame(|out| out.i32(0).i64(last_zxid).i32(timeout_ms).i64(id).buffer(Some(password)).bool(false));
        let mut session = Self { id, password: Vec::new(), timeout_ms, last_zxid, stream, last_xid: 0 };
        session.send_bytes(&handshake).await?;
        let response = session.frame().await?.context("the handshake was refused")?;
        let mut fields = Reader::new(&response);
        ensure!(fields.i32()? == 0, "unknown protocol version");
        (session.timeout_ms, session.id) = (fields.i32()?, fields.i64()?);
        session.password = fields.buffer()?.context("null password")?.to_vec();
        ensure!(session.password.len() == 16 && fields.rest() == [0], "{response:?}");
        Ok(session)
    }

    pub async fn send_bytes(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(in_time("space in the socket", self.stream.write_all(bytes)).await??)
    }

    /// Sends requests in one write, without waiting for replies.
    pub async fn send(&mut self, requests: &[Request]) -> Result<()> {
        let mut bytes = Vec::new();
        for request in requests {
            self.last_xid += 1;
            Writer(&mut bytes).frame(|out| out.i32(self.last_xid).i32(request.opcode.number()).raw(&request.body));
        }
        self.send_bytes(&bytes).await
    }

    /// Closes the sending side of the connection.
    pub async fn shut_down(&mut self) -> Result<()> {
        Ok(self.stream.shutdown().await?)
    }

    /// Returns the next reply or event, or `None` if the connection is closed. Fails if the zxid goes back.
    pub async fn receive(&mut self) -> Result<Option<Reply>> {
        let Some(frame) = self.frame().await? else { return Ok(None) };
        let mut fields = Reader::new(&frame);
        let reply =
            Reply { xid: fields.i32()?, zxid: fields.i64()?, code: fields.i32()?, body: fields.rest().to_vec() };
        ensure!(reply.zxid <= 0 || reply.zxid >= self.last_zxid, "{reply:?} follows zxid {}", self.last_zxid);
        if reply.xid != EVENT_XID {
            self.last_zxid = self.last_zxid.max(reply.zxid);
        }
        Ok(Some(reply))
    }

    /// Returns the xid of the next frame, and leaves the frame unread.
    pub async fn peek_xid(&mut self) -> Result<i32> {
        let mut header = Reader::new(in_time("frame", self.stream.fill_buf()).await??);
        let _length = header.i32()?;
        Ok(header.i32()?)
    }

    /// Sends a request and returns its reply. Fails if an event arrives first.
    pub async fn call(&mut self, request: &Request) -> Result<Reply> {
        self.send(std::slice::from_ref(request)).await?;
        let reply = self.receive().await?.with_context(|| format!("the connection closed after {request:?}"))?;
        ensure!(reply.xid != EVENT_XID, "unexpected event {reply:?}");
        Ok(reply)
    }

    /// Like [`Self::call`], but requires success and returns the body.
    pub async fn succeed(&mut self, request: &Request) -> Result<Vec<u8>> {
        let reply = self.call(request).await?;
        ensure!(reply.code == 0, "{request:?} failed with {}", reply.code);
        Ok(reply.body)
    }

    /// Requires the server to close the connection without sending more.
    pub async fn expect_closed(&mut self) -> Result<()> {
        let received = self.receive().await?;
        ensure!(received.is_none(), "expected the end of the connection, but received {received:?}");
        Ok(())
    }

    async fn frame(&mut self) -> Result<Option<Vec<u8>>> {
        let read = async {
            let mut frame = vec![0; self.stream.read_u32().await? as usize];
            self.stream.read_exact(&mut frame).await.map(|_| frame)
        };
        match in_time("frame", read).await? {
            Err(error) if matches!(error.kind(), ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => Ok(None),
            frame => Ok(Some(frame?)),
        }
    }
}

//! A frame-level HTTP/2 client for testing ping rates, settings, GOAWAY and abusive traffic, which client libraries
//! hide.

use std::{
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};

use crate::client::TIMEOUT;

/// Types of frames (RFC 9113, 6).
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;
/// Flags that end a header block and a stream.
pub const END_HEADERS: u8 = 4;
pub const END_STREAM: u8 = 1;
/// Acknowledges a SETTINGS or PING frame.
const ACK: u8 = 1;

/// `SETTINGS_MAX_CONCURRENT_STREAMS`
const MAX_CONCURRENT_STREAMS: u16 = 3;

/// One frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

/// Encodes a frame.
#[must_use]
pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("a frame has less than 16 MiB");
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Encodes gRPC request headers without the dynamic table or Huffman coding (RFC 7541, 6).
#[must_use]
pub fn headers(path: &str) -> Vec<u8> {
    const POST_OVER_HTTP: [u8; 2] = [0x83, 0x86];
    let text = |text: &str| [&[u8::try_from(text.len()).expect("short")][..], text.as_bytes()].concat();
    let (path, kind) = ([&[4][..], &text(path)].concat(), [&[0x0f, 0x10][..], &text("application/grpc")].concat());
    [&POST_OVER_HTTP[..], &path, &kind].concat()
}

/// Why a server ended a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GoAway {
    pub last_stream: u32,
    pub code: u32,
    pub text: String,
}

/// A connection whose client preface has been sent.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
}

impl Connection {
    /// # Errors
    /// Fails if the server is unreachable.
    pub fn open(server: SocketAddr) -> Result<Self> {
        let mut stream = TcpStream::connect(server)?;
        stream.set_nodelay(true)?;
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")?;
        let mut connection = Self { stream };
        connection.set_timeout(TIMEOUT)?;
        connection.send(SETTINGS, 0, 0, &[])?;
        Ok(connection)
    }

    /// # Errors
    /// If the connection is closed.
    pub fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Result<()> {
        self.write(&frame(kind, flags, stream, payload))
    }

    /// Sends raw bytes, such as several frames or a partial one.
    ///
    /// # Errors
    /// Fails if the connection is closed or the write times out.
    pub fn write(&mut self, bytes: &[u8]) -> Result<()> {
        Ok(self.stream.write_all(bytes)?)
    }

    /// Sets the read and write timeouts.
    ///
    /// # Errors
    /// Fails if the socket is invalid.
    pub fn set_timeout(&mut self, timeout: Duration) -> Result<()> {
        self.stream.set_read_timeout(Some(timeout))?;
        Ok(self.stream.set_write_timeout(Some(timeout))?)
    }

    /// Reads the next frame, or `None` at EOF.
    ///
    /// # Errors
    /// Fails on timeout.
    pub fn frame(&mut self) -> Result<Option<Frame>> {
        let mut head = [0; 9];
        if self.stream.read(&mut head[..1]).context("no frame")? == 0 {
            return Ok(None);
        }
        self.stream.read_exact(&mut head[1..])?;
        let [a, b, c, kind, flags, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
        self.stream.read_exact(&mut payload)?;
        Ok(Some(Frame { kind, flags, stream: u32::from_be_bytes(stream), payload }))
    }

    /// Reads on to a frame of this type.
    ///
    /// # Errors
    /// If the connection ends before.
    pub fn until(&mut self, kind: u8) -> Result<Frame> {
        loop {
            match self.frame()? {
                Some(frame) if frame.kind == kind => return Ok(frame),
                Some(_) => {}
                None => bail!("the connection ended before a frame of type {kind}"),
            }
        }
    }

    /// Pings, and waits for the acknowledgement.
    ///
    /// # Errors
    /// If there is none.
    pub fn ping(&mut self) -> Result<()> {
        self.send(PING, 0, 0, &[7; 8])?;
        let pong = self.until(PING)?;
        ensure!(pong.flags == ACK && pong.payload == [7; 8], "{pong:?}");
        Ok(())
    }

    /// # Errors
    /// Fails if the connection closes without a GOAWAY.
    pub fn goaway(&mut self) -> Result<GoAway> {
        let payload = self.until(GOAWAY)?.payload;
        let number = |at: usize| -> Result<u32> {
            let bytes = payload.get(at..at + 4).context("GOAWAY is shorter than eight bytes")?;
            Ok(u32::from_be_bytes(bytes.try_into()?))
        };
        let text = String::from_utf8(payload.get(8..).unwrap_or_default().to_vec())?;
        Ok(GoAway { last_stream: number(0)?, code: number(4)?, text })
    }

    /// Returns the server's stream limit, or `None` if unlimited.
    ///
    /// # Errors
    /// Fails if no SETTINGS frame arrives.
    pub fn max_concurrent_streams(&mut self) -> Result<Option<u32>> {
        let settings = self.until(SETTINGS)?.payload;
        let found =
            settings.as_chunks::<6>().0.iter().find(|setting| setting[..2] == MAX_CONCURRENT_STREAMS.to_be_bytes());
        found.map(|setting| Ok(u32::from_be_bytes(setting[2..].try_into()?))).transpose()
    }
}

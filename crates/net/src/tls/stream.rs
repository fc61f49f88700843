//! An established TLS connection, which ends when the other side's certificate is revoked or loses its CA.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use rustls::CommonState;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
    time::{Sleep, sleep},
};
use tokio_rustls::TlsStream;

use super::withdrawal::RevocationCheck;

/// How soon a connection without traffic notices a revocation.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// A client or server TLS stream. Every read and write fails once the other side is no longer trusted.
#[derive(Debug)]
pub struct Stream<Wire = TcpStream> {
    tls: TlsStream<Wire>,
    /// `None` if the other side has no certificate, or no file can withdraw it.
    revocation: Option<RevocationCheck>,
    /// Exists only while a read waits, so that the stream can move to another runtime between two reads.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl<Wire> Stream<Wire> {
    pub(super) fn new(tls: impl Into<TlsStream<Wire>>, revocation: Option<RevocationCheck>) -> Self {
        Self { tls: tls.into(), revocation, idle_timer: None }
    }

    pub fn get_ref(&self) -> (&Wire, &CommonState) {
        self.tls.get_ref()
    }

    pub fn get_mut(&mut self) -> (&mut Wire, &mut CommonState) {
        self.tls.get_mut()
    }

    fn check_revocation(&mut self) -> io::Result<()> {
        let Some(revocation) = &mut self.revocation else { return Ok(()) };
        let (_, session) = self.tls.get_ref();
        revocation.repeat(session.peer_certificates().unwrap_or_default()).map_err(io::Error::other)
    }

    /// Makes the task read again after the idle interval at the latest.
    fn schedule_idle_check(&mut self, cx: &mut Context<'_>) {
        let new_timer = || Box::pin(sleep(IDLE_CHECK_INTERVAL));
        while self.idle_timer.get_or_insert_with(new_timer).as_mut().poll(cx).is_ready() {
            self.idle_timer = None;
        }
    }
}

impl<Wire: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<Wire> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_revocation()?;

        let read = Pin::new(&mut self.tls).poll_read(cx, buffer);
        if read.is_pending() && self.revocation.is_some() {
            self.schedule_idle_check(cx);
        } else {
            self.idle_timer = None;
        }
        read
    }
}

impl<Wire: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<Wire> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_revocation()?;
        Pin::new(&mut self.tls).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_revocation()?;
        Pin::new(&mut self.tls).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tls.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tls).poll_shutdown(cx)
    }
}

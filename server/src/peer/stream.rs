//! The read and write halves of a plain or TLS connection.

use std::{
    io,
    os::fd::AsFd,
    pin::Pin,
    task::{Context, Poll, Waker},
};

use conclave_net::tls;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf},
    net::{
        TcpStream,
        tcp::{OwnedReadHalf, OwnedWriteHalf},
    },
};

pub(super) enum ReadEnd {
    Plain(OwnedReadHalf),
    Tls(ReadHalf<tls::Stream>),
}

pub(super) enum WriteEnd {
    Plain(OwnedWriteHalf),
    Tls(WriteHalf<tls::Stream>),
}

pub(super) fn plain(stream: TcpStream) -> (ReadEnd, WriteEnd) {
    let (read, write) = stream.into_split();
    (ReadEnd::Plain(read), WriteEnd::Plain(write))
}

pub(super) fn secure(stream: tls::Stream) -> (ReadEnd, WriteEnd) {
    let (read, write) = tokio::io::split(stream);
    (ReadEnd::Tls(read), WriteEnd::Tls(write))
}

/// Registers a socket from another thread with the current runtime.
pub(super) fn move_to_this_runtime(socket: &mut TcpStream) -> io::Result<()> {
    let same = std::net::TcpStream::from(socket.as_fd().try_clone_to_owned()?);
    *socket = TcpStream::from_std(same)?;
    Ok(())
}

impl AsyncRead for ReadEnd {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Plain(read) => Pin::new(read).poll_read(cx, buffer),
            Self::Tls(read) => Pin::new(read).poll_read(cx, buffer),
        }
    }
}

impl WriteEnd {
    /// Writes all bytes, and flushes any that TLS has buffered.
    pub(super) async fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(write) => write.write_all(bytes).await,
            Self::Tls(write) => {
                write.write_all(bytes).await?;
                write.flush().await
            }
        }
    }

    /// Writes as much as possible without waiting.
    pub(super) fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            Self::Plain(write) => write.try_write(bytes),
            Self::Tls(write) => {
                // No wakeup is needed: the next write sends any buffered bytes.
                let mut cx = Context::from_waker(Waker::noop());
                match Pin::new(&mut *write).poll_write(&mut cx, bytes) {
                    Poll::Ready(written) => written,
                    Poll::Pending => Err(io::ErrorKind::WouldBlock.into()),
                }
            }
        }
    }
}

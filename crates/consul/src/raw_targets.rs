//! Percent-encodes the bytes of an HTTP/1 request's target that Go's server accepts and hyper does not.
//!
//! curl sends `?filter=Service=="web"` as it was typed, and hyper rejects that before any route sees it. So the bytes
//! are replaced on their way to hyper.
//!
//! # Invariants
//!
//! - Only targets change. [`Position`] finds the end of each body exactly where hyper does. It validates nothing,
//!   because hyper closes the connection at the first malformed request.
//! - No input is held back, and the encoded input that waits for the reader is at most three times one read.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::{Buf, Bytes};
use percent_encoding::percent_encode_byte;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const CONTENT_LENGTH: &[u8] = b"content-length:";
const TRANSFER_ENCODING: &[u8] = b"transfer-encoding:";

/// A client's HTTP/1 connection, from its first byte. It must not be upgraded to another protocol.
pub struct EncodedTargets<S> {
    stream: S,
    position: Position,
    /// Encoded input that the reader has yet to take.
    waiting: Bytes,
}

/// Go takes `#` for part of a key or parameter, where hyper would drop the rest. hyper accepts other bytes than ASCII
/// only as UTF-8.
fn needs_encoding(byte: u8) -> bool {
    matches!(byte, b'"' | b'#' | b'<' | b'>' | b'`' | 0x80..)
}

/// What the next byte of the connection belongs to.
#[derive(Clone, Copy)]
enum Position {
    /// The method, or the empty lines that may precede it.
    Method,
    Target,
    /// The rest of a line of the head that says nothing about the body.
    OtherLine(Body),
    /// The start of a header's line.
    Line(Body),
    /// The name of a header that may frame the body, of which `matched` bytes were seen.
    Name {
        body: Body,
        name: &'static [u8],
        matched: usize,
    },
    /// The value of `Content-Length`.
    Length(u64),
    /// The bytes up to the next request.
    Content {
        left: u64,
    },
    ChunkSize(u64),
    /// The line of a chunk's size, after the digits.
    ChunkExtension(u64),
    /// A chunk's data and the line end after it.
    Chunk {
        left: u64,
    },
    /// The start of a line after the last chunk.
    TrailerLine,
    Trailer,
    /// The line feed that ends a trailer.
    TrailerEnd,
}

/// How the headers so far frame the body.
#[derive(Clone, Copy)]
enum Body {
    Sized(u64),
    /// hyper accepts no other transfer encoding, and then ignores `Content-Length`.
    Chunked,
}

impl Position {
    /// Moves over `input`, up to the first byte that needs encoding. Returns that byte's index.
    fn advance(&mut self, input: &[u8]) -> Option<usize> {
        let mut index = 0;
        while let Some(&byte) = input.get(index) {
            if matches!(self, Self::Target) && needs_encoding(byte) {
                return Some(index);
            }
            // Data is skipped without a look at it, except for the last byte, which leads to the next position.
            if let Self::Content { left: left @ 2.. } | Self::Chunk { left: left @ 2.. } = self {
                let skipped = (*left - 1).min((input.len() - index) as u64);
                *left -= skipped;
                index += skipped as usize;
            } else {
                *self = self.after(byte);
                index += 1;
            }
        }
        None
    }

    fn after(self, byte: u8) -> Self {
        let append = |number: u64, radix: u32| {
            let digit = char::from(byte).to_digit(radix)?;
            Some(number.saturating_mul(radix.into()).saturating_add(digit.into()))
        };
        match (self, byte.to_ascii_lowercase()) {
            (Self::Method, b' ') => Self::Target,
            (Self::Target, b' ') => Self::OtherLine(Body::Sized(0)),
            (Self::OtherLine(body), b'\n') => Self::Line(body),

            (Self::Line(_), b'\r') => self,
            (Self::Line(Body::Sized(0)), b'\n') => Self::Method,
            (Self::Line(Body::Sized(left)), b'\n') => Self::Content { left },
            (Self::Line(Body::Chunked), b'\n') => Self::ChunkSize(0),
            (Self::Line(body @ Body::Sized(_)), b'c') => Self::Name { body, name: CONTENT_LENGTH, matched: 1 },
            (Self::Line(body), b't') => Self::Name { body, name: TRANSFER_ENCODING, matched: 1 },
            (Self::Line(body), _) => Self::OtherLine(body),

            (Self::Name { body, name, matched }, lowercase) if name[matched] != lowercase => Self::OtherLine(body),
            (Self::Name { name: CONTENT_LENGTH, .. }, b':') => Self::Length(0),
            (Self::Name { .. }, b':') => Self::OtherLine(Body::Chunked),
            (Self::Name { body, name, matched }, _) => Self::Name { body, name, matched: matched + 1 },
            (Self::Length(length), b'\n') => Self::Line(Body::Sized(length)),
            (Self::Length(length), _) => append(length, 10).map_or(self, Self::Length),
            (Self::Content { .. }, _) => Self::Method,

            (Self::ChunkSize(size), _) => append(size, 16).map_or(Self::ChunkExtension(size), Self::ChunkSize),
            (Self::ChunkExtension(0), b'\n') | (Self::TrailerEnd, _) => Self::TrailerLine,
            (Self::ChunkExtension(size), b'\n') => Self::Chunk { left: size.saturating_add(2) },
            (Self::Chunk { .. }, _) => Self::ChunkSize(0),
            // Only the line feed of the empty line remains.
            (Self::TrailerLine, b'\r') => Self::Content { left: 1 },
            (Self::TrailerLine, _) => Self::Trailer,
            (Self::Trailer, b'\r') => Self::TrailerEnd,

            (Self::Method | Self::Target | Self::OtherLine(_) | Self::ChunkExtension(_) | Self::Trailer, _) => self,
        }
    }

    /// Moves over all of `input`, and returns it with its targets encoded.
    fn encode(&mut self, mut input: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(input.len());
        while let Some(index) = self.advance(input) {
            encoded.extend_from_slice(&input[..index]);
            encoded.extend_from_slice(percent_encode_byte(input[index]).as_bytes());
            input = &input[index + 1..];
        }
        encoded.extend_from_slice(input);
        encoded
    }
}

impl<S> EncodedTargets<S> {
    pub fn new(stream: S) -> Self {
        Self { stream, position: Position::Method, waiting: Bytes::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for EncodedTargets<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, position, waiting } = self.get_mut();
        if waiting.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(stream).poll_read(cx, buffer))?;
            let input = &buffer.filled()[start..];
            let Some(index) = position.advance(input) else { return Poll::Ready(Ok(())) };
            *waiting = position.encode(&input[index..]).into();
            buffer.set_filled(start + index);
        }

        let length = waiting.len().min(buffer.remaining());
        buffer.put_slice(&waiting[..length]);
        waiting.advance(length);
        if waiting.is_empty() {
            // Frees the memory, which a blocking query would otherwise keep for minutes.
            *waiting = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for EncodedTargets<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use super::*;

    /// Reads all of `input`, at most `size` bytes at a time.
    fn read(input: &[u8], size: usize) -> Vec<u8> {
        let mut stream = EncodedTargets::new(input);
        let mut output = Vec::new();
        let mut space = vec![0; size];
        loop {
            let mut buffer = ReadBuf::new(&mut space);
            let polled = Pin::new(&mut stream).poll_read(&mut Context::from_waker(Waker::noop()), &mut buffer);
            assert!(matches!(polled, Poll::Ready(Ok(()))));
            if buffer.filled().is_empty() {
                return output;
            }
            output.extend_from_slice(buffer.filled());
        }
    }

    #[test]
    fn only_targets_change_wherever_the_reads_end() {
        // 22 bytes that look like a request.
        let body = "GET /\"<>\" HTTP/1.1\r\n\r\n";
        let chunks = format!("16;a=\" <\"\r\n{body}\r\n01 \r\n\"\r\nA\r\n\" \"\r\n0\r\n\r\n\r\n0\r\n");
        let after_targets = [
            "HTTP/1.1\r\n\r\n".to_owned(),
            "HTTP/1.0\nCookie: \"a\" <b>\nTE: trailers\n\n\r\n".to_owned(),
            "HTTP/1.1\r\nContent-Length-Hint: 9\r\nX-Content-Length: 9\r\nContent-Length: 0\r\n\r\n".to_owned(),
            format!("HTTP/1.1\r\nCONTENT-length:\t022 \r\nContent-Type: a; b=\"9\"\r\ncontent-length:22\r\n\r\n{body}"),
            "HTTP/1.1\r\nContent-Length: 1\r\n\r\n ".to_owned(),
            format!("HTTP/1.1\r\nContent-Length: 3\r\nTransfer-Encoding: chunked\r\n\r\n{chunks}\r\n"),
            format!("HTTP/1.1\r\ntransfer-encoding: chunked\r\nContent-Length: 3\r\n\r\n{chunks}A: \"b\" <\r\n\r\n"),
            "HTTP/1.1\r\n\r\n".to_owned(),
        ];
        let connection = |target: &[u8]| -> Vec<u8> {
            after_targets.iter().flat_map(|rest| [b"PUT ", target, b" ", rest.as_bytes()].concat()).collect()
        };

        let input = connection(b"/a`#\xff?b=\"<c>\"&d=%22{|}");
        let expected = connection(b"/a%60%23%FF?b=%22%3Cc%3E%22&d=%22{|}");
        for size in 1..=expected.len() {
            assert_eq!(read(&input, size).escape_ascii().to_string(), expected.escape_ascii().to_string(), "{size}");
        }
    }

    #[test]
    fn every_byte_that_go_accepts_makes_a_valid_target() {
        for byte in (b'!'..=u8::MAX).filter(|byte| *byte != 0x7f) {
            let line = read(&[b"GET /a", &[byte][..], b"b?c", &[byte], b"d "].concat(), 64);
            let target = &line["GET ".len()..line.len() - 1];
            let parsed = http::Uri::try_from(target).map(|uri| uri.to_string().into_bytes());
            assert_eq!(parsed.ok().as_deref(), Some(target), "{byte:#x}");
        }
    }
}

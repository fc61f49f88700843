//! The tests' blocking HTTP/1 client. It runs on any stream: TCP, TLS or a Unix socket.
//!
//! A [`Connection`] speaks HTTP/1.1 and [`send_request`] HTTP/1.0, because a member frames streams differently in each.
//! Tests write raw bytes only where a request is malformed or incomplete, or the response may not be HTTP.

use std::{
    io::{self, BufRead, BufReader, ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::client::{TIMEOUT, connect_tcp};

type Headers<'a> = &'a [(&'a str, &'a str)];

/// Sends a GET on a new connection, and returns the status and the body.
pub fn get(address: SocketAddr, path: &str) -> Result<(u16, String)> {
    let response = Connection::new(TcpStream::connect(address)?).get(address, path)?;
    Ok((response.status, response.text()?))
}

/// Sends a POST on a new connection.
pub fn post(address: SocketAddr, path: &str, headers: Headers, body: &str) -> Result<Response<BufReader<TcpStream>>> {
    send_request(connect_tcp(address, TIMEOUT)?, "POST", path, headers, body)
}

/// Sends an HTTP/1.0 request, whose response is not chunked and ends with the connection.
pub fn send_request<S: Read + Write>(
    mut stream: S,
    method: &str,
    path: &str,
    headers: Headers,
    body: &str,
) -> Result<Response<BufReader<S>>> {
    write_request(&mut stream, &format!("{method} {path} HTTP/1.0"), headers, body)?;
    Response::read(BufReader::new(stream)).with_context(|| format!("{method} {path}"))
}

fn write_request(stream: &mut impl Write, request_line: &str, headers: Headers, body: &str) -> io::Result<()> {
    let headers: String = headers.iter().flat_map(|(name, value)| [*name, ": ", *value, "\r\n"]).collect();
    stream.write_all(format!("{request_line}\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len()).as_bytes())
}

/// A persistent HTTP/1.1 connection. Sending and receiving are separate, for requests that block.
#[derive(Debug)]
pub struct Connection<S>(BufReader<S>);

impl<S: Read + Write> Connection<S> {
    pub fn new(stream: S) -> Self {
        Self(BufReader::new(stream))
    }

    /// Sends a request. Its `Host` is `localhost`, unless `headers` has one.
    pub fn send(&mut self, method: &str, path: &str, headers: Headers, body: &str) -> Result<&mut Self> {
        let mut headers = headers.to_vec();
        if !headers.iter().any(|(name, _)| name.eq_ignore_ascii_case("host")) {
            headers.push(("Host", "localhost"));
        }
        write_request(self.0.get_mut(), &format!("{method} {path} HTTP/1.1"), &headers, body)?;
        Ok(self)
    }

    /// Waits for the head of the next response. The body of the previous one must have been read.
    pub fn receive(&mut self) -> Result<Response<&mut BufReader<S>>> {
        Response::read(&mut self.0)
    }

    /// Sends a request, and gives the connection to its response.
    pub fn call(mut self, method: &str, path: &str, headers: Headers, body: &str) -> Result<Response<BufReader<S>>> {
        self.send(method, path, headers, body)?;
        Response::read(self.0).with_context(|| format!("{method} {path}"))
    }

    /// Sends a GET, and asks the server to close the connection after it.
    pub fn get(self, host: impl ToString, path: &str) -> Result<Response<BufReader<S>>> {
        self.call("GET", path, &[("Host", &host.to_string()), ("Connection", "close")], "")
    }
}

/// A response whose body is read on demand.
#[derive(Debug)]
pub struct Response<R> {
    pub status: u16,
    pub status_line: String,
    /// Header lines, as the server spelled them.
    pub headers: Vec<String>,
    body: R,
}

impl<R: BufRead> Response<R> {
    fn read(mut stream: R) -> Result<Self> {
        let status_line = read_line(&mut stream)?;
        let status = status_line.split(' ').nth(1).and_then(|status| status.parse().ok());
        let status = status.with_context(|| format!("no status in {status_line:?}"))?;

        let mut headers = Vec::new();
        loop {
            let line = read_line(&mut stream)?;
            if line.is_empty() {
                return Ok(Self { status, status_line, headers, body: stream });
            }
            headers.push(line);
        }
    }

    fn header(&self, wanted: &str) -> Option<&str> {
        let mut fields = self.headers.iter().filter_map(|line| line.split_once(':'));
        fields.find_map(|(name, value)| name.eq_ignore_ascii_case(wanted).then(|| value.trim()))
    }

    fn is_chunked(&self) -> bool {
        self.header("transfer-encoding") == Some("chunked")
    }

    /// Reads the next chunk of an HTTP/1.1 stream, or `None` after the last.
    pub fn chunk(&mut self) -> Result<Option<Vec<u8>>> {
        ensure!(self.is_chunked(), "the response is not chunked: {} {:?}", self.status_line, self.headers);
        let mut chunk = vec![0; usize::from_str_radix(&read_line(&mut self.body)?, 16)?];
        self.body.read_exact(&mut chunk)?;
        read_line(&mut self.body)?;
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    /// Reads the next JSON line of an HTTP/1.0 stream, or `None` at its end.
    pub fn line(&mut self) -> Result<Option<Value>> {
        let mut line = String::new();
        let length = self.body.read_line(&mut line).context("reading the body")?;
        if length == 0 { Ok(None) } else { Ok(Some(serde_json::from_str(&line).with_context(|| line)?)) }
    }

    /// Reads the whole body.
    pub fn text(mut self) -> Result<String> {
        let mut body = Vec::new();
        if self.is_chunked() {
            while let Some(chunk) = self.chunk()? {
                body.extend(chunk);
            }
        } else if let Some(length) = self.header("content-length") {
            body = vec![0; length.parse()?];
            self.body.read_exact(&mut body)?;
        } else if let Err(error) = self.body.read_to_end(&mut body) {
            // Go closes TLS connections without `close_notify`.
            ensure!(error.kind() == ErrorKind::UnexpectedEof, error);
        }
        Ok(String::from_utf8(body)?)
    }

    /// Parses the whole body as one JSON value.
    pub fn value(self) -> Result<Value> {
        let text = self.text()?;
        serde_json::from_str(&text).with_context(|| format!("no JSON: {text:?}"))
    }
}

fn read_line(stream: &mut impl BufRead) -> Result<String> {
    Ok(stream.lines().next().context("the connection closed without a complete response")??)
}

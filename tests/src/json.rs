//! A minimal HTTP client for the JSON gateway.

use std::{
    io::{BufRead, BufReader, ErrorKind, Read, Write},
    net::{SocketAddr, TcpStream},
};

use anyhow::{Context, Result};
use serde_json::Value;

use crate::client::TIMEOUT;

/// A response whose body is read on demand.
#[derive(Debug)]
pub struct HttpResponse<S> {
    pub status: u16,
    /// Header lines, in lowercase.
    pub head: Vec<String>,
    body: BufReader<S>,
}

/// Sends a POST on a new connection.
///
/// # Errors
/// Fails if there is no response.
pub fn post(address: SocketAddr, path: &str, headers: &[(&str, &str)], body: &str) -> Result<HttpResponse<TcpStream>> {
    let stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    send_request(stream, "POST", path, headers, body)
}

/// Sends a request on `stream`. Uses HTTP/1.0, so the response is not chunked and ends at EOF.
///
/// # Errors
/// Fails if there is no response.
pub fn send_request<S: Read + Write>(
    mut stream: S,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> Result<HttpResponse<S>> {
    let mut request = format!("{method} {path} HTTP/1.0\r\nContent-Length: {}\r\n", body.len());
    for (name, value) in headers {
        request += &format!("{name}: {value}\r\n");
    }
    stream.write_all(format!("{request}\r\n{body}").as_bytes())?;
    let mut body = BufReader::new(stream);
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        body.read_line(&mut line).with_context(|| format!("reading the headers of {path}"))?;
        match line.trim_end() {
            "" => break,
            line => lines.push(line.to_lowercase()),
        }
    }
    let status = lines.first().and_then(|line| line.split(' ').nth(1)?.parse().ok());
    let status = status.with_context(|| format!("no status for {path} in {lines:?}"))?;
    Ok(HttpResponse { status, head: lines.split_off(1), body })
}

impl<S: Read> HttpResponse<S> {
    /// Reads the next JSON line, or `None` at EOF.
    ///
    /// # Errors
    /// Fails on timeout or invalid JSON.
    pub fn line(&mut self) -> Result<Option<Value>> {
        let mut line = String::new();
        let length = self.body.read_line(&mut line).context("command has no arguments")?;
        if length == 0 { Ok(None) } else { Ok(Some(serde_json::from_str(&line).with_context(|| line)?)) }
    }

    /// All of the body.
    ///
    /// # Errors
    /// If it does not end.
    pub fn text(mut self) -> Result<String> {
        let mut text = String::new();
        match self.body.read_to_string(&mut text) {
            // Go closes TLS connections without `close_notify`.
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(text),
            read => read.map(|_| text).context("reading the body"),
        }
    }

    /// Parses the body as one JSON value.
    ///
    /// # Errors
    /// Fails on timeout or invalid JSON.
    pub fn value(self) -> Result<Value> {
        let text = self.text()?;
        serde_json::from_str(&text).with_context(|| format!("no JSON: {text:?}"))
    }
}

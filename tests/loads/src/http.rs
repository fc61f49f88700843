//! A minimal HTTP/1.1 client, whose own cost is small beside that of any server.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use http_body_util::BodyExt;
use hyper::{
    Request, Response,
    body::Incoming,
    client::conn::http1::{SendRequest, handshake},
};
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;

pub(crate) struct Connection {
    sender: SendRequest<String>,
    /// Sent with every request.
    pub headers: Vec<(&'static str, &'static str)>,
}

impl Connection {
    pub(crate) async fn open(address: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let (sender, connection) = handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(Self { sender, headers: vec![("Host", "localhost")] })
    }

    /// Fails unless the status is 200.
    pub(crate) async fn send(&mut self, method: &str, path: &str, body: impl ToString) -> Result<Response<Incoming>> {
        let request = Request::builder().method(method).uri(path);
        let request = self.headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        self.sender.ready().await?;
        let response = self.sender.send_request(request.body(body.to_string())?).await?;
        ensure!(response.status() == 200, "{path}: {}: {}", response.status(), text(response).await?);
        Ok(response)
    }

    pub(crate) async fn call(&mut self, method: &str, path: &str, body: impl ToString) -> Result<String> {
        text(self.send(method, path, body).await?).await
    }
}

pub(crate) async fn text(response: Response<Incoming>) -> Result<String> {
    Ok(String::from_utf8(response.into_body().collect().await?.to_bytes().into())?)
}

/// Fails unless a response has `part` exactly `count` times.
pub(crate) fn expect(response: &str, part: &str, count: usize) -> Result<()> {
    let found = response.matches(part).count();
    ensure!(found == count, "{part} occurs {found} times instead of {count} in {response:.300}");
    Ok(())
}

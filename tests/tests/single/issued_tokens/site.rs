//! Web servers on loopback from which members fetch keys.

use std::sync::{Arc, Mutex, MutexGuard};

use anyhow::Result;
use conclave_tests::issuer::Issuer;
use serde_json::json;
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::TcpListener,
};

/// A web server that gives the same response to every request.
#[derive(Clone, Default)]
pub(super) struct Site(Arc<Mutex<SiteState>>);

#[derive(Default)]
pub(super) struct SiteState {
    pub(super) body: String,
    /// Whether new requests stay unanswered.
    pub(super) is_silent: bool,
    /// The head of each request.
    pub(super) requests: Vec<String>,
}

impl Site {
    pub(super) async fn start() -> Result<(Self, String)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let url = format!("http://{}", listener.local_addr()?);
        let site = Self::default();
        tokio::spawn(site.clone().serve(listener));
        Ok((site, url))
    }

    pub(super) fn state(&self) -> MutexGuard<'_, SiteState> {
        self.0.lock().expect("no holder panics")
    }

    async fn serve(self, listener: TcpListener) {
        let mut unanswered = Vec::new();
        while let Ok((stream, _)) = listener.accept().await {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while stream.read_line(&mut head).await.is_ok_and(|length| length > "\r\n".len()) {}
            self.state().requests.push(head);
            if self.state().is_silent {
                unanswered.push(stream);
                continue;
            }

            let response = format!("HTTP/1.0 200 OK\r\n\r\n{}", self.state().body);
            // The member hangs up on a response that is too long.
            let _ = stream.write_all(response.as_bytes()).await;
        }
    }
}

/// Publishes an issuer as a Kubernetes API server does. One body serves as both of its documents.
pub(super) struct ApiServer {
    pub(super) issuer: Issuer,
    pub(super) site: Site,
    pub(super) url: String,
}

impl ApiServer {
    pub(super) async fn start(issuer_url: &str) -> Result<Self> {
        let (site, url) = Site::start().await?;
        let server = Self { issuer: Issuer::at(issuer_url), site, url };
        server.publish();
        Ok(server)
    }

    pub(super) fn flag(&self, audience: &str) -> String {
        format!("--oidc-issuer=kubernetes={},audience={audience}", self.url)
    }

    pub(super) fn publish(&self) {
        let keys = &self.issuer.key_set()["keys"];
        self.site.state().body = json!({ "issuer": self.issuer.url(), "jwks_uri": self.url, "keys": keys }).to_string();
    }

    /// Fails every fetch until the next [`Self::publish`].
    pub(super) fn go_down(&self) {
        self.site.state().body.clear();
    }
}

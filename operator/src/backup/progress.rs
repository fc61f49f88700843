//! Asks the Pod of a continuous backup what it has stored.

use std::{net::SocketAddr, time::Duration};

use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, body::Bytes, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Deserialize;
use tokio::net::TcpStream;

use crate::resource::{Continuous, Restorable, seconds};

const TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 4_096;
/// Allows for an election, a slow upload and clock skew between nodes.
const TOLERANCE_S: u64 = 120;

/// The response of `conclavectl backup run` on its status port.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupProgress {
    /// Every write up to this time is stored.
    pub current_at: Option<Time>,
    pub restorable: Option<Restorable>,
    prune_failed: bool,
}

impl BackupProgress {
    /// Returns `None` if there is no valid response.
    pub async fn query(address: SocketAddr) -> Option<Self> {
        let exchange = async {
            let stream = TokioIo::new(TcpStream::connect(address).await.ok()?);
            let (mut sender, connection) = http1::handshake(stream).await.ok()?;
            let request = Request::get("/").header(HOST, address.to_string()).body(Empty::<Bytes>::new()).ok()?;
            // Dropping the sender ends the connection.
            let body = async move {
                let response = sender.send_request(request).await.ok()?;
                Limited::new(response.into_body(), MAX_RESPONSE_BYTES).collect().await.ok()
            };
            let (body, _) = tokio::join!(body, connection);
            serde_json::from_slice(&body?.to_bytes()).ok()
        };
        tokio::time::timeout(TIMEOUT, exchange).await.ok()?
    }

    /// Describes the last attempt to prune, if it has failed.
    #[must_use]
    pub fn failed_prune(&self) -> Option<String> {
        self.prune_failed.then(|| "cannot prune older backups; see the log of the backup Pod".to_owned())
    }

    /// Returns why the newest writes are not protected, if they are not.
    #[must_use]
    pub fn problem(&self, intervals: Continuous, now_s: u64) -> Option<String> {
        let (Some(current_at), Some(_)) = (&self.current_at, &self.restorable) else {
            return Some("waiting for a full backup".to_owned());
        };
        let due_s = seconds(current_at) + u64::from(intervals.increment_every_seconds.unsigned_abs()) + TOLERANCE_S;
        (now_s > due_s).then(|| format!("nothing was stored since {}; see the log of the backup Pod", current_at.0))
    }
}

//! Reports over HTTP which span a running `backup run` has made restorable. The operator shows it in a schedule's status.
//!
//! `conclavectl backup run` stores full backups, and a *chain* of *increments* that hold the Raft log entries in
//! between. The *span* runs from the chain's oldest full backup to its last increment, and any point in it can be
//! restored. The command sends updates through the sender from [`Progress::publish`], and every request gets the latest
//! as JSON.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use chrono::{DateTime, SecondsFormat, TimeDelta, Utc};
use hyper::{Response, header::CONTENT_TYPE, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{net::TcpListener, sync::watch, task::JoinSet};

use super::{BackupError, Increment, Manifest};

/// A variable rather than a flag, because the operator also sets it for older images.
const STATUS_PORT: &str = "CONCLAVE_BACKUP_STATUS_PORT";
const MAX_CONNECTIONS: usize = 16;
const TIMEOUT: Duration = Duration::from_secs(5);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Default)]
pub struct Progress {
    /// The oldest full backup of the chain.
    pub base: Option<Manifest>,
    /// The last stored increment.
    pub end: Option<Increment>,
    /// Every write up to this time is stored.
    pub current_at: Option<DateTime<Utc>>,
}

impl Progress {
    /// Starts serving if a port is set, and returns the sender for updates.
    pub async fn publish() -> Result<watch::Sender<Self>, BackupError> {
        let progress = watch::Sender::default();
        let Some(port) = std::env::var_os(STATUS_PORT) else { return Ok(progress) };
        let port = port.to_string_lossy().parse();
        let port = port.map_err(|_| BackupError::invalid_option(format!("{STATUS_PORT} must be a port number")))?;

        // The first address that can be bound is used, so IPv4 is the fallback for a host without IPv6.
        let wildcards = [IpAddr::from(Ipv6Addr::UNSPECIFIED), Ipv4Addr::UNSPECIFIED.into()];
        let listener = TcpListener::bind(&wildcards.map(|ip| SocketAddr::new(ip, port))[..])
            .await
            .map_err(|error| BackupError::new(format!("cannot listen on {STATUS_PORT}={port}: {error}")))?;
        tokio::spawn(serve(listener, progress.subscribe()));
        Ok(progress)
    }

    fn json(&self) -> Value {
        let format = |time: DateTime<Utc>| time.to_rfc3339_opts(SecondsFormat::Secs, true);
        // Increments can be restored only on top of a backup that names their chain. The backup may be newer than the
        // last increment, and the span then ends at the backup.
        let span = self.base.as_ref().zip(self.end).filter(|(base, end)| base.chain == Some(end.chain()));
        let restorable = span.map(|(base, end)| {
            // `created` is truncated to seconds, so the next second is the first that is surely after the backup.
            let from = base.created + TimeDelta::seconds(1);
            json!({
                "fromRevision": base.revision, "toRevision": end.revision.max(base.revision),
                "fromIndex": base.index, "toIndex": end.last.max(base.index),
                "fromTime": format(from), "toTime": format(end.time.max(from)),
            })
        });
        json!({ "currentAt": self.current_at.map(format), "restorable": restorable })
    }
}

async fn serve(listener: TcpListener, progress: watch::Receiver<Progress>) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        if connections.len() == MAX_CONNECTIONS {
            connections.join_next().await;
        }
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };

        let body = progress.borrow().json().to_string();
        let respond = service_fn(move |_| {
            std::future::ready(Response::builder().header(CONTENT_TYPE, "application/json").body(body.clone()))
        });
        let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), respond);
        connections.spawn(tokio::time::timeout(TIMEOUT, connection));
    }
}

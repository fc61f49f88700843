//! Reports over HTTP which span a running `backup run` has made restorable. The operator shows it in a schedule's status.
//!
//! `conclavectl backup run` stores full backups, and a *chain* of *increments* that hold the Raft log entries in
//! between. The *span* runs from the chain's oldest full backup to its last increment, and any point in it can be
//! restored. The command sends updates through the sender from [`Progress::publish`], and every request gets the latest
//! as JSON.

use chrono::{DateTime, SecondsFormat, TimeDelta, Utc};
use conclave_net::status_port;
use hyper::{Response, header::CONTENT_TYPE};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{BackupError, Increment, Manifest};

/// The variable with the port on which the operator asks for the progress.
const STATUS_PORT: &str = "CONCLAVE_BACKUP_STATUS_PORT";

#[derive(Default)]
pub struct Progress {
    /// The oldest full backup of the chain.
    pub base: Option<Manifest>,
    /// The last stored increment.
    pub end: Option<Increment>,
    /// Every write up to this time is stored.
    pub current_at: Option<DateTime<Utc>>,
    /// The last attempt to prune has failed.
    pub prune_failed: bool,
}

impl Progress {
    /// Starts serving if a port is set, and returns the sender for updates.
    pub async fn publish() -> Result<watch::Sender<Self>, BackupError> {
        let progress = watch::Sender::<Self>::default();
        let Some(port) = std::env::var_os(STATUS_PORT) else { return Ok(progress) };
        let port = port.to_string_lossy().parse();
        let port = port.map_err(|_| BackupError::invalid_option(format!("{STATUS_PORT} must be a port number")))?;

        let listener = status_port::bind(status_port::ALL_ADDRESSES, port)
            .await
            .map_err(|error| BackupError::new(format!("cannot listen on {STATUS_PORT}={port}: {error}")))?;
        let latest = progress.subscribe();
        tokio::spawn(status_port::serve(listener, move || {
            Response::builder().header(CONTENT_TYPE, "application/json").body(latest.borrow().json().to_string())
        }));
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
        json!({ "currentAt": self.current_at.map(format), "restorable": restorable, "pruneFailed": self.prune_failed })
    }
}

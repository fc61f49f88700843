//! Delivers the keys of a prefix, through any failure.
//!
//! After each interruption, the prefix is read again. That covers compactions and restores alike.

use std::time::Duration;

use bytes::Bytes;
use conclave_client::{Backoff, Cache, CacheOptions, CacheUpdate, ChangeListener, Client, Error, Keys};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::spawn_local,
    time::{Instant, sleep},
};

use crate::{
    client::Config,
    failure::Failure,
    print::{notice, quote, warn},
};

/// The limit on the total size of the keys and values, which are all in memory.
const MAX_BYTES: usize = 1 << 30;
/// How often a lasting failure is reported.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);
/// The pause between two reads that show whether the cluster still answers.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after a prefix was too large. Each attempt downloads [`MAX_BYTES`].
const TOO_LARGE_PAUSE: Duration = Duration::from_secs(60);

/// Reads the prefix and starts to watch it.
pub(super) async fn subscribe(client: &Client, prefix: &Bytes) -> Result<ChangeListener, Error> {
    let options = CacheOptions { max_bytes: MAX_BYTES };
    Ok(Cache::fill_until_disconnected(client, Keys::prefix(prefix.clone()), options).await?.subscribe())
}

/// A listener, and the way to tell the connecting task why it has stopped.
type Subscription = (ChangeListener, oneshot::Sender<Error>);

pub(super) struct Source {
    current: Option<Subscription>,
    subscriptions: mpsc::Receiver<Subscription>,
}

impl Source {
    /// `is_failing` tells whether the prefix cannot be read at present.
    pub(super) fn new(config: Config, prefix: Bytes, is_failing: watch::Sender<bool>) -> Self {
        let (sender, subscriptions) = mpsc::channel(1);
        // In a task, an attempt cannot time out merely because the command is running.
        spawn_local(keep_subscribed(config, prefix, sender, is_failing));
        Self { current: None, subscriptions }
    }

    /// Waits for a change, and returns all changes since the previous call. Cancel safe.
    pub(super) async fn next(&mut self) -> CacheUpdate {
        let successor = loop {
            let Some((changes, _)) = &mut self.current else { break self.subscriptions.recv().await };
            let outcome = tokio::select! {
                biased;
                // After a failed probe, a listener is replaced although it has not stopped.
                successor = self.subscriptions.recv() => break successor,
                outcome = changes.next() => outcome,
            };
            let Err(error) = outcome else { return changes.take_update() };
            if let Some((_, stopped)) = self.current.take() {
                let _ = stopped.send(error);
            }
        };
        match successor {
            Some(subscription) => self.current.insert(subscription).0.take_update(),
            None => unreachable!("the connecting task runs for as long as the receiver exists"),
        }
    }
}

async fn keep_subscribed(
    config: Config,
    prefix: Bytes,
    subscriptions: mpsc::Sender<Subscription>,
    is_failing: watch::Sender<bool>,
) {
    let mut kept = None;
    let mut backoff = Backoff::default();
    let mut reported: Option<(String, Instant)> = None;
    loop {
        let error = match attempt(&config, kept.take(), &prefix).await {
            Ok((client, changes)) => {
                is_failing.send_replace(false);
                if reported.take().is_some() {
                    notice(format_args!("{} can be read again", quote(&prefix)));
                }
                let (stopped, reason) = oneshot::channel();
                let _ = subscriptions.send((changes, stopped)).await;
                tokio::select! {
                    reason = reason => {
                        let Ok(error) = reason else { return };
                        kept = Some(client);
                        // A member's restart is no outage, unless the next attempt fails too.
                        Some(error).filter(|error| !error.is_transient() && !matches!(error, Error::Compacted))
                    }
                    error = probe(&client, &prefix) => Some(error),
                }
            }
            Err(error) => Some(error),
        };

        let is_too_large = matches!(error, Some(Error::TooLarge { .. }));
        if let Some(error) = error {
            is_failing.send_replace(true);
            // The text of an outage varies with the member that was tried last.
            let kind = if error.is_transient() { String::new() } else { error.to_string() };
            if reported.as_ref().is_none_or(|(last, at)| *last != kind || at.elapsed() >= REMINDER_INTERVAL) {
                let failure = Failure::from(error);
                let cause = failure.cause.as_ref().map(|cause| format!(" ({cause})")).unwrap_or_default();
                let prefix = quote(&prefix);
                warn(format_args!(
                    "cannot read {prefix}: {}{cause}; keeping the last state and retrying",
                    failure.text()
                ));
                reported = Some((kind, Instant::now()));
            }
        }
        if is_too_large { sleep(TOO_LARGE_PAUSE).await } else { backoff.wait().await }
    }
}

/// Returns when a read fails. A watch can stay open and silent in an outage, as behind a proxy or on a frozen member.
async fn probe(client: &Client, prefix: &Bytes) -> Error {
    loop {
        sleep(PROBE_INTERVAL).await;
        if let Err(error) = client.get(prefix.clone()).await {
            return error;
        }
    }
}

/// Reuses a client that works, because it knows which members to avoid. After a failure, a new one logs in afresh.
async fn attempt(config: &Config, kept: Option<Client>, prefix: &Bytes) -> Result<(Client, ChangeListener), Error> {
    let client = match kept {
        Some(client) => client,
        None => config.connect().await?,
    };
    let changes = subscribe(&client, prefix).await?;
    Ok((client, changes))
}

//! Every recipe is safe to retry. Each scenario runs the client library against a real member, once for each combination
//! of a [`Fault`] and one of its requests. A second client, the rival, competes with it and checks the result.
//!
//! Each run has its own namespace, so this also shows that no recipe writes outside one.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod duplicates;
mod locks;
mod proxy;
mod refusals;
mod values;
mod work;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Keys, Options, Session, SessionOptions};
use conclave_tests::process::{self, Kind, Server};
use futures::future::try_join_all;
use proxy::{Fault, Proxy};

const LIMIT: Duration = Duration::from_secs(120);
/// Outlasts [`LIMIT`], so that expiry cannot hide a leaked key.
const SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(900), grace: Duration::from_secs(600), delay: Duration::ZERO };
const MAX_REQUESTS: usize = 200;

struct Run {
    /// Connected through the proxy.
    client: Client,
    /// Connected directly.
    rival: Client,
    proxy: Arc<Proxy>,
    request_index: usize,
}

impl Run {
    /// Opens a session for the client and one for the rival.
    async fn sessions(&self) -> Result<(Session, Session)> {
        Ok(tokio::try_join!(Session::begin(&self.client, SESSION), Session::begin(&self.rival, SESSION))?)
    }

    /// Runs `work` with the fault. Returns whether it completed rather than being cancelled.
    async fn with_fault(&self, work: impl Future<Output = Result<()>>) -> Result<bool> {
        self.proxy.arm(self.request_index);
        let completed = tokio::select! {
            biased;
            () = self.proxy.cancel.notified() => Ok(false),
            outcome = work => outcome.map(|()| true),
        };
        self.proxy.disarm();
        completed
    }

    /// Returns how often the keys with this prefix have been written.
    async fn writes(&self, prefix: &'static str) -> Result<i64> {
        Ok(self.rival.list(&Keys::prefix(prefix)).await?.kvs.iter().map(|kv| kv.version).sum())
    }
}

/// Checks that an operation took effect exactly once, or at most once if it was cancelled.
fn applied_once(times: i64, completed: bool) -> Result<()> {
    ensure!(times == 1 || (times == 0 && !completed), "applied {times} times");
    Ok(())
}

async fn with_every_fault(scenario: impl AsyncFn(&Run) -> Result<()>) -> Result<()> {
    let flags = vec!["--health-checks-targets=127.0.0.0/8".to_owned()];
    let server = Server::start(Kind::Conclave, &process::Options { flags, ..Default::default() })?;
    let rival = Options::new([server.url()]).deadline(LIMIT).connect().await?;
    let at_every_request = async |fault: Fault| {
        for request_index in 0..MAX_REQUESTS {
            let mut tasks = tokio::task::JoinSet::new();
            // A new connection, so that background requests of earlier runs do not take the fault.
            let (proxy, name) =
                (Proxy::start(server.url(), fault, &mut tasks).await, format!("run/{fault:?}-{request_index}/"));
            let client = Options::new([&proxy.endpoint]).deadline(LIMIT).connect().await?.namespace(&name);
            let run = Run { client, rival: rival.namespace(&name), proxy, request_index };
            tokio::time::timeout(LIMIT, Box::pin(scenario(&run))).await.context(name.clone())?.context(name)?;
            if !run.proxy.has_injected() {
                ensure!(request_index > 0, "{fault:?} was never injected");
                return Ok(request_index);
            }
        }
        anyhow::bail!("the scenario sends more than {MAX_REQUESTS} requests")
    };
    println!("{} faults injected", try_join_all(Fault::ALL.map(&at_every_request)).await?.iter().sum::<usize>());
    let keys = rival.list(&Keys::prefix("")).await?.kvs;
    ensure!(keys.iter().all(|kv| kv.key.starts_with(b"run/")), "a key is outside its namespace: {keys:?}");
    Ok(())
}

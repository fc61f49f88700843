//! The Rust client under the lock conformance suite. `tests/tests/cluster/lock_conformance/driver.rs` has the protocol.

use std::{
    fs::File,
    io::Write,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context, Result, bail};
use conclave_client::{Client, Error, Guard, Leader, Mutex, Options, Session, SessionOptions};
use futures::future::try_join_all;
use tokio::{
    signal::unix::{SignalKind, signal},
    task::JoinHandle,
};

const WORKERS: u64 = 8;
const DEADLINES_MS: [u64; 5] = [0, 1, 4, 16, 64];
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const TRANSFER_BYTES: usize = 1_000_000;
const TRANSFER_DEADLINE: Duration = Duration::from_secs(120);

async fn take_turn(guard: Guard, mut journal: &File) -> Result<()> {
    journal.write_all(format!("enter {}\n", guard.token()).as_bytes())?;
    guard.put("locks/turn", "").await?;
    journal.write_all(format!("leave {}\n", guard.token()).as_bytes())?;
    Ok(guard.release().await?)
}

async fn contend(mutex: &Mutex, journal: &File, worker: u64) -> Result<()> {
    for deadline in DEADLINES_MS {
        if let Ok(guard) = tokio::time::timeout(Duration::from_millis(deadline + worker), mutex.lock()).await {
            take_turn(guard?, journal).await?;
        }
    }
    take_turn(mutex.lock().await?, journal).await
}

struct Driver {
    session: Session,
    waiting: Option<JoinHandle<Result<Guard, Error>>>,
    outcome: Option<Result<Guard, Error>>,
}

impl Driver {
    async fn answer(&mut self, request: &str) -> Result<String> {
        if let Some(finished) = self.waiting.take_if(|task| task.is_finished()) {
            self.outcome = Some(finished.await?);
        }
        match (request.splitn(3, ' ').collect::<Vec<_>>().as_slice(), &self.outcome) {
            (["acquire", name], _) => {
                let mutex = self.session.mutex(*name);
                self.waiting = Some(tokio::spawn(async move { mutex.lock().await }));
            }
            (["state"], None) => return Ok("waiting".into()),
            (["state"], Some(Ok(guard))) if guard.is_protected() => return Ok(format!("held {}", guard.token())),
            (["state"], Some(outcome)) => return Ok(format!("lost {:?}", outcome.as_ref().err())),
            (["release"], _) => {
                self.waiting.take().iter().for_each(JoinHandle::abort);
                self.outcome = None;
            }
            (["write", key], Some(Ok(guard))) => match guard.put((*key).to_owned(), "").await {
                Ok(_) => {}
                Err(Error::SessionLost | Error::Fenced) => return Ok("fenced".into()),
                Err(error) => return Err(error.into()),
            },
            (["contend", name, path], _) => {
                let mutex = self.session.mutex(*name);
                let journal = File::options().append(true).open(path)?;
                try_join_all((0..WORKERS).map(|worker| contend(&mutex, &journal, worker))).await?;
            }
            _ => bail!("unexpected request {request:?}"),
        }
        Ok("ok".into())
    }
}

fn block_while_exists(file: &str) {
    while Path::new(file).exists() {
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

async fn transfer(client: &Client, election: &str) -> Result<()> {
    let key = format!("large/{election}");
    client.put(key.clone(), vec![b'x'; TRANSFER_BYTES]).await?;
    println!("transferred {}", client.get(key).await?.context("the key is missing")?.value.len());
    Ok(())
}

async fn take_steps(leader: &Leader, is_blocking: bool) -> Result<()> {
    let mut ticks = tokio::time::interval(POLL_INTERVAL);
    loop {
        let checked_ms = UNIX_EPOCH.elapsed()?.as_millis();
        if leader.should_stop() {
            return Ok(());
        }

        println!("step {checked_ms}");
        if is_blocking {
            std::thread::park_timeout(POLL_INTERVAL);
        } else {
            ticks.tick().await;
        }
    }
}

/// Runs a candidate, as `lock_conformance/candidate.rs` describes.
async fn lead(endpoints: &str, user: &str, election: &str) -> Result<()> {
    tracing_subscriber::fmt().init();
    let mut stop = signal(SignalKind::terminate())?;
    let mut options = Options::new(endpoints.split(','));
    if !user.is_empty() {
        options = options.user_with(user, || std::fs::read_to_string("password").unwrap_or_default());
    }
    if Path::new("token").exists() {
        options = options.token_file("token");
    }
    let has_transfer = Path::new("transfer").exists();
    if has_transfer {
        options = options.deadline(TRANSFER_DEADLINE);
    }

    let client = &options.connect().await?;
    let candidate = client.lead_until(election, "", stop.recv(), |leader| async move {
        println!("work began");
        block_while_exists("block");
        if has_transfer {
            transfer(client, election).await?;
        }
        match std::fs::read_to_string("steps") {
            Ok(steps) => take_steps(&leader, steps == "blocking").await?,
            Err(_) => leader.stop_requested().await,
        }
        println!("work is ending");
        tokio::task::spawn_blocking(|| block_while_exists("linger")).await?;
        println!("work returned");
        anyhow::Ok(())
    });
    candidate.await.map(drop)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if let [mode, endpoints, user, election] = &arguments[..]
        && mode == "lead"
    {
        return lead(endpoints, user, election).await;
    }

    let [endpoints, user, password, namespace, ttl] = arguments.first_chunk().context("five arguments are needed")?;
    let mut options = Options::new(endpoints.split(',')).deadline(Duration::from_secs(60));
    if !user.is_empty() {
        options = options.user(user, password);
    }
    let client = options.connect().await?.namespace(namespace);
    let ttl = Duration::from_secs(ttl.parse()?);
    let session = Session::begin(&client, SessionOptions { ttl, grace: ttl / 2, delay: Duration::ZERO }).await?;

    println!("ok");
    let mut driver = Driver { session, waiting: None, outcome: None };
    while let Some(request) = tokio::task::spawn_blocking(|| std::io::stdin().lines().next()).await? {
        println!("{}", driver.answer(&request?).await?);
    }
    Ok(())
}

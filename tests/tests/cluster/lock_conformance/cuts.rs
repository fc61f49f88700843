//! Behind HAProxy, a member's connection breaks in the middle of a response.

use std::{
    net::SocketAddr,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use anyhow::{Context, Result, ensure};
use conclave_client::{Error, Keys, Options, Put};
use conclave_tests::{
    client::in_time,
    process::{conclavectl, run_async},
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{Language, World, leaders::Election, networks::start_balancer_for};

/// Only a large response reaches this. It is more than HAProxy buffers, so the client has a part of that response.
const BYTES_BEFORE_THE_CUT: usize = 200_000;
const VALUE_BYTES: usize = 1_000_000;

/// A relay to a member. Once armed, it closes one connection in the middle of a large response.
struct BreakingLink {
    address: SocketAddr,
    /// The member's bytes that may still pass. 0 means that the link is not armed.
    remaining: Arc<AtomicUsize>,
    _task: JoinSet<Result<()>>,
}

impl BreakingLink {
    async fn to(member: SocketAddr) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?;
        let remaining = Arc::new(AtomicUsize::new(0));

        let mut task = JoinSet::new();
        let shared = Arc::clone(&remaining);
        task.spawn(async move {
            loop {
                let (balancer, _) = listener.accept().await?;
                tokio::spawn(relay(balancer, TcpStream::connect(member).await?, Arc::clone(&shared)));
            }
        });
        Ok(Self { address, remaining, _task: task })
    }

    async fn cut_during<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.remaining.store(BYTES_BEFORE_THE_CUT, SeqCst);
        let outcome = work.await?;
        ensure!(self.remaining.load(SeqCst) == 0, "no response was cut");
        Ok(outcome)
    }
}

async fn relay(mut balancer: TcpStream, mut member: TcpStream, remaining: Arc<AtomicUsize>) -> std::io::Result<()> {
    let (mut from_balancer, mut to_balancer) = balancer.split();
    let (mut from_member, mut to_member) = member.split();
    let responses = async {
        let mut buffer = vec![0; 8 << 10];
        loop {
            let length = from_member.read(&mut buffer).await?;
            let allowed = remaining.load(SeqCst);
            remaining.store(allowed.saturating_sub(length), SeqCst);
            if length == 0 || (1..=length).contains(&allowed) {
                // A reset could discard the part that was sent.
                return to_balancer.shutdown().await;
            }
            to_balancer.write_all(&buffer[..length]).await?;
        }
    };
    tokio::try_join!(responses, copy(&mut from_balancer, &mut to_member)).map(drop)
}

pub(super) async fn read(world: &World) -> Result<()> {
    let link = BreakingLink::to(world.cluster.members[0].client).await?;
    let (url, _balancer) = start_balancer_for(world, vec![link.address]).await?;
    for language in Language::ALL {
        let election = Election::new(world, language).through(&url);
        let transfer = async {
            let leader = election.leader("", &[("transfer", "")]).await?;
            leader.until("transferred 1000000", 1).await?;
            election.end_first_term(&leader).await
        };
        link.cut_during(transfer).await.with_context(|| format!("{language:?}"))?;
    }

    let client = Options::new([url]).connect().await?;
    let mut watcher = client.watch(Keys::one("watched"), 0).start().await?;
    let change = async {
        world.client.put("watched", vec![0; VALUE_BYTES]).await?;
        Ok(in_time("event", watcher.next()).await??)
    };
    ensure!(link.cut_during(change).await?.events.len() == 1);
    Ok(())
}

/// Each write returns the large value that it has replaced.
pub(super) async fn write(world: &World) -> Result<()> {
    let link = BreakingLink::to(world.cluster.members[0].client).await?;
    let (url, _balancer) = start_balancer_for(world, vec![link.address]).await?;
    for key in ["library", "command"] {
        world.client.put(key, vec![b'x'; VALUE_BYTES]).await?;
    }

    let client = Options::new([url.clone()]).connect().await?;
    let transaction = client.transaction().then(Put::new("library", "new").return_previous());
    let outcome = link.cut_during(async { Ok(transaction.commit().await.map(drop)) }).await?;
    ensure!(matches!(outcome, Err(Error::Unknown(_))), "{outcome:?}");

    let mut put = Command::new(conclavectl()?);
    put.arg(format!("--endpoints={url}")).args(["--command-timeout=30s", "put", "--prev-kv", "command", "new"]);
    let ended = link.cut_during(run_async(put)).await?;
    ensure!(!ended.status.success() && ended.stderr.contains("code = Unavailable"), "{}", ended.stderr);

    for key in ["library", "command"] {
        let written = world.client.get(key).await?.context("the key is missing")?;
        ensure!(written.version == 2, "{key} has version {}", written.version);
    }
    Ok(())
}

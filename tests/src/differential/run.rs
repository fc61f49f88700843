//! The main loop: generates an operation, sends it to both servers, and compares the replies.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt::Debug,
    time::Instant,
};

use anyhow::{Result, bail};
use conclave_wire::{etcdserverpb as pb, mvccpb};

use super::{
    call::{Reply, call},
    coverage::Coverage,
    mutation::{InjectedMutation, Mutation},
    script::{Op, Script},
    ties::ordered,
    watch::Streams,
};
use crate::client::{Client, in_time};

/// Flags for both servers, so that progress notifications occur within a run.
pub const FLAGS: [&str; 1] = ["--watch-progress-notify-interval=300ms"];
/// Number of recent operations shown with a difference.
const HISTORY: usize = 25;
/// Maximum characters per operation in a report.
const MAX_DISPLAY_CHARS: usize = 600;
/// Hashes that etcd keeps (`hashStorageMaxSize`).
const HASHES: usize = 10;

/// One run.
#[derive(Clone, Debug)]
pub struct Config {
    /// The two servers; the first is the reference.
    pub urls: [String; 2],
    pub seed: u64,
    /// Operations to generate, excluding those that settle watchers.
    pub ops: u64,
    /// A mutation that the run should detect.
    pub mutation: Option<Mutation>,
    /// Whether full coverage is required. Use for long runs, or seeds known to reach it.
    pub complete: bool,
}

/// Statistics of a successful run.
#[derive(Debug)]
pub struct Summary {
    /// How often each option, error and shape occurred.
    pub counts: BTreeMap<String, u64>,
    /// Requests sent to each server, without watch requests.
    pub calls: u64,
    pub seconds: f64,
}

/// Two replies that should be equal and are not.
#[derive(Debug, thiserror::Error)]
#[error("{description} differ\n  first:  {first}\n  second: {second}")]
pub(super) struct Difference {
    description: String,
    first: String,
    second: String,
}

impl Difference {
    pub(super) fn check<T: PartialEq + Debug>(description: &str, first: &T, second: &T) -> Result<(), Self> {
        if first == second {
            return Ok(());
        }
        let [first, second] = [first, second].map(|reply| shortened(&format!("{reply:?}"), 4 * MAX_DISPLAY_CHARS));
        Err(Self { description: description.to_owned(), first, second })
    }

    /// Shows the first event that differs, not all of them.
    pub(super) fn check_events(
        id: i64,
        request: &pb::WatchCreateRequest,
        first: &[mvccpb::Event],
        second: &[mvccpb::Event],
    ) -> Result<(), Self> {
        if first == second {
            return Ok(());
        }
        let at = first.iter().zip(second).take_while(|(a, b)| a == b).count();
        let displayed = |events: &[mvccpb::Event]| {
            let rest = shortened(&format!("{:?}", events.get(at)), 2 * MAX_DISPLAY_CHARS);
            format!("{} events, number {at}: {rest}", events.len())
        };
        let description = format!("the events of watch {id} ({request:?})");
        Err(Self { description, first: displayed(first), second: displayed(second) })
    }
}

/// The two servers and their known state.
#[derive(Debug)]
pub(super) struct Pair {
    pub(super) urls: [String; 2],
    clients: [Client; 2],
    pub(super) revision: i64,
    pub(super) compacted: i64,
    /// Revisions whose hash etcd keeps: those of its last compactions.
    hashed: BTreeSet<i64>,
    pub(super) coverage: Coverage,
    pub(super) planted: InjectedMutation,
    history: VecDeque<String>,
    calls: u64,
}

impl Pair {
    async fn connect(config: &Config) -> Result<Self> {
        let clients = [Client::connect(&config.urls[0]).await?, Client::connect(&config.urls[1]).await?];
        let at = clients[0].maintenance.clone().hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
        Ok(Self {
            urls: config.urls.clone(),
            clients,
            revision: at.hash_revision,
            compacted: at.compact_revision,
            hashed: Some(at.compact_revision).filter(|revision| *revision >= 0).into_iter().collect(),
            coverage: Coverage::default(),
            planted: InjectedMutation::new(config.mutation),
            history: VecDeque::with_capacity(HISTORY),
            calls: 0,
        })
    }

    /// Records an operation for failure reports.
    pub(super) fn record(&mut self, description: String) {
        if self.history.len() == HISTORY {
            self.history.pop_front();
        }
        self.history.push_back(shortened(&description, MAX_DISPLAY_CHARS));
    }

    /// Sends one operation to both and compares.
    pub(super) async fn call(&mut self, op: &Op) -> Result<Reply> {
        self.calls += 1;
        self.record(format!("{op:?}"));
        let [a, b] = &mut self.clients;
        let both = async { tokio::join!(call(a, op), call(b, op)) };
        let (first, mut second) = in_time("reply", both).await?;
        if let Reply::Broken(reason) = &first {
            bail!("the first server broke a rule: {reason}");
        }
        self.planted.reply(&mut second);
        if first != second {
            Difference::check("replies", &ordered(op, &first), &ordered(op, &second))?;
            self.coverage.count("sort.ties");
        }
        if let Some(header) = first.header() {
            self.revision = header.revision;
        }
        if let (Op::Compact(r), Reply::Compact(_)) = (op, &first) {
            self.compacted = r.revision;
            self.hashed.insert(r.revision);
            if self.hashed.len() > HASHES {
                self.hashed.pop_first();
            }
        }
        self.coverage.call(op, &first, self.compacted);
        Ok(first)
    }
}

fn shortened(text: &str, max: usize) -> String {
    match text.char_indices().nth(max) {
        Some((at, _)) => format!("{}… ({} bytes)", &text[..at], text.len()),
        None => text.to_owned(),
    }
}

/// Runs one script against two servers with equal contents.
///
/// # Errors
/// Fails on a [`Difference`] (with the seed and last operations), missing coverage or a server failure.
pub async fn run(config: &Config) -> Result<Summary> {
    let started = Instant::now();
    let mut pair = Pair::connect(config).await?;
    let mut script = Script::new(config.seed);
    let mut streams = Streams::default();
    for n in 0..config.ops {
        (script.revision, script.compacted) = (pair.revision, pair.compacted);
        let op = script.next(&streams.watchers());
        if let Err(error) = step(&mut pair, &mut streams, &op).await {
            let last = pair.history.iter().map(String::as_str).collect::<Vec<_>>().join("\n  ");
            return Err(error.context(format!("operation {n} of seed {}; the last ones:\n  {last}", config.seed)));
        }
        if n == config.ops / 50 {
            pair.planted.arm();
        }
    }
    streams.settle(&mut pair).await?;
    if config.complete {
        let missing = pair.coverage.missing();
        if !missing.is_empty() {
            bail!("seed {}: {} operations did not cover: {}", config.seed, config.ops, missing.join(", "));
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    Ok(Summary { counts: pair.coverage.into_counts(), calls: pair.calls, seconds })
}

async fn step(pair: &mut Pair, streams: &mut Streams, op: &Op) -> Result<()> {
    match op {
        Op::Watch(op) => streams.step(pair, op).await,
        Op::Compact(_) => {
            streams.settle(pair).await?;
            pair.call(op).await.map(drop)
        }
        // etcd records the hash in the background, so its response depends on timing (see `compaction_hashes`). After a
        // compaction at revision 0, it even returns that hash for the current revision.
        Op::HashKv(r) if pair.hashed.contains(&r.revision) => {
            pair.coverage.count("hash_kv.kept");
            Ok(())
        }
        _ => pair.call(op).await.map(drop),
    }
}

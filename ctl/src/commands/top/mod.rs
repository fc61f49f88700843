//! `top`: shows live member activity.
//!
//! A background task (`Sampler`) polls the members' status and metrics every `--every`, and sends each sample through a
//! channel. The main task computes rates from two consecutive samples (`view`), and prints them or redraws the
//! terminal. With `--keys`, the main task also watches all keys and counts their changes (`ChangeCounter`).

mod clients;
mod terminal;
mod view;

use std::{
    convert::Infallible,
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use conclave_supervisor::Stop;
use conclave_wire::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tokio::{sync::mpsc, time::MissedTickBehavior};

use self::{
    clients::Clients,
    terminal::{Key, Terminal},
    view::{Sample, View},
};
use super::diagnose::{ALL_KEYS, ChangeStream, ClusterPoller, MetricsScraper, Tally, attach_pages, metrics_endpoints};
use crate::{
    cli::{Globals, Top},
    client::{Client, Config, Endpoint, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, emit},
};

/// Maximum time that a hung member can delay a request.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum interval. Faster polling would dominate the members' load.
const MIN_INTERVAL: Duration = Duration::from_millis(100);
const DEFAULT_SORT_COLUMN: usize = 0;

pub(super) async fn run(globals: &Globals, args: &Top) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let json = match invocation.printer.format {
        Format::Simple => false,
        Format::Json => true,
        other => return Err(other.not_supported()),
    };
    if args.every < MIN_INTERVAL {
        return Err(Failure::bad_args("--every must be at least 100ms"));
    }

    let metrics_urls = metrics_endpoints(&args.metrics.metrics_urls)?;
    let mut stop = Stop::new()?;
    let mut config = invocation.config.clone();
    config.command_timeout = config.command_timeout.min(TIMEOUT);
    let mut changes = ChangeCounter::new(&config, args.keys);
    let mut samples = spawn_poller(
        Sampler {
            poller: ClusterPoller::new(config.clone()),
            config,
            metrics_endpoints: metrics_urls,
            scraper: None,
            with_clients: args.clients,
        },
        args.every,
    );

    let first = next_sample(&mut samples, &mut changes, &mut stop).await?;
    let Some(mut before) = first else { return Ok(()) };
    let interactive = io::stdin().is_terminal() && io::stdout().is_terminal();
    if !json && !args.once && interactive {
        return run_full_screen(before, samples, changes, stop).await;
    }

    // JSON has one line per sample until the command is stopped. Text has a single table.
    while let Some(now) = next_sample(&mut samples, &mut changes, &mut stop).await? {
        let view = View::new(&before, &now);
        emit(if json { view.json() } else { view.text(DEFAULT_SORT_COLUMN) }.as_bytes())?;
        if args.once || !json {
            break;
        }
        before = now;
    }
    Ok(())
}

type Samples = mpsc::Receiver<Result<Sample, Failure>>;

/// Returns the next sample, or `None` on a stop signal.
async fn next_sample(
    samples: &mut Samples,
    changes: &mut ChangeCounter,
    stop: &mut Stop,
) -> Result<Option<Sample>, Failure> {
    tokio::select! {
        () = stop.requested() => Ok(None),
        never = changes.follow() => match never {},
        received = samples.recv() => {
            let mut sample = received.expect("the polling task runs until the program exits")?;
            sample.changes = changes.take();
            Ok(Some(sample))
        }
    }
}

/// Redraws the terminal after each sample or key press.
async fn run_full_screen(
    first: Sample,
    mut samples: Samples,
    mut changes: ChangeCounter,
    mut stop: Stop,
) -> Result<(), Failure> {
    let terminal = Terminal::enter().map_err(|error| {
        Failure::new(code::ERROR, format!("cannot use the terminal: {error}")).hint("--once shows one table.")
    })?;
    let mut keys = terminal::keys();
    let mut sort_column = DEFAULT_SORT_COLUMN;
    let mut before = first;
    let mut view = View::new(&before, &before);
    let mut problem = String::new();

    loop {
        terminal.draw(&format!("{}{problem}q quits, ← → sort, k shows which keys change", view.text(sort_column)))?;
        tokio::select! {
            () = stop.requested() => return Ok(()),
            never = changes.follow() => match never {},
            sample = samples.recv() => match sample.expect("the polling task runs until the program exits") {
                Ok(mut now) => {
                    now.changes = changes.take();
                    view = View::new(&before, &now);
                    before = now;
                    problem.clear();
                }
                // The failure may be brief, so keep the last view.
                Err(failure) => problem = format!("! no member responds: {failure}"),
            },
            key = keys.recv() => match key.unwrap_or(Key::Quit) {
                Key::Quit => return Ok(()),
                Key::Right => sort_column = (sort_column + 1) % view.sort_order_count(),
                Key::Left => sort_column = (sort_column + view.sort_order_count() - 1) % view.sort_order_count(),
                Key::ToggleKeyChanges => changes.enabled = !changes.enabled,
            },
        }
    }
}

struct Sampler {
    poller: ClusterPoller,
    config: Config,
    metrics_endpoints: Vec<Endpoint>,
    /// The member IDs of the last sample, and the scraper that was created for those members.
    scraper: Option<(Vec<u64>, MetricsScraper)>,
    with_clients: bool,
}

/// Polls in the background, so that the UI stays responsive.
fn spawn_poller(mut sampler: Sampler, interval: Duration) -> Samples {
    let (sender, receiver) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        let started = Instant::now();
        let mut ticks = tokio::time::interval(interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let sample = sampler.sample(started).await;
            if sender.send(sample).await.is_err() {
                return;
            }
        }
    });
    receiver
}

impl Sampler {
    async fn sample(&mut self, started: Instant) -> Result<Sample, Failure> {
        let mut report = self.poller.collect().await?;
        let members: Vec<u64> = report.members.iter().map(|seen| seen.member.id).collect();
        // Reuse the metrics clients unless the membership has changed.
        let scraper = match self.scraper.take() {
            Some((known, scraper)) if known == members => scraper,
            _ => MetricsScraper::new(&self.config, &self.metrics_endpoints, &report.members),
        };
        let at = started.elapsed().as_secs_f64();
        attach_pages(&mut report, scraper.scrape().await);
        self.scraper = Some((members, scraper));
        let leases = rpc!(self.poller.client, Repeat::Yes, LeaseClient.lease_leases, pb::LeaseLeasesRequest {});
        let clients = if self.with_clients { Some(Clients::collect(&mut self.poller, &report).await) } else { None };
        Ok(Sample { at, report, clients, leases: leases.ok().map(|leases| leases.leases.len()), changes: None })
    }
}

/// Counts all key changes, if enabled.
struct ChangeCounter {
    enabled: bool,
    client: Client,
    /// The watch on all keys, while it is open.
    stream: Option<ChangeStream>,
    /// The changes that have arrived after `since`, counted by key.
    tally: Tally,
    since: Instant,
}

impl ChangeCounter {
    fn new(config: &Config, enabled: bool) -> Self {
        let client = Client::new(config.clone());
        Self { enabled, client, stream: None, tally: Tally::default(), since: Instant::now() }
    }

    /// Counts changes while `enabled` is set, and reopens the watch if it ends.
    ///
    /// Never completes. Callers run it as one branch of a `select!`, and dropping it there loses no counted change.
    async fn follow(&mut self) -> Infallible {
        while self.enabled {
            match &mut self.stream {
                Some(stream) => {
                    let is_open = stream.next(&mut self.tally).await;
                    if !is_open {
                        self.stream = None;
                    }
                }
                None => {
                    let deadline = self.client.deadline();
                    self.stream = ChangeStream::open(&mut self.client, ALL_KEYS, deadline).await.ok();
                    self.tally = Tally::default();
                    self.since = Instant::now();
                    // Without permission to read all keys, only this panel is disabled.
                    self.enabled = self.stream.is_some();
                }
            }
        }
        self.stream = None;
        std::future::pending().await
    }

    /// Returns the changes since the previous call, or `None` if no watch is open.
    fn take(&mut self) -> Option<Tally> {
        self.stream.as_ref()?;
        let mut tally = std::mem::take(&mut self.tally);
        tally.seconds = self.since.elapsed().as_secs_f64();
        self.since = Instant::now();
        Some(tally)
    }
}

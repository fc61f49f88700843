//! `top`: shows live member activity. Rates are computed between consecutive samples.

mod terminal;
mod view;

use std::{
    convert::Infallible,
    io::{self, IsTerminal},
    time::{Duration, Instant},
};

use conclave_proto::etcdserverpb::{self as pb, lease_client::LeaseClient};
use tokio::{sync::mpsc, time::MissedTickBehavior};

use self::{
    terminal::{Key, Terminal},
    view::{Sample, View},
};
use super::{
    Session, ask,
    examine::{EVERYTHING, Lookout, Pages, Tally, Traffic, places},
    session::Stop,
};
use crate::{
    cli::{Globals, Top},
    client::{Client, Config, Endpoint, Repeat},
    failure::{Failure, code},
    print::{Format, emit},
};

/// Maximum time that a hung member can delay a request.
const PATIENCE: Duration = Duration::from_secs(1);
/// Minimum interval. Faster polling would dominate the members' load.
const SHORTEST: Duration = Duration::from_millis(100);

pub(super) async fn run(globals: &Globals, args: &Top) -> Result<(), Failure> {
    let session = Session::new(globals)?;
    let json = match session.printer.format {
        Format::Simple => false,
        Format::Json => true,
        other => return Err(other.not_supported()),
    };
    if args.every < SHORTEST {
        return Err(Failure::bad_args("--every must be at least 100ms"));
    }
    let places = places(&args.metrics.metrics_urls)?;
    let mut stop = Stop::new()?;
    let mut config = session.config.clone();
    config.command_timeout = config.command_timeout.min(PATIENCE);
    let mut changes = Changes::new(&config, args.keys);
    let mut looks = looks(Source { lookout: Lookout::new(config.clone()), config, places, pages: None }, args.every);
    let first = next(&mut looks, &mut changes, &mut stop).await?;
    let Some(mut before) = first else { return Ok(()) };
    let people = io::stdin().is_terminal() && io::stdout().is_terminal();
    if !json && !args.once && people {
        return live(before, looks, changes, stop).await;
    }
    while let Some(now) = next(&mut looks, &mut changes, &mut stop).await? {
        let view = View::new(&before, &now);
        emit(if json { view.json() } else { view.text(0) }.as_bytes())?;
        if args.once || !json {
            break;
        }
        before = now;
    }
    Ok(())
}

type Looks = mpsc::Receiver<Result<Sample, Failure>>;

/// Returns the next sample, or `None` on a stop signal.
async fn next(looks: &mut Looks, changes: &mut Changes, stop: &mut Stop) -> Result<Option<Sample>, Failure> {
    tokio::select! {
        () = stop.asked() => Ok(None),
        never = changes.follow() => match never {},
        look = looks.recv() => {
            let mut sample = look.expect("the polling task runs until the program exits")?;
            sample.changes = changes.take();
            Ok(Some(sample))
        }
    }
}

async fn live(first: Sample, mut looks: Looks, mut changes: Changes, mut stop: Stop) -> Result<(), Failure> {
    let terminal = Terminal::enter().map_err(|error| {
        Failure::new(code::ERROR, format!("cannot use the terminal: {error}")).hint("--once shows one table.")
    })?;
    let (mut keys, mut sorted, mut before) = (terminal::keys(), 0, first);
    let (mut view, mut trouble) = (View::new(&before, &before), String::new());
    loop {
        terminal.draw(&format!("{}{trouble}q quits, ← → sort, k shows which keys change", view.text(sorted)))?;
        tokio::select! {
            () = stop.asked() => return Ok(()),
            never = changes.follow() => match never {},
            look = looks.recv() => match look.expect("the polling task runs until the program exits") {
                Ok(mut now) => {
                    now.changes = changes.take();
                    view = View::new(&before, &now);
                    (before, trouble) = (now, String::new());
                }
                // The failure may be brief, so keep the last view.
                Err(failure) => trouble = format!("! no member responds: {failure}"),
            },
            key = keys.recv() => match key.unwrap_or(Key::Quit) {
                Key::Quit => return Ok(()),
                Key::Right => sorted = (sorted + 1) % view.orders(),
                Key::Left => sorted = (sorted + view.orders() - 1) % view.orders(),
                Key::Keys => changes.wanted = !changes.wanted,
            },
        }
    }
}

struct Source {
    lookout: Lookout,
    config: Config,
    places: Vec<Endpoint>,
    /// Metrics clients, and the member IDs they were created for.
    pages: Option<(Vec<u64>, Pages)>,
}

/// Polls in the background, so that the UI stays responsive.
fn looks(mut source: Source, every: Duration) -> Looks {
    let (sender, receiver) = mpsc::channel(1);
    tokio::task::spawn_local(async move {
        let begun = Instant::now();
        let mut ticks = tokio::time::interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let look = source.look(begun).await;
            if sender.send(look).await.is_err() {
                return;
            }
        }
    });
    receiver
}

impl Source {
    async fn look(&mut self, begun: Instant) -> Result<Sample, Failure> {
        let mut picture = self.lookout.look().await?;
        let members: Vec<u64> = picture.members.iter().map(|seen| seen.member.id).collect();
        let pages = match self.pages.take() {
            Some((known, pages)) if known == members => pages,
            _ => Pages::new(&self.config, &self.places, &picture.members),
        };
        let at = begun.elapsed().as_secs_f64();
        picture.take_pages(pages.visit().await);
        self.pages = Some((members, pages));
        let leases = ask!(self.lookout.client, Repeat::Yes, LeaseClient.lease_leases, pb::LeaseLeasesRequest {});
        Ok(Sample { at, picture, leases: leases.ok().map(|leases| leases.leases.len()), changes: None })
    }
}

/// Counts all key changes, if enabled.
struct Changes {
    wanted: bool,
    client: Client,
    traffic: Option<Traffic>,
    tally: Tally,
    since: Instant,
}

impl Changes {
    fn new(config: &Config, wanted: bool) -> Self {
        let client = Client::new(config.clone());
        Self { wanted, client, traffic: None, tally: Tally::default(), since: Instant::now() }
    }

    /// Counts changes until dropped. Cancel-safe.
    async fn follow(&mut self) -> Infallible {
        while self.wanted {
            match &mut self.traffic {
                Some(traffic) => {
                    if !traffic.next(&mut self.tally).await {
                        self.traffic = None;
                    }
                }
                None => {
                    let deadline = self.client.deadline();
                    self.traffic = Traffic::open(&mut self.client, EVERYTHING, deadline).await.ok();
                    (self.tally, self.since) = (Tally::default(), Instant::now());
                    // Without permission to read all keys, only this panel is disabled.
                    self.wanted = self.traffic.is_some();
                }
            }
        }
        self.traffic = None;
        std::future::pending().await
    }

    /// Returns the changes since the previous call.
    fn take(&mut self) -> Option<Tally> {
        self.traffic.as_ref()?;
        let mut tally = std::mem::take(&mut self.tally);
        tally.seconds = self.since.elapsed().as_secs_f64();
        self.since = Instant::now();
        Some(tally)
    }
}

//! The application, which is a process of its own so that the client library's resources can be measured.
//!
//! It holds a lock in each protocol, and exits if it loses one. Once a second it sends a burst of each [`Load`], with
//! names that it never uses again, and prints its [`Counts`].

mod consul;
mod etcd;
pub(crate) mod zookeeper;

use std::{
    cell::RefCell,
    env,
    io::{BufRead, BufReader},
    net::SocketAddr,
    path::PathBuf,
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use conclave_tests::{client::in_time, process::Process};
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, task::spawn_blocking, time::interval};

use crate::deployment::MEMBERS;
use etcd::Etcd;

/// This program runs as the application if the variable is set. It holds the [`Settings`] as JSON.
pub(crate) const SETTINGS_VARIABLE: &str = "AGEING_APPLICATION";
const SECOND: Duration = Duration::from_secs(1);
/// An election may fail the bursts that are in flight.
const REQUIRED_PERCENT: u64 = 95;

#[derive(Default, Deserialize, Serialize)]
pub(crate) struct Settings {
    /// The directory of the certificates.
    pub(crate) dir: PathBuf,
    /// The length of the load. The locks stay held afterwards.
    pub(crate) seconds: u64,
    pub(crate) etcd: Vec<String>,
    pub(crate) zookeeper: Vec<SocketAddr>,
    pub(crate) consul: Vec<SocketAddr>,
}

#[derive(Clone, Copy)]
pub(crate) enum Load {
    Leases,
    Watches,
    Locks,
    Registrations,
    ZooKeeper,
    Consul,
}

/// The operations of each load that were part of a successful burst.
pub(crate) type Counts = [u64; Load::ALL.len()];

impl Load {
    pub(crate) const ALL: [Self; 6] =
        [Self::Leases, Self::Watches, Self::Locks, Self::Registrations, Self::ZooKeeper, Self::Consul];

    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Leases => "etcd leases",
            Self::Watches => "etcd watches",
            Self::Locks => "library locks",
            Self::Registrations => "library registrations",
            Self::ZooKeeper => "ZooKeeper locks and watches",
            Self::Consul => "Consul sessions, locks, watches and registrations",
        }
    }

    fn per_burst(self) -> u64 {
        match self {
            Self::Leases => etcd::LEASES,
            Self::Watches => etcd::WATCHES,
            Self::Locks => etcd::LOCKS,
            Self::Registrations => etcd::REGISTRATIONS,
            Self::ZooKeeper => zookeeper::OPERATIONS,
            Self::Consul => consul::OPERATIONS,
        }
    }

    pub(crate) fn required_per_hour(self) -> u64 {
        self.per_burst() * 3_600 * REQUIRED_PERCENT / 100
    }

    async fn burst(self, etcd: &Etcd, settings: &Settings, round: u64) -> Result<()> {
        let member = round as usize % MEMBERS;
        match self {
            Self::Leases => etcd.leases(round).await,
            Self::Watches => etcd.watches(round).await,
            Self::Locks => etcd.locks(round).await,
            Self::Registrations => etcd.registrations(round).await,
            Self::ZooKeeper => zookeeper::burst(settings.zookeeper[member], round).await,
            Self::Consul => {
                let address = settings.consul[member];
                spawn_blocking(move || consul::burst(address, round)).await?
            }
        }
    }
}

/// The application's process, as the test sees it.
pub(crate) struct Application {
    process: Process,
    counts: watch::Receiver<Counts>,
}

impl Application {
    /// Returns when the load begins.
    pub(crate) async fn start(settings: &Settings) -> Result<Self> {
        let mut command = Command::new(env::current_exe()?);
        command.env(SETTINGS_VARIABLE, serde_json::to_string(settings)?).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command)?;
        let lines = BufReader::new(process.stdout.take().context("no output")?).lines();
        let (sender, counts) = watch::channel(Counts::default());
        thread::spawn(move || {
            for counts in lines.map_while(|line| serde_json::from_str(&line.ok()?).ok()) {
                sender.send_replace(counts);
            }
        });

        let mut application = Self { process, counts };
        application.counts.changed().await.context("the application did not start")?;
        Ok(application)
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    /// Fails if the application has ended, as it does when it loses a lock.
    pub(crate) fn counts(&self) -> Result<Counts> {
        self.counts.has_changed().context("the application has ended")?;
        Ok(*self.counts.borrow())
    }
}

pub(crate) async fn run(settings: Settings) -> Result<()> {
    let etcd = Etcd::connect(&settings).await?;
    zookeeper::create_setting(settings.zookeeper[0]).await?;
    let counts = RefCell::new(Counts::default());
    let loads = async {
        join_all(Load::ALL.map(|load| repeat(load, &etcd, &settings, &counts))).await;
        Ok(())
    };
    tokio::try_join!(
        loads,
        report(&counts),
        etcd.hold_lock(),
        zookeeper::hold_lock(settings.zookeeper[1]),
        consul::hold_lock(settings.consul[2]),
    )
    .map(drop)
}

async fn repeat(load: Load, etcd: &Etcd, settings: &Settings, counts: &RefCell<Counts>) {
    let mut ticker = interval(SECOND);
    for round in 0..settings.seconds {
        ticker.tick().await;
        match in_time("end of the burst", load.burst(etcd, settings, round)).await.flatten() {
            Ok(()) => counts.borrow_mut()[load as usize] += load.per_burst(),
            Err(error) => eprintln!("second {round}: {}: {error:#}", load.description()),
        }
    }
}

async fn report(counts: &RefCell<Counts>) -> Result<()> {
    let mut ticker = interval(SECOND);
    loop {
        ticker.tick().await;
        println!("{}", serde_json::to_string(counts)?);
    }
}

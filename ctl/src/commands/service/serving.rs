//! `service register -- PROGRAM`: keeps an instance discoverable while its program can serve.
//!
//! The instance is registered after the program has begun to listen, and removed before the program is told to stop. With
//! a check, it is registered only while that passes. Unlike a lock, a registration excludes nobody, so the program keeps
//! running through a failed check and through any outage of the cluster.

use std::{io, process::ExitStatus, time::Duration};

use reqwest::Url;
use rustix::process::Signal;
use tokio::{
    net::{TcpStream, UnixStream},
    time::{Instant, sleep, timeout},
};

use super::listing::Listing;
use crate::{
    cli::ServiceInstance,
    commands::{program, program_check::ProgramCheck},
    failure::Failure,
    print::{notice, notices, warn},
    supervisor::{Event, Running, Stop},
};

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which a program that does not listen yet is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(3);

pub(super) async fn run(
    args: &ServiceInstance,
    mut listing: Listing<'_>,
    check: Option<ProgramCheck>,
    mut signals: Stop,
) -> Result<(), Failure> {
    let options = &args.program;
    notices::write_in_background()?;
    let mut running = program::start(&options.words, options.supervision, /* deadline */ None, |_| {})?;
    signals.receive_ignored()?;
    // If the cluster refuses the instance, there must be a program to stop.
    running.tree.started().await;

    let absence = listing.absence;
    let mut refusal = None;
    let event = tokio::select! {
        event = serve(&mut running, &mut signals) => event,
        // After a success, the pattern does not match, so only `serve` continues.
        Err(failure) = publish(args, &mut listing, check.as_ref()) => {
            refusal = Some(failure);
            Some(Event::StopSignal(Signal::TERM))
        }
        failure = absence.run(check.as_ref()) => {
            refusal = Some(failure);
            running.stop_unhealthy();
            None
        }
    };

    listing.withdraw().await;
    if matches!(event, Some(Event::StopSignal(_))) {
        let _ = timeout(listing.remaining_drain(), running.tree.wait()).await;
    }

    let ended = finish(&mut running, &mut signals, event).await;
    match refusal {
        Some(failure) => Err(failure),
        None => program::exit_like(ended.map_err(|error| program::cannot_run(&options.words, &error))?),
    }
}

/// Waits until the instance must leave discovery. Returns `None` if the program has failed and left processes behind.
async fn serve(running: &mut Running, signals: &mut Stop) -> Option<Event> {
    loop {
        let event = running.step(signals).await;
        // A helper that outlives a failed server must not keep the dead address listed.
        running.stop_if_failed();
        if event.is_some() || running.is_stopping() {
            return event;
        }
    }
}

/// Handles `event` and the later ones, until the run is over.
async fn finish(running: &mut Running, signals: &mut Stop, mut event: Option<Event>) -> io::Result<ExitStatus> {
    loop {
        match event {
            Some(Event::StopSignal(signal)) => running.forward(signal),
            Some(Event::Ended(ended)) => return ended,
            None => {}
        }
        event = running.step(signals).await;
    }
}

/// Registers the instance once it listens. With a check, continues to follow that for as long as it is polled.
async fn publish(
    args: &ServiceInstance,
    listing: &mut Listing<'_>,
    check: Option<&ProgramCheck>,
) -> Result<(), Failure> {
    if !args.program.no_wait {
        wait_until_listening(&args.address).await;
    }
    let Some(check) = check else { return listing.publish().await };

    check.first_pass().await;
    loop {
        // The probes continue during an outage, so that a program that fails meanwhile is not published afterwards.
        let reason = tokio::select! {
            reason = check.failure() => reason,
            Err(refusal) = listing.publish() => return Err(refusal),
        };

        warn(format_args!("the health check failed: {reason}; the instance is withdrawn until it passes"));
        listing.absence.failed();
        listing.withdraw().await;
        check.recovery().await;
    }
}

async fn wait_until_listening(address: &str) {
    let mut notice_at = Some(Instant::now() + NOTICE_DELAY);
    loop {
        let connected = timeout(PROBE_TIMEOUT, connect(address)).await;
        let Err(error) = connected.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) else { return };
        // Only a refusal shows that nothing listens. Behind NAT, a machine may be unable to reach its own address.
        if !matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) {
            return warn(format_args!("cannot check that the program listens on {address}: {error}; registering it"));
        }

        if notice_at.take_if(|at| *at <= Instant::now()).is_some() {
            notice(format_args!("Waiting for the program to listen on {address}; --no-wait registers it at once"));
        }
        sleep(PROBE_INTERVAL).await;
    }
}

/// Opens and closes a connection to a record's address: `HOST:PORT`, a URL or a Unix socket.
async fn connect(address: &str) -> io::Result<()> {
    if let Some(("unix" | "unixs", path)) = address.split_once(':') {
        return UnixStream::connect(path.strip_prefix("//").unwrap_or(path)).await.map(drop);
    }
    let url = Url::parse(address).ok().filter(|_| address.contains("://"));
    let authority = url.and_then(|url| Some(format!("{}:{}", url.host_str()?, url.port_or_known_default()?)));
    TcpStream::connect(authority.as_deref().unwrap_or(address)).await.map(drop)
}

//! `service register -- PROGRAM`: keeps an instance discoverable while its program can serve.
//!
//! The instance is registered after the program has begun to listen, and removed before the program is told to stop. With
//! a check, it is registered only while that passes. Unlike a lock, a registration excludes nobody, so the program keeps
//! running through a failed check and through any outage of the cluster.

use std::{
    env, io,
    process::{Command, ExitStatus},
    time::Duration,
};

use conclave_client::{Client, Discovery};
use conclave_net::systemd;
use conclave_supervisor::{Event, Running, Stop};
use conclave_wire::conclave::v1::EndReason;
use reqwest::Url;
use rustix::process::Signal;
use tokio::{
    net::{TcpStream, UnixStream},
    signal::unix,
    time::{Instant, sleep, timeout},
};

use super::listing::Listing;
use crate::{
    cli::ServiceInstance,
    failure::Failure,
    holding::{
        end_reason, nested, program, program_check::ProgramCheck, readiness::InstanceReadiness, systemd_watchdog,
    },
    print::{notice, notices, warn},
};

const PROBE_INTERVAL: Duration = Duration::from_millis(100);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after which a program that does not listen yet is reported.
const NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The time after which a program that does not stop is reported. By default, a lock has killed it by then.
const STOP_WARNING_DELAY: Duration = Duration::from_secs(15);

pub(super) async fn run(
    client: &Client,
    args: &ServiceInstance,
    mut listing: Listing<'_>,
    check: Option<ProgramCheck>,
    signals: Stop,
) -> Result<(), Failure> {
    let options = &args.program;
    let mut signals = signals.passing_quit(options.pass_quit || nested::lock_passes_quit());
    let readiness = InstanceReadiness::new(args.ready_url.as_ref()).await?;
    let mut last_calls = nested::last_calls()?;
    notices::write_in_background()?;
    let mut running =
        program::start(&options.words, options.supervision, /* deadline */ None, prepare_for_systemd)?;
    signals.receive_ignored()?;
    // If the cluster refuses the instance, there must be a program to stop.
    running.tree.started().await;

    let absence = listing.absence;
    let mut refusal = None;
    let event = tokio::select! {
        event = serve(&mut running, &mut signals) => event,
        // After a success, the pattern does not match, so only `serve` continues.
        Err(failure) = publish(args, &mut listing, &readiness, check.as_ref()) => {
            refusal = Some(failure);
            Some(Event::StopSignal(Signal::TERM))
        }
        failure = absence.run(check.as_ref()) => {
            refusal = Some(failure);
            running.stop_unhealthy();
            None
        }
    };

    readiness.fail();
    if let Some(Event::Ended(Ok(status))) = &event {
        absence.exited(*status);
        systemd_watchdog::take_back();
    }
    let reason = exit_reason(event.as_ref(), &running);
    let stop = async {
        let leave = async {
            listing.withdraw(reason.clone()).await;
            if matches!(event, Some(Event::StopSignal(_))) && !listing.remaining_drain().is_zero() {
                let _ = timeout(listing.remaining_drain(), drain(client, args, &mut running)).await;
            }
        };
        // The program must get its signal before the lock kills it.
        let is_urgent = tokio::select! {
            biased;
            () = leave => false,
            _ = last_calls.recv() => true,
        };
        let ended = finish(&mut running, &mut signals, event, is_urgent, &mut last_calls).await;
        systemd_watchdog::take_back();
        if is_urgent {
            listing.withdraw(reason.clone()).await;
        }
        ended
    };
    let ended = tokio::select! {
        biased;
        ended = stop => ended,
        never = absence.follow_stop(options.drain().saturating_add(STOP_WARNING_DELAY)) => match never {},
    };
    match refusal {
        Some(failure) => Err(failure),
        None => program::exit_like(ended.map_err(|error| program::cannot_run(&options.words, &error))?),
    }
}

/// Returns how the program has failed, if that is why [`serve`] returned `event`.
fn exit_reason(event: Option<&Event>, running: &Running) -> Option<EndReason> {
    match event {
        Some(Event::Ended(Ok(status))) => end_reason::of_exit(*status),
        Some(_) => None,
        None => end_reason::of_exit(running.tree.outlived_status()?),
    }
}

/// Keeps the program from telling systemd that it is ready before it is listed. One that must answer systemd's watchdog
/// still needs the socket.
fn prepare_for_systemd(command: &mut Command) {
    systemd_watchdog::hand_over(command);
    if env::var_os("WATCHDOG_USEC").is_none() {
        command.env_remove(systemd::SOCKET_VARIABLE);
    }
}

/// Lets the program serve until it exits. Returns at once if the drain would only delay a leader's successor.
async fn drain(client: &Client, args: &ServiceInstance, running: &mut Running) {
    if nested::is_under_lock() && args.program.drain.is_none() && !has_other_instance(client, args).await {
        return notice("Stopping without a drain, because callers have no other instance");
    }
    let _ = running.tree.wait().await;
}

async fn has_other_instance(client: &Client, args: &ServiceInstance) -> bool {
    // A leader is usually alone, so assume that if this user may not read the service.
    let Ok(service) = Discovery::begin(client, &args.service).await else { return false };
    let (instances, _) = service.instances();
    instances.iter().any(|other| other.record.healthy && other.record.address != args.address)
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

/// Handles `event` and the later ones, until the run is over. `is_urgent` says that the last call has come already.
async fn finish(
    running: &mut Running,
    signals: &mut Stop,
    mut event: Option<Event>,
    mut is_urgent: bool,
    last_calls: &mut unix::Signal,
) -> io::Result<ExitStatus> {
    let mut warn_at = Some(Instant::now() + STOP_WARNING_DELAY);
    loop {
        match event {
            Some(Event::StopSignal(signal)) => running.forward(signal),
            Some(Event::Ended(ended)) => return ended,
            None => {}
        }
        if is_urgent {
            running.ask_all_to_stop();
        }
        if warn_at.take_if(|at| *at <= Instant::now()).is_some() {
            warn(format_args!(
                "the program has not stopped; waiting for it, while its instance stays withdrawn. --kill-after limits \
                 the wait, and --pass-quit keeps a program listed that continues after SIGQUIT"
            ));
        }
        event = tokio::select! {
            event = running.step(signals) => event,
            _ = last_calls.recv() => {
                is_urgent = true;
                None
            }
        };
    }
}

/// Registers the instance once it listens. With a check, continues to follow that for as long as it is polled.
async fn publish(
    args: &ServiceInstance,
    listing: &mut Listing<'_>,
    readiness: &InstanceReadiness,
    check: Option<&ProgramCheck>,
) -> Result<(), Failure> {
    if !args.program.no_wait {
        wait_until_listening(&args.address).await;
    }
    let Some(check) = check else { return listing.publish().await.map(|()| readiness.pass()) };

    check.first_pass().await;
    loop {
        // The probes continue during an outage, so that a program that fails meanwhile is not published afterwards.
        let reason = tokio::select! {
            reason = check.failure() => reason,
            Err(refusal) = async { listing.publish().await.map(|()| readiness.pass()) } => return Err(refusal),
        };

        warn(format_args!("the health check failed: {reason}; the instance is withdrawn until it passes"));
        readiness.fail();
        listing.absence.failed();
        listing.withdraw(Some(end_reason::failed_check(reason))).await;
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

//! Runs the user's program for `lock`, `queue work` and `cron`, and stops it before another machine can take over.
//!
//! The program may run only while this process has a `Holding`: a lock, a claimed job, or the leadership of a schedule.
//! The holding depends on the session of the `Holder`, which is a lease that heartbeats renew. If the cluster becomes
//! unreachable, the lease can expire without this process being told. The program is therefore stopped shortly before
//! the earliest time at which that can happen. The watchdog, a separate process that is the program's parent, is told
//! that time too, and kills the program if this process is paused.
//!
//! The parameter `prepare` sets the program's environment and input.

use std::{
    env,
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    pin::pin,
    process::{Command, ExitStatus},
    time::Duration,
};

use rustix::{
    fs::{Access, access},
    io::Errno,
    process::Signal,
};
use tokio::time::{Instant, sleep};

use super::{
    run_marker::RunMarker,
    session::{Holder, Holding, OpenSession},
};
use crate::{
    failure::{Failure, code},
    print::{quote, warn},
    supervisor::{Keyboard, Tree},
};

/// The program gets SIGTERM a tenth of the TTL before its lock can expire, and SIGKILL a hundredth before.
pub(super) const SIGTERM_TTL_DIVISOR: u32 = 10;
const SIGKILL_TTL_DIVISOR: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The time from the program's exit until its remaining processes are reported.
const WARNING_DELAY: Duration = Duration::from_secs(1);
/// The exit code if a signal ended the program. etcdctl exits with -1, which the shell sees as 255.
const SIGNALLED_EXIT_CODE: i32 = 255;

/// Fails if the program is missing or not executable, so that a worker finds out before it uses up a job or a run.
pub(super) fn check_executable(argv: &[OsString]) -> Result<(), Failure> {
    let program = &argv[0];
    let candidates: Vec<PathBuf> = if program.as_encoded_bytes().contains(&b'/') {
        vec![PathBuf::from(program)]
    } else {
        // Without `PATH`, the C library chooses the directories.
        let Some(path) = env::var_os("PATH") else { return Ok(()) };
        env::split_paths(&path).map(|directory| directory.join(program)).collect()
    };

    let mut reason = Errno::NOENT;
    for candidate in candidates {
        match access(candidate.as_path(), Access::EXEC_OK) {
            Ok(()) => return Ok(()),
            Err(Errno::NOENT) => {}
            Err(other) => reason = other,
        }
    }
    Err(cannot_run(argv, &io::Error::from(reason)))
}

/// Waits until the previous program for `resource` has ended, and then runs this one until all its processes have
/// exited. Signals are forwarded, and followed by SIGKILL after `kill_after`.
///
/// # Errors
/// With [`code::UNPROTECTED`] if the program was stopped or not started because `holding` was lost or about to be.
pub(super) async fn supervise(
    holder: &mut Holder,
    resource: &[u8],
    holding: &Holding<'_>,
    argv: &[OsString],
    kill_after: Duration,
    prepare: impl FnOnce(&mut Command),
) -> Result<ExitStatus, Failure> {
    // While the program runs, a *marker* lease tells the next holder of `resource` to wait. The marker's ID is a hash
    // of the resource's name. Namespaces separate keys but share lease IDs, so the hash includes the session's key
    // prefix. Otherwise, locks of the same name in two namespaces would wait for each other.
    let resource = [&holder.session().key_prefix()[..], resource].concat();
    let mut marker = RunMarker::new(&holder.current.client, &resource, holder.current.ttl);
    tokio::select! {
        biased;
        signal = holder.stop.next() => return Ok(ExitStatus::from_raw(signal.as_raw())),
        () = holder.current.at_risk(holding, SIGTERM_TTL_DIVISOR) => return Err(unprotected(argv, "not started")),
        () = marker.acquire() => {}
    }

    let ended = tokio::select! {
        ended = run(holder, holding, argv, kill_after, prepare) => ended,
        never = marker.keep() => match never {},
    };
    marker.release().await;
    ended
}

/// Starts the program, and waits for the first of three endings:
///
/// - The program and all its descendants, the `Tree`, have exited.
/// - `kill_after` has passed since the first forwarded signal, so the tree is killed. Zero disables this.
/// - `holding` is lost or about to expire, so the tree gets SIGTERM and then SIGKILL.
async fn run(
    holder: &mut Holder,
    holding: &Holding<'_>,
    argv: &[OsString],
    kill_after: Duration,
    prepare: impl FnOnce(&mut Command),
) -> Result<ExitStatus, Failure> {
    let name = quote(argv[0].as_encoded_bytes());
    let to_failure = |error: io::Error| cannot_run(argv, &error);
    let session = &holder.current;
    let deadline = || session.at_risk_from(holding, SIGKILL_TTL_DIVISOR);
    let mut keyboard = Keyboard::new().map_err(to_failure)?;
    let mut tree = Tree::spawn(argv, Some(deadline()), prepare).map_err(to_failure)?;

    let mut at_risk = pin!(session.at_risk(holding, SIGTERM_TTL_DIVISOR));
    let mut signalled_at = None::<Instant>;
    // When the program was first seen to have exited while its descendants still ran.
    let mut background_since = None::<Instant>;
    let mut has_warned = false;
    // A signal that cut the work short, but that the program's own exit status may not show.
    let mut interrupted_by = None::<Signal>;
    let ended = loop {
        // Wake up in time to postpone the watchdog's deadline again, however short the TTL or a job's claim is.
        let kill_at = deadline();
        tree.postpone_deadline(kill_at);
        let pause = POLL_INTERVAL.min(kill_at.saturating_duration_since(Instant::now()) / 2);

        // A signal stays queued until there is a program to forward it to.
        let has_started = tree.has_started();
        tokio::select! {
            biased;
            // Signals come first, because one that was sent to the whole process group may have ended the tree already.
            signal = holder.stop.next(), if has_started => {
                if background_since.is_some() || tree.is_background_only() {
                    interrupted_by = Some(signal);
                }
                tree.forward(signal, &mut keyboard);
                signalled_at.get_or_insert_with(Instant::now);
            }
            ended = tree.wait() => break ended,
            () = &mut at_risk => return Err(stop_before_expiry(&mut tree, session, holding, argv).await),
            () = sleep(pause) => {}
        }

        if !kill_after.is_zero() && signalled_at.is_some_and(|at| at.elapsed() >= kill_after) {
            interrupted_by = Some(Signal::KILL);
            warn(format_args!("{name} did not stop within --kill-after and was killed"));
            break tree.kill().await;
        }

        // Warn once, and not about background processes that end right after the program.
        if !has_warned && tree.is_background_only() {
            let since = *background_since.get_or_insert_with(Instant::now);
            if since.elapsed() >= WARNING_DELAY {
                warn(format_args!("{name} has exited; waiting for its background processes"));
                has_warned = true;
            }
        }
    };

    // The watchdog killed the tree because its deadline was not postponed in time, as when this process is paused.
    if tree.has_timed_out() {
        return Err(unprotected(argv, "killed"));
    }
    let status = ended.map_err(to_failure)?;
    match interrupted_by {
        Some(signal) if status.success() => Ok(ExitStatus::from_raw(signal.as_raw())),
        _ => Ok(status),
    }
}

/// Asks the tree to stop, and kills it before another holder can start. Returns the error to report.
async fn stop_before_expiry(
    tree: &mut Tree,
    session: &OpenSession,
    holding: &Holding<'_>,
    argv: &[OsString],
) -> Failure {
    tree.postpone_deadline(session.at_risk_from(holding, SIGKILL_TTL_DIVISOR));
    tree.signal(Signal::TERM);
    let has_ended = tokio::select! {
        _ = tree.wait() => true,
        () = session.at_risk(holding, SIGKILL_TTL_DIVISOR) => false,
        // The session may recover, but the decision to stop stands.
        () = sleep(session.ttl / SIGTERM_TTL_DIVISOR) => false,
    };
    match tree.kill().await {
        Ok(_) if has_ended && !tree.has_timed_out() => unprotected(argv, "stopped"),
        Ok(_) => unprotected(argv, "killed"),
        Err(error) => cannot_run(argv, &error),
    }
}

fn cannot_run(argv: &[OsString], error: &io::Error) -> Failure {
    Failure::new(code::ERROR, format!("cannot run {}: {error}", quote(argv[0].as_encoded_bytes())))
}

fn unprotected(argv: &[OsString], outcome: &str) -> Failure {
    let name = quote(argv[0].as_encoded_bytes());
    let text = format!("session expired: {name} was {outcome}, because the lock could not be kept");
    Failure::new(code::UNPROTECTED, text).retryable(true).hint(
        "Its key was deleted, its lease was revoked, or the cluster was unreachable for too long. Check `conclavectl status`; \
         a larger --ttl tolerates longer outages.",
    )
}

/// Makes the program's exit code that of this command.
pub(super) fn check_status(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(Failure::new(code, format!("exit status {code}"))),
        (None, signal) => {
            Err(Failure::new(SIGNALLED_EXIT_CODE, format!("ended by signal {}", signal.unwrap_or_default())))
        }
    }
}

//! Runs the user's program for `lock`, `queue work` and `cron`, and stops it before another machine can take over.
//!
//! The program may run only while this process has a `Holding`: a lock, a claimed job, or the leadership of a schedule.
//! The holding depends on the session of the `Holder`, which is a lease that heartbeats renew. If the cluster becomes
//! unreachable, the lease can expire without this process being told. The program is therefore stopped shortly before
//! the earliest time at which that can happen.
//!
//! `words` is always the program's command line, and `prepare` sets its environment and input.

use std::{
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    pin::pin,
    process::{Command, ExitStatus},
    time::Duration,
};

use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use super::{
    run_marker::RunMarker,
    session::{Holder, Holding},
};
use crate::{
    failure::{Failure, code},
    print::{quote, warn},
    supervisor::Tree,
};

/// The program gets SIGTERM a tenth of the TTL before its lock can expire, and SIGKILL a hundredth before.
pub(super) const SIGTERM_TTL_DIVISOR: u32 = 10;
const SIGKILL_TTL_DIVISOR: u32 = 100;
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The polls after the program's exit until its remaining processes are reported.
const POLLS_BEFORE_WARNING: u64 = 10;

/// Runs a program until all its processes have exited. Signals are forwarded, and followed by SIGKILL after `kill_after`.
/// It starts once the previous program for the same `resource` has ended.
///
/// # Errors
/// With [`code::UNPROTECTED`] if it was stopped because `holding` was lost or about to be.
pub(super) async fn supervise(
    holder: &mut Holder,
    resource: &[u8],
    holding: &Holding<'_>,
    words: &[OsString],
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
        () = holder.current.at_risk(holding, SIGTERM_TTL_DIVISOR) => return Err(unprotected(words, "not started")),
        () = marker.acquire() => {}
    }

    let ended = tokio::select! {
        ended = run(holder, holding, words, kill_after, prepare) => ended,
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
    words: &[OsString],
    kill_after: Duration,
    prepare: impl FnOnce(&mut Command),
) -> Result<ExitStatus, Failure> {
    let name = quote(words[0].as_encoded_bytes());
    let to_failure = |error: io::Error| Failure::new(code::ERROR, format!("cannot run {name}: {error}"));
    let mut tree = Tree::spawn(words, prepare).map_err(to_failure)?;

    let mut at_risk = pin!(holder.current.at_risk(holding, SIGTERM_TTL_DIVISOR));
    let mut signalled_at = None::<Instant>;
    let mut polls_since_exit = 0_u64;
    loop {
        // A signal stays queued until there is a program to forward it to.
        let has_started = tree.has_started();
        tokio::select! {
            biased;
            ended = tree.wait() => return ended.map_err(to_failure),
            () = &mut at_risk => break,
            signal = holder.stop.next(), if has_started => {
                tree.signal(signal);
                signalled_at.get_or_insert_with(Instant::now);
            }
            () = sleep(POLL_INTERVAL) => {}
        }

        if !kill_after.is_zero() && signalled_at.is_some_and(|at| at.elapsed() >= kill_after) {
            let ended = tree.kill().await;
            warn(format_args!("{name} did not stop within --kill-after and was killed"));
            return ended.map_err(to_failure);
        }

        // Warn once, and not about background processes that end right after the program.
        if tree.program_has_exited() {
            polls_since_exit += 1;
        }
        if polls_since_exit == POLLS_BEFORE_WARNING {
            warn(format_args!("{name} has exited; waiting for its background processes"));
        }
    }

    // The lock is at risk: ask the program to stop, and kill it before another holder can start.
    tree.signal(Signal::TERM);
    let outcome = tokio::select! {
        _ = tree.wait() => "stopped",
        () = holder.current.at_risk(holding, SIGKILL_TTL_DIVISOR) => "killed",
        // The session may recover, but the decision to stop stands.
        () = sleep(holder.current.ttl / SIGTERM_TTL_DIVISOR) => "killed",
    };
    tree.kill().await.map_err(to_failure)?;
    Err(unprotected(words, outcome))
}

fn unprotected(words: &[OsString], outcome: &str) -> Failure {
    let name = quote(words[0].as_encoded_bytes());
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
        // etcdctl exits with -1 here.
        (None, signal) => Err(Failure::new(255, format!("ended by signal {}", signal.unwrap_or_default()))),
    }
}

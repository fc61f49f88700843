//! Runs the user's program for `lock` and the recipes' commands, and stops it before another machine can take over.
//!
//! The program may run only while this process has a `Holding`: a lock, a job, a partition, or a schedule's leadership.
//! The holding depends on the session of the `Holder`, which is a lease that heartbeats renew. If the cluster becomes
//! unreachable, the lease can expire without this process being told. The program is therefore stopped shortly before
//! the earliest time at which that can happen. The watchdog, a separate process that is the program's parent, is told
//! that time too, and kills the program if this process is paused.
//!
//! The parameter `prepare` sets the program's environment and input. The future `check_failed` is first polled when the
//! program has started. If it returns a reason, the program is stopped.

use std::{
    env,
    ffi::OsString,
    io,
    os::unix::process::ExitStatusExt,
    path::PathBuf,
    pin::pin,
    process::{Command, ExitStatus},
};

use conclave_supervisor::{
    Event, Process, Running, Tree, Warning,
    times::{Escalation, is_too_late_for_sigterm},
};
use rustix::{
    fs::{Access, access},
    io::Errno,
    process::Signal,
};
use tokio::time::{Instant, sleep};

use super::{
    end_reason,
    run_marker::RunMarker,
    session::{Holder, Holding, OpenSession},
};
use crate::{
    cli::Supervision,
    failure::{Failure, code},
    print::{notice, quote, warn},
};

const UNPROTECTED: &str = "the lock could not be kept";

/// Fails if the program is missing or not executable, so that a worker finds out before it uses up a job or a run.
pub(crate) fn check_executable(argv: &[OsString]) -> Result<(), Failure> {
    find_executable(argv).map(drop)
}

/// Returns the program's file, or `None` if that is unknown until the program starts.
fn find_executable(argv: &[OsString]) -> Result<Option<PathBuf>, Failure> {
    let program = &argv[0];
    let candidates: Vec<PathBuf> = if program.as_encoded_bytes().contains(&b'/') {
        vec![PathBuf::from(program)]
    } else {
        // Without `PATH`, the C library chooses the directories.
        let Some(path) = env::var_os("PATH") else { return Ok(None) };
        env::split_paths(&path).map(|directory| directory.join(program)).collect()
    };

    let mut reason = Errno::NOENT;
    for candidate in candidates {
        match access(candidate.as_path(), Access::EXEC_OK) {
            Ok(()) => return Ok(Some(candidate)),
            Err(Errno::NOENT) => {}
            Err(other) => reason = other,
        }
    }
    Err(cannot_run(argv, &io::Error::from(reason)))
}

/// Whether the program is this very file. A wrapper or another release of the same name may treat its arguments and
/// variables differently.
pub(crate) fn is_conclavectl(argv: &[OsString]) -> bool {
    let Ok(Some(program)) = find_executable(argv) else { return false };
    matches!((program.canonicalize(), env::current_exe()), (Ok(program), Ok(own)) if program == own)
}

/// Waits until the previous program for `resource` has ended, and then runs this one.
///
/// # Errors
/// With [`code::UNPROTECTED`] if the program was stopped or not started because `holding` was lost or about to be,
/// because it was handed over, or because its check failed.
pub(crate) async fn supervise(
    holder: &mut Holder,
    resource: &[u8],
    holding: &Holding<'_>,
    argv: &[OsString],
    options: Supervision,
    prepare: impl FnOnce(&mut Command),
    check_failed: impl Future<Output = String>,
) -> Result<ExitStatus, Failure> {
    // While the program runs, a *marker* lease tells the next holder of `resource` to wait. The marker's ID is a hash
    // of the resource's name. Namespaces separate keys but share lease IDs, so the hash includes the session's key
    // prefix. Otherwise, locks of the same name in two namespaces would wait for each other.
    let resource = [&holder.session().key_prefix()[..], resource].concat();
    let mut marker = RunMarker::new(&holder.current.client, &holder.config, &resource, holder.current.ttl);
    tokio::select! {
        biased;
        signal = holder.stop.next_request() => return Ok(ExitStatus::from_raw(signal.as_raw())),
        () = holder.current.at_risk(holding, Escalation::Term) => return Err(unprotected(&argv[options.named_word..], "not started")),
        () = marker.acquire(|| holder.current.session.is_asked_to_leave()) => {}
    }
    if holder.session().is_asked_to_leave() {
        holder.current.explain_end(holding, end_reason::handed_over());
        marker.release().await;
        return Err(handed_over(&argv[options.named_word..], "not started"));
    }

    let ended = tokio::select! {
        ended = run(holder, holding, argv, options, prepare, check_failed) => ended,
        never = marker.keep() => match never {},
    };
    marker.release().await;
    ended
}

/// Starts the program. The watchdog kills it at `deadline`, unless that is postponed.
pub(crate) fn start(
    argv: &[OsString],
    options: Supervision,
    deadline: Option<Instant>,
    prepare: impl FnOnce(&mut Command),
) -> Result<Running, Failure> {
    let name = quote(argv[options.named_word].as_encoded_bytes());
    let warn = move |warning, example| print_warning(&name, warning, example);
    Tree::spawn(argv, deadline, prepare)
        .and_then(|tree| Running::new(tree, options.into(), warn))
        .map_err(|error| cannot_run(argv, &error))
}

fn print_warning(name: &str, warning: Warning, example: Option<Process>) {
    let example = example.map(|process| format!("{} (pid {})", quote(process.name.as_bytes()), process.pid));
    match warning {
        Warning::TimeLimitReached => warn(format_args!("{name} has reached --time-limit; stopping it")),
        Warning::Killed => warn(format_args!("{name} did not stop within --kill-after and was killed")),
        Warning::Waiting { could_leave_daemons } => {
            let example = example.map(|process| format!(", such as {process}")).unwrap_or_default();
            let advice =
                if could_leave_daemons { "; add --leave-daemons if they are not part of the work" } else { "" };
            warn(format_args!("{name} has exited; waiting for its background processes{example}{advice}"));
        }
        Warning::HelperLeft => {
            let Some(helper) = example else { return };
            warn(format_args!(
                "{name} has exited, and its helper {helper} continues unsupervised; add --wait-for-daemons if it is part \
                 of the work"
            ));
        }
    }
}

/// Runs the program to its end. If `holding` is lost or about to expire first, all its processes are stopped.
async fn run(
    holder: &mut Holder,
    holding: &Holding<'_>,
    argv: &[OsString],
    options: Supervision,
    prepare: impl FnOnce(&mut Command),
    check_failed: impl Future<Output = String>,
) -> Result<ExitStatus, Failure> {
    let session = &holder.current;
    let deadline = || session.at_risk_from(holding, Escalation::Kill);
    let mut running = start(argv, options, Some(deadline()), |command| {
        if is_conclavectl(argv) {
            holder.config.pass_earlier_passwords_to(command);
        }
        prepare(command);
    })?;
    // Unlike the other commands, `lock` starts no further program.
    if matches!(holding, Holding::Lock(_)) {
        holder.stop.receive_ignored()?;
    }

    // From here on, messages name the user's program, and not a nested command.
    let argv = &argv[options.named_word..];
    let mut at_risk = pin!(session.at_risk(holding, Escalation::Term));
    let mut check_failed = pin!(check_failed);
    let mut requests = StopRequests::default();
    let ended = loop {
        let kill_at = deadline();
        running.tree.postpone_deadline(kill_at);
        // A program that is shutting down may fail its check, and must still get its time to stop.
        let is_checked = !running.is_stopping();
        tokio::select! {
            biased;
            event = running.step(&mut holder.stop) => match event {
                Some(Event::StopSignal(signal)) => {
                    requests.by_signal = true;
                    running.forward(signal);
                }
                Some(Event::Ended(ended)) => break ended,
                None => {}
            },
            () = &mut at_risk => return Err(stop_before_expiry(&mut running.tree, session, holding, argv).await),
            // The loop continues, so the lock is kept until the last process has ended.
            reason = &mut check_failed, if is_checked => {
                warn(format_args!("the health check failed: {reason}; stopping the program"));
                session.explain_end(holding, end_reason::failed_check(reason));
                requests.by_check = true;
                running.stop_unhealthy();
            }
            () = session.session.asked_to_leave(), if !requests.by_handover => {
                notice("Handing the lock over once the program has stopped");
                requests.by_handover = true;
                running.hand_over();
            }
            // Wake up in time to postpone the watchdog's deadline again, however short the TTL or a job's claim is.
            () = sleep(kill_at.saturating_duration_since(Instant::now()) / 2) => {}
        }
    };
    conclude(&running, ended, requests, session, holding, argv)
}

/// The requests to stop the program that have arrived during its run.
#[derive(Clone, Copy, Default)]
struct StopRequests {
    by_signal: bool,
    by_check: bool,
    by_handover: bool,
}

/// Returns the result of a run that has `ended`, and tells the timeline its cause.
fn conclude(
    running: &Running,
    ended: io::Result<ExitStatus>,
    requests: StopRequests,
    session: &OpenSession,
    holding: &Holding<'_>,
    argv: &[OsString],
) -> Result<ExitStatus, Failure> {
    // The watchdog killed the tree because its deadline was not postponed in time, as when this process is paused.
    if running.tree.has_timed_out() {
        session.explain_end(holding, end_reason::killed(UNPROTECTED));
        return Err(unprotected(argv, "killed"));
    }
    if requests.by_check {
        let name = quote(argv[0].as_encoded_bytes());
        return Err(Failure::new(code::UNPROTECTED, format!("{name} was stopped, because its health check failed")));
    }
    let status = ended.map_err(|error| cannot_run(argv, &error))?;
    if running.is_handed_over() {
        session.explain_end(holding, end_reason::handed_over());
        // A service manager that has also asked for a stop expects the program's own status.
        if !requests.by_signal {
            return Err(handed_over(argv, "stopped"));
        }
    } else if !requests.by_signal
        && let Some(reason) = end_reason::of_exit(status)
    {
        session.explain_end(holding, reason);
    }
    Ok(status)
}

/// Asks the tree to stop, and kills it before another holder can start. Returns the error to report.
async fn stop_before_expiry(
    tree: &mut Tree,
    session: &OpenSession,
    holding: &Holding<'_>,
    argv: &[OsString],
) -> Failure {
    session.explain_end(holding, end_reason::killed(UNPROTECTED));
    tree.postpone_deadline(session.at_risk_from(holding, Escalation::Kill));

    let is_late = is_too_late_for_sigterm(session.ttl, session.protected_for());
    let has_ended = !is_late && {
        tree.signal(Signal::TERM);
        tokio::select! {
            _ = tree.wait() => true,
            () = session.at_risk(holding, Escalation::Kill) => false,
            // The session may recover, but the decision to stop stands.
            () = sleep(Escalation::Term.lead_time(session.ttl)) => false,
        }
    };
    match tree.kill().await {
        Ok(_) if has_ended && !tree.has_timed_out() => unprotected(argv, "stopped"),
        Ok(_) => unprotected(argv, "killed"),
        Err(error) => cannot_run(argv, &error),
    }
}

pub(crate) fn cannot_run(argv: &[OsString], error: &io::Error) -> Failure {
    let code = if error.kind() == io::ErrorKind::NotFound { code::NO_SUCH_PROGRAM } else { code::NOT_EXECUTABLE };
    Failure::new(code, format!("cannot run {}: {error}", quote(argv[0].as_encoded_bytes())))
}

fn unprotected(argv: &[OsString], outcome: &str) -> Failure {
    let name = quote(argv[0].as_encoded_bytes());
    let text = format!("session expired: {name} was {outcome}, because {UNPROTECTED}");
    Failure::new(code::UNPROTECTED, text).retryable(true).hint(
        "Its key was deleted, its lease was revoked, or the cluster was unreachable for too long. Check `conclavectl status`; \
         a larger --ttl tolerates longer outages.",
    )
}

fn handed_over(argv: &[OsString], outcome: &str) -> Failure {
    let name = quote(argv[0].as_encoded_bytes());
    Failure::new(code::UNPROTECTED, format!("{name} was {outcome}, because the lock was handed over"))
        .hint("Run this command again to stand by.")
}

/// Fails with the code that a shell reports for `status`, unless that is 0.
pub(crate) fn check_status(status: ExitStatus) -> Result<(), Failure> {
    match (status.code(), status.signal().unwrap_or_default()) {
        (Some(0), _) => Ok(()),
        (Some(code), _) => Err(Failure::new(code, format!("exit status {code}"))),
        (None, signal) => Err(Failure::new(code::SIGNAL_BASE + signal, format!("ended by signal {signal}"))),
    }
}

/// Ends this command as its program ended.
pub(crate) fn exit_like(status: ExitStatus) -> Result<(), Failure> {
    match status.signal().and_then(Signal::from_named_raw) {
        // An exit code would not do. systemd counts only death by these signals as a clean stop, and a shell ends its
        // script after Ctrl-C only if the command died of it.
        Some(signal @ (Signal::TERM | Signal::INT)) => Err(Failure::signalled(signal.as_raw())),
        _ => check_status(status),
    }
}

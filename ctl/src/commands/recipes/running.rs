//! `queue work` and `cron`, which run a program repeatedly and rejoin after an outage.
//!
//! Both work under a *session*: a lease that a `Holder` owns and renews. In each round they wait for a job or a
//! scheduled time, and pass the program to `supervise`.
//! `supervise` stops the program if the job's claim, the schedule's leadership or the session is about to be lost.
//! `run_in_session` then opens a new session and continues. `topic consume` uses the same parts.

use std::{
    convert::Infallible,
    fs::{self, File},
    future::pending,
    os::unix::fs::FileExt,
    process::Command,
    slice,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use conclave_client::{
    Backoff, Error, Run, Schedule, Scheduler,
    queue::{Claim, Queue},
};
use conclave_supervisor::Stop;
use rustix::fs::{MemfdFlags, memfd_create};

use super::RecipeContext;
use crate::{
    cli::recipes::Program,
    client::{Config, Deadline},
    failure::Failure,
    holding::{
        program::{check_executable, check_status, supervise},
        session::{Holder, Holding},
    },
    print::{notice, warn},
    server_error::ServerError,
};

/// A claim is extended this many times per visibility timeout, so that it survives a failed extension.
const EXTENSIONS_PER_TIMEOUT: u32 = 4;

/// Whether the same request can succeed later: after an outage, with a new password, or once a quota allows it.
pub(super) fn can_retry(config: &Config, error: &Error) -> bool {
    config.can_retry(error) || error.is_quota_error()
}

/// Reports an error that will be retried. Pauses after a refusal, which a member returns without any delay.
async fn prepare_retry(error: &Error, backoff: &mut Backoff) {
    warn(format_args!("{error}; retrying"));
    if !error.is_transient() {
        backoff.wait().await;
    }
}

/// Retries `wait` while it can succeed later. Returns `None` if a signal arrives.
pub(super) async fn retry_until_stopped<T>(
    config: &Config,
    stop: &mut Stop,
    mut wait: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    let mut backoff = Backoff::default();
    loop {
        let error = tokio::select! {
            biased;
            () = stop.requested() => return Ok(None),
            result = wait() => match result {
                Err(error) if can_retry(config, &error) => error,
                result => return result.map(Some),
            },
        };
        tokio::select! {
            () = stop.requested() => return Ok(None),
            () = prepare_retry(&error, &mut backoff) => {}
        }
    }
}

/// Runs `work`, and again with a new session after each retryable failure, until it succeeds or a signal arrives.
///
/// `count` limits the runs or records across all sessions, and `None` means no limit. The last argument of `work` is
/// the number that is left, which `work` decrements.
pub(super) async fn run_in_session(
    context: &RecipeContext,
    ttl: i64,
    count: Option<u64>,
    mut stop: Stop,
    mut work: impl AsyncFnMut(&mut Holder, &mut Stop, &mut u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    // `supervise` takes signals from the holder's own `Stop`, and forwards them to the program. `stop`
    // still has the signal afterwards, so `work` ends instead of starting another run.
    let mut holder = Holder::with_stop(&context.invocation, ttl, stop.subscribe()?, Deadline::NEVER).await?;
    let mut remaining = count.unwrap_or(u64::MAX);
    let attempt = async |holder: &mut Holder| match work(holder, &mut stop, &mut remaining).await {
        // No run is left, so a new session would have nothing to do.
        Err(failure) if remaining == 0 => Err(failure.permanent()),
        Err(failure) if failure.is_quota_error() => Err(failure.retryable(true)),
        outcome => outcome,
    };
    let done = holder.rejoining(attempt).await;
    holder.close().await;
    done.map(drop)
}

/// Returns a program's standard input. Unlike a pipe, a file in memory never blocks its writer.
pub(super) fn input_file(content: &[u8]) -> std::io::Result<File> {
    let input = File::from(memfd_create("input", MemfdFlags::CLOEXEC)?);
    input.write_all_at(content, 0)?;
    Ok(input)
}

/// `queue work`: runs the program once for each job, with the job's body as its standard input.
pub(super) async fn work(
    context: &RecipeContext,
    queue: &Queue,
    retry_in: Duration,
    program: &Program,
) -> Result<(), Failure> {
    check_executable(&program.words)?;
    let stop = Stop::for_command(/* has_program */ true)?;
    run_in_session(context, program.ttl, program.count, stop, async |holder, stop, remaining| {
        let mut worker = queue.worker(holder.session());
        while *remaining > 0 {
            let claims = retry_until_stopped(&context.invocation.config, stop, async || worker.claim(1).await).await?;
            let Some(claim) = claims.and_then(|mut claims| claims.pop()) else { break };
            *remaining -= 1;

            let visibility = claim.visibility();
            let input = input_file(&claim.body)?;
            let prepare = |command: &mut Command| {
                command.stdin(input).env("CONCLAVE_JOB_ID", claim.id());
                command.env("CONCLAVE_JOB_ATTEMPT", claim.attempt().to_string());
                command.env("CONCLAVE_JOB_TOKEN", claim.token().to_string());
            };

            // An error of `supervise`, such as a lost claim, leaves this closure. If only the program fails, the job is
            // marked as failed and the loop continues.
            let job = Holding::Job(&claim, visibility);
            let job_id = claim.id();
            let run =
                supervise(holder, job_id.as_bytes(), &job, &program.words, program.supervision, prepare, pending());
            let ended = tokio::select! {
                ended = run => ended,
                never = extend(&claim, visibility / EXTENSIONS_PER_TIMEOUT) => match never {},
            };
            let status = match ended {
                // The program could not be started. Record the reason in the job before this worker exits.
                Err(failure) if !failure.is_retryable => {
                    let _ = claim.fail(failure.text(), retry_in).await;
                    return Err(failure);
                }
                ended => ended?,
            };
            match check_status(status) {
                Ok(()) => complete(&context.invocation.config, queue, &claim).await?,
                Err(failure) => {
                    warn(format_args!("attempt {} of job {} failed: {}", claim.attempt(), claim.id(), failure.text()));
                    claim.fail(failure.text(), retry_in).await?;
                }
            }
        }
        Ok(())
    })
    .await
}

/// Marks the job as done. Retries while the claim lasts, because the job would otherwise run again.
async fn complete(config: &Config, queue: &Queue, claim: &Claim) -> Result<(), Error> {
    let mut backoff = Backoff::default();
    loop {
        match queue.done(slice::from_ref(claim)).await {
            Err(error) if can_retry(config, &error) && claim.is_protected() => {
                prepare_retry(&error, &mut backoff).await
            }
            outcome => return outcome,
        }
    }
}

/// Keeps extending the claim. Never completes; the caller drops it when the program has ended.
async fn extend(claim: &Claim, interval: Duration) -> Infallible {
    loop {
        tokio::time::sleep(interval).await;
        if let Err(error) = claim.extend().await {
            warn(format_args!("the claim of job {} was not extended: {error}", claim.id()));
        }
    }
}

/// `cron`: runs the program at each scheduled time at which this process leads.
pub(super) async fn cron(
    context: &RecipeContext,
    name: &str,
    schedule: Schedule,
    program: &Program,
) -> Result<(), Failure> {
    check_executable(&program.words)?;
    let stop = Stop::for_command(/* has_program */ true)?;
    run_in_session(context, program.ttl, program.count, stop, async |holder, stop, remaining| {
        let mut scheduler = Scheduler::join(&context.client, holder.session(), name, schedule.clone()).await?;
        if let Some(replaced) = scheduler.replaced_schedule() {
            notice(format_args!("The schedule is now '{schedule}' instead of '{replaced}'"));
        }
        while *remaining > 0 {
            let Some(run) =
                retry_until_stopped(&context.invocation.config, stop, async || scheduler.next().await).await?
            else {
                break;
            };
            *remaining -= 1;
            // The previous run was never marked as done.
            if let Some(time_s) = run.interrupted {
                warn(format_args!("the run of {time_s} was interrupted"));
            }

            let failure = run_once(holder, name, &run, program).await?;
            if let Some(failure) = &failure {
                warn(format_args!("the run of {} failed: {failure}", run.time_s));
            }
            let host = fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
            run.done_with(failure.as_deref().unwrap_or("ok"), host.trim_end()).await?;
        }
        Ok(())
    })
    .await
}

/// Runs the program for one scheduled time. Returns the reason if it failed.
async fn run_once(holder: &mut Holder, name: &str, run: &Run, program: &Program) -> Result<Option<String>, Failure> {
    let mut started = None;
    let prepare = |command: &mut Command| {
        started = Some(Instant::now());
        command.env("CONCLAVE_CRON_TIME", run.time_s.to_string());
        command.env("CONCLAVE_CRON_TOKEN", run.office.token().to_string());
    };
    // `run.office` is this process's leadership of the schedule, held in the same way as a shard. Losing the
    // leadership stops the program.
    let holding = Holding::Shard(&run.office);
    let ended = tokio::select! {
        ended = supervise(holder, name.as_bytes(), &holding, &program.words, program.supervision, prepare, pending()) => ended?,
        never = report_blocking(run) => match never {},
    };

    let exceeded = program.supervision.time_limit.filter(|limit| started.is_some_and(|at| at.elapsed() >= *limit));
    Ok(check_status(ended).err().map(|failure| match exceeded {
        Some(limit) => format!("stopped at its time limit of {limit:?}"),
        None => failure.text().to_owned(),
    }))
}

/// Warns once when the next run is due. Never completes; the caller drops it when the program has ended.
async fn report_blocking(run: &Run) -> Infallible {
    if let Some(next_time_s) = run.next_time_s {
        let due = UNIX_EPOCH + Duration::from_secs(next_time_s.unsigned_abs());
        tokio::time::sleep(due.duration_since(SystemTime::now()).unwrap_or_default()).await;
        warn(format_args!(
            "the run of {} has not ended, and blocks the run of {next_time_s}; --time-limit stops a run that hangs",
            run.time_s
        ));
    }
    pending().await
}

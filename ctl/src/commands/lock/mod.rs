//! `lock`: holds a lock until a signal arrives, or while a program runs.

mod preflight;
mod standby;

use std::{
    ffi::{OsStr, OsString},
    future::pending,
    os::unix::{ffi::OsStrExt, process::ExitStatusExt},
    process::{Command, ExitStatus},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_client::Guard;
use conclave_net::systemd;
use conclave_supervisor::Stop;
use conclave_wire::etcdserverpb::RangeResponse;
use tokio::time::timeout;

use self::standby::outlast_outage;
use super::locks;
use crate::{
    arguments::bytes,
    cli::{Globals, Lock, Probing, ServiceInstance},
    client::Deadline,
    failure::{Failure, code},
    holding::{
        death_proof::DeathProof,
        nested, program,
        program_check::ProgramCheck,
        readiness::Readiness,
        session::{Holder, Holding},
        systemd_watchdog,
    },
    invocation::Invocation,
    print::{Printable, notice, quote},
};

const EXPIRED: &str = "session expired";
const DEFAULT_KILL_AFTER: Duration = Duration::from_secs(10);
const DEFAULT_START_PERIOD: Duration = Duration::from_secs(60);
/// The end of a wait of this length is reported, as the wait itself is.
const NOTABLE_WAIT: Duration = Duration::from_secs(1);

pub(super) async fn run(globals: &Globals, mut args: Lock) -> Result<(), Failure> {
    let [name, words @ ..] = &args.args[..] else {
        return Err(Failure::bad_args("lock takes a lock name argument and an optional command to execute"));
    };
    let registration = nested::registration(words)?;
    let check = health_check(&args, registration.as_ref())?;
    if let Some(ServiceInstance { program, .. }) = registration {
        args.supervision.is_nested = true;
        args.supervision.named_word = words.len() - program.words.len();
        if args.supervision.kill_after.is_none() {
            let limit = program.supervision.kill_after.unwrap_or(DEFAULT_KILL_AFTER);
            args.supervision.nested_drain = program.drain();
            args.supervision.kill_after =
                Some(if limit.is_zero() { limit } else { limit.saturating_add(program.drain()) });
        }
        args.pass_quit |= program.pass_quit;
        // A program that the nested command still shows as starting must not be stopped by default.
        args.start_period.get_or_insert(program.start_period.max(DEFAULT_START_PERIOD));
    }
    args.supervision.kill_after.get_or_insert(DEFAULT_KILL_AFTER);

    let invocation = Invocation::new(globals)?;
    let stop = Stop::for_command(/* has_program */ !words.is_empty())?.passing_quit(args.pass_quit);
    let readiness = Readiness::default();
    let reports_readiness = args.ready_url.is_some() || systemd::is_listening();
    if reports_readiness {
        readiness.announce(args.ready_url.as_ref()).await?;
    }

    let deadline = wait_limit(&args).map_or(Deadline::NEVER, Deadline::after);
    let open_session = async || Holder::with_stop(&invocation, args.ttl, stop.subscribe()?, deadline).await;
    let can_hand_over = is_standby(&args, words);
    let mut holder = Holder { readiness, can_hand_over, ..outlast_outage(&args, &stop, deadline, open_session).await? };
    let done = async {
        if reports_readiness {
            outlast_outage(&args, &stop, deadline, async || Box::pin(preflight::check(words)).await).await?;
        }
        hold(&invocation, &mut holder, stop, bytes(name.clone()), words, &args, check).await
    }
    .await;
    holder.close().await;
    done
}

/// Returns the check of `--check`, or else that of the nested `registration`, if there is one.
fn health_check(args: &Lock, registration: Option<&ServiceInstance>) -> Result<Option<ProgramCheck>, Failure> {
    if let Some(target) = args.check.clone() {
        if args.args.len() < 2 {
            return Err(Failure::bad_args("--check needs a program, as in `lock NAME --check=URL -- PROGRAM`"));
        }
        let target = match registration {
            Some(instance) => target.at(&instance.address)?,
            None => target,
        };
        return ProgramCheck::new(&target, &args.probing.for_lock(None)).map(Some);
    }
    if let Some(ServiceInstance { check: Some(target), probing, program, .. }) = registration {
        if program.stop_after.is_some() {
            return Err(Failure::bad_args("--stop-after has no effect here, because `lock` adopts the check")
                .hint("`lock` stops a failing program itself. To delay that, raise --failures-before-critical."));
        }
        return ProgramCheck::new(target, &args.probing.for_lock(Some(probing))).map(Some);
    }

    if args.probing != Probing::default() || args.start_period.is_some() {
        return Err(Failure::bad_args("the options of a check need --check, here or on a nested registration"));
    }
    Ok(None)
}

/// Whether this command can take part in a handover. A script that limits its wait runs a job, and a successor without
/// a program would stop the holder in vain.
fn is_standby(args: &Lock, words: &[OsString]) -> bool {
    !words.is_empty()
        && wait_limit(args).is_none()
        && program::check_executable(&words[args.supervision.named_word..]).is_ok()
}

fn wait_limit(args: &Lock) -> Option<Duration> {
    if args.no_wait { Some(Duration::ZERO) } else { args.wait }
}

/// Waits for the lock for at most `limit`, or indefinitely.
async fn acquire(
    invocation: &Invocation,
    holder: &mut Holder,
    name: &Bytes,
    limit: Option<Duration>,
) -> Result<(Guard, RangeResponse), Failure> {
    let describe_holder = async |token| locks::describe_holder(invocation, name, token).await;
    let Some(limit) = limit else { return holder.acquire(name, Bytes::new(), describe_holder).await };
    let deadline = Deadline::after(limit);
    let text = str::from_utf8(name).map_err(|_| Failure::bad_args("--wait and --no-wait need a lock name in UTF-8"))?;

    // The limit does not apply to the first attempt, so that a slow cluster never makes a free lock seem held.
    if let Some(granted) = holder.current.try_acquire(text).await? {
        return Ok(granted);
    }
    if limit.is_zero() {
        return Err(Failure::new(code::BUSY, format!("the lock {} is held by another client", quote(name))));
    }
    let waited = deadline.limit(holder.acquire(name, Bytes::new(), describe_holder)).await;
    waited
        .ok_or_else(|| Failure::new(code::BUSY, format!("the lock {} was not granted within {limit:?}", quote(name))))?
}

async fn hold(
    invocation: &Invocation,
    holder: &mut Holder,
    mut stop: Stop,
    name: Bytes,
    words: &[OsString],
    args: &Lock,
    check: Option<ProgramCheck>,
) -> Result<(), Failure> {
    let death_proof = if words.is_empty() { None } else { DeathProof::open(holder, &name) };
    let granted = async {
        if let Some(proof) = &death_proof {
            Box::pin(proof.release_dead_holder(&holder.current.client)).await;
        }
        acquire(invocation, holder, &name, wait_limit(args)).await
    };
    let asked_at = Instant::now();
    let (guard, found) = tokio::select! {
        biased;
        // A standby that is stopped has not failed, but exit code 0 would tell a script that the program has run.
        signal = stop.next_request(), if !words.is_empty() => {
            return program::exit_like(ExitStatus::from_raw(signal.as_raw()));
        }
        granted = granted => granted?,
    };
    holder.readiness.pass_with(holder.session());
    if words.is_empty() {
        invocation.print(&Printable::Get(found))?;
        return holder.hold(&guard, EXPIRED).await;
    }

    // A short job that has not waited stays silent, because cron mails any output.
    let has_waited = guard.revision() > guard.token() && asked_at.elapsed() >= NOTABLE_WAIT;
    if has_waited || check.is_some() {
        notice(format_args!("Acquired the lock {}", quote(&name)));
    }

    let prepare = |command: &mut Command| {
        // Without the file, a successor only waits longer.
        let proof_file = death_proof.as_ref().and_then(|proof| proof.record(&guard, &found).ok());
        command.env("ETCD_LOCK_KEY", OsStr::from_bytes(guard.key()));
        command.env("ETCD_LOCK_REV", guard.revision().to_string());
        command.env("CONCLAVE_LOCK_TOKEN", guard.token().to_string());
        systemd_watchdog::hand_over(command);
        if args.supervision.is_nested {
            nested::mark(command, args.pass_quit, proof_file);
        }
    };
    let check_failed = async {
        let Some(check) = check else { return pending().await };
        let _ = timeout(args.start_period.unwrap_or(DEFAULT_START_PERIOD), check.first_pass()).await;
        check.failure().await
    };
    let holding = Holding::Lock(&guard);
    let ended = program::supervise(holder, &name, &holding, words, args.supervision, prepare, check_failed).await;
    holder.kept = Some(guard);
    systemd_watchdog::take_back();
    program::exit_like(ended?)
}

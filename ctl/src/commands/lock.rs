//! `lock`: holds a lock until a signal arrives, or while a program runs.

use std::{
    ffi::{OsStr, OsString},
    future::pending,
    os::unix::{ffi::OsStrExt, process::ExitStatusExt},
    process::{Command, ExitStatus},
    time::Duration,
};

use bytes::Bytes;
use conclave_client::Guard;
use conclave_wire::etcdserverpb::RangeResponse;
use tokio::time::timeout;

use super::{
    Invocation, bytes, preflight, program,
    program_check::ProgramCheck,
    session::{Holder, Holding, Stop},
};
use crate::{
    cli::{Globals, Lock},
    client::Deadline,
    failure::{Failure, code},
    print::{Printable, quote},
};

const EXPIRED: &str = "session expired";

pub(super) async fn run(globals: &Globals, args: Lock) -> Result<(), Failure> {
    let [name, words @ ..] = &args.args[..] else {
        return Err(Failure::bad_args("lock takes a lock name argument and an optional command to execute"));
    };
    let check = health_check(&args)?;
    let invocation = Invocation::new(globals)?;
    let stop = Stop::for_command(/* has_program */ !words.is_empty())?;
    let login_deadline = wait_limit(&args).map_or(Deadline::NEVER, Deadline::after);
    let mut holder = Holder::with_stop(&invocation, args.ttl, stop.subscribe()?, login_deadline).await?;
    let done = hold(&invocation, &mut holder, stop, bytes(name.clone()), words, &args, check).await;
    holder.close().await;
    done
}

/// Returns the check of `--check`, if there is one.
pub(super) fn health_check(args: &Lock) -> Result<Option<ProgramCheck>, Failure> {
    let Some(target) = &args.check else { return Ok(None) };
    if args.args.len() < 2 {
        return Err(Failure::bad_args("--check needs a program, as in `lock NAME --check=URL -- PROGRAM`"));
    }
    ProgramCheck::new(target, &args.probing).map(Some)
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
    let Some(limit) = limit else { return holder.acquire(invocation, name, Bytes::new()).await };
    let deadline = Deadline::after(limit);
    let text = str::from_utf8(name).map_err(|_| Failure::bad_args("--wait and --no-wait need a lock name in UTF-8"))?;

    // The limit does not apply to the first attempt, so that a slow cluster never makes a free lock seem held.
    if let Some(granted) = holder.current.try_acquire(text).await? {
        return Ok(granted);
    }
    if limit.is_zero() {
        return Err(Failure::new(code::BUSY, format!("the lock {} is held by another client", quote(name))));
    }
    let waited = deadline.limit(holder.acquire(invocation, name, Bytes::new())).await;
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
    if let Some(url) = &args.ready_url {
        Box::pin(preflight::check(words)).await?;
        holder.readiness.serve(url).await?;
    }

    let (guard, found) = tokio::select! {
        biased;
        // A standby that is stopped has not failed, but exit code 0 would tell a script that the program has run.
        signal = stop.next_request(), if !words.is_empty() => {
            return program::exit_like(ExitStatus::from_raw(signal.as_raw()));
        }
        granted = acquire(invocation, holder, &name, wait_limit(args)) => granted?,
    };
    holder.readiness.pass_with(holder.session());
    if words.is_empty() {
        invocation.print(&Printable::Get(found))?;
        return holder.hold(&guard, EXPIRED).await;
    }

    let prepare = |command: &mut Command| {
        command.env("ETCD_LOCK_KEY", OsStr::from_bytes(guard.key()));
        command.env("ETCD_LOCK_REV", guard.revision().to_string());
        command.env("CONCLAVE_LOCK_TOKEN", guard.token().to_string());
    };
    let check_failed = async {
        let Some(check) = check else { return pending().await };
        let _ = timeout(args.start_period, check.first_pass()).await;
        check.failure().await
    };
    let holding = Holding::Lock(&guard);
    let ended = program::supervise(holder, &name, &holding, words, args.supervision, prepare, check_failed).await?;
    program::exit_like(ended)
}

//! `queue work` and `cron`: a program that is run again and again, and stopped before somebody else can run it for the same.

use std::{convert::Infallible, fs::File, os::unix::fs::FileExt, process::Command, sync::Arc, time::Duration};

use conclave_client::{
    Error, Schedule, Scheduler,
    queue::{Claim, Queue},
};
use rustix::fs::{MemfdFlags, memfd_create};

use super::Desk;
use crate::{
    cli::recipes::Program,
    commands::{
        program::{judge, supervise},
        session::{Held, Stop},
    },
    failure::Failure,
};

fn command(program: &Program) -> Command {
    let mut command = Command::new(&program.words[0]);
    command.args(&program.words[1..]);
    command
}

/// None if somebody wants an end. The cluster may be away meanwhile.
pub(super) async fn next<T>(
    stop: &mut Stop,
    mut wait: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<Option<T>, Error> {
    loop {
        tokio::select! {
            biased;
            () = stop.asked() => return Ok(None),
            came = wait() => match came {
                Err(error) if error.is_passing() => eprintln!("Warning: {error}"),
                came => return came.map(Some),
            },
        }
    }
}

pub(super) async fn work(desk: &Desk, queue: &Queue, retry_in: Duration, program: &Program) -> Result<(), Failure> {
    let (mut stop, mut held) = (Stop::new()?, Held::new(&desk.session, program.ttl).await?);
    let (mut worker, visibility) =
        (queue.worker(held.session()), Duration::from_millis(queue.options().visibility_ms.into()));
    for _ in 0..program.count.unwrap_or(u64::MAX) {
        let claims = next(&mut stop, async || worker.claim(1).await).await?;
        let Some(claim) = claims.and_then(|mut claims| claims.pop()).map(Arc::new) else { break };
        let input = File::from(memfd_create("job", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?);
        input.write_all_at(&claim.body, 0)?;
        let mut command = command(program);
        command.stdin(input).env("CONCLAVE_JOB_ID", claim.id());
        command
            .env("CONCLAVE_JOB_ATTEMPT", claim.attempt().to_string())
            .env("CONCLAVE_JOB_TOKEN", claim.token().to_string());
        held.term.claim = Some((Arc::clone(&claim), visibility));
        let ended = tokio::select! {
            ended = supervise(&mut held, command) => judge(ended?),
            never = extend(&claim, visibility / 4) => match never {},
        };
        held.term.claim = None;
        let claim = Arc::into_inner(claim).expect("the only one by now");
        match ended {
            Ok(()) => queue.done(&[claim]).await?,
            Err(failure) => {
                eprintln!("Warning: attempt {} of job {} failed: {}", claim.attempt(), claim.id(), failure.text());
                claim.fail(failure.text(), retry_in).await?;
            }
        }
    }
    held.give_back().await
}

async fn extend(claim: &Claim, every: Duration) -> Infallible {
    loop {
        tokio::time::sleep(every).await;
        if let Err(error) = claim.extend().await {
            eprintln!("Warning: the claim of job {} was not extended: {error}", claim.id());
        }
    }
}

pub(super) async fn cron(desk: &Desk, name: &str, schedule: Schedule, program: &Program) -> Result<(), Failure> {
    let (mut stop, mut held) = (Stop::new()?, Held::new(&desk.session, program.ttl).await?);
    let mut scheduler = Scheduler::join(&desk.client, held.session(), name, schedule).await?;
    for _ in 0..program.count.unwrap_or(u64::MAX) {
        let Some(run) = next(&mut stop, async || scheduler.next().await).await? else { break };
        if let Some(time_s) = run.interrupted {
            eprintln!("Warning: the run of {time_s} did not come to its end");
        }
        let mut command = command(program);
        command
            .env("CONCLAVE_CRON_TIME", run.time_s.to_string())
            .env("CONCLAVE_CRON_TOKEN", run.office.token().to_string());
        if let Err(failure) = judge(supervise(&mut held, command).await?) {
            eprintln!("Warning: the run of {} failed: {}", run.time_s, failure.text());
        }
        run.done().await?;
    }
    held.give_back().await
}

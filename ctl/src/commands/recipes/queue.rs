//! `queue`: creates a job queue, and adds, runs and inspects its jobs.
//!
//! A job that has used up its attempts becomes a *dead letter*, which the user can revive or discard.

use conclave_client::queue::{Job, Queue, QueueOptions};

use super::{RecipeContext, duration_argument, each_batch, running, show, text};
use crate::{cli::recipes::Queue as Command, failure::Failure};

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Queue::open(&context.client, &name).await;
    match command {
        Command::Create { name, max_jobs, max_attempts, visibility: visibility_ms, remember: remember_ms } => {
            let apply_flags = |options: &mut QueueOptions| {
                options.max_jobs = max_jobs.unwrap_or(options.max_jobs);
                options.max_attempts = max_attempts.unwrap_or(options.max_attempts);
                options.visibility_ms = visibility_ms.unwrap_or(options.visibility_ms);
                options.remember_ms = remember_ms.unwrap_or(options.remember_ms);
            };
            let options = Queue::configure(&context.client, &name, apply_flags).await?.options();
            eprintln!(
                "The queue now has --max-jobs={} --max-attempts={} --visibility={} --remember={}",
                options.max_jobs,
                options.max_attempts,
                duration_argument(options.visibility_ms.into()),
                duration_argument(options.remember_ms.into())
            );
        }
        Command::Put { name, body, priority, delay, once } => {
            let queue = open(name).await?;
            let job = |body| {
                let job = Job::new(body).priority(priority).delay(delay);
                match &once {
                    Some(deduplication_key) => job.key(deduplication_key),
                    None => job,
                }
            };
            each_batch(body, async |bodies| {
                let ids = queue.put(&bodies.into_iter().map(job).collect::<Vec<_>>()).await?;
                ids.iter().try_for_each(|id| show!(context, id = id))
            })
            .await?;
        }
        Command::Work { name, retry_in, program } => {
            running::work(context, &open(name).await?, retry_in, &program).await?
        }
        Command::Status { name } => {
            let jobs = open(name).await?.length().await?;
            show!(context, ready = jobs.ready, delayed = jobs.delayed, claimed = jobs.claimed, dead = jobs.dead)?;
        }
        Command::Dead { name } => {
            let queue = open(name).await?;
            // Each call returns a page of the dead letters after the given ID.
            let mut page = queue.dead_letters("").await?;
            while let Some(last) = page.last() {
                page.iter()
                    .try_for_each(|dead| show!(context, id = dead.id, why = dead.why, body = text(&dead.body)))?;
                page = queue.dead_letters(&last.id).await?;
            }
        }
        Command::Revive { name, id } => open(name).await?.revive(&id).await?,
        Command::Discard { name, id } => open(name).await?.discard(&id).await?,
    }
    Ok(())
}

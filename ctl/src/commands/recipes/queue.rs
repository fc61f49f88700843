//! `queue`: creates a job queue, and adds, runs and inspects its jobs.
//!
//! A job that has used up its attempts becomes a *dead letter*, which the user can revive or discard.

use conclave_client::queue::{Job, Queue, QueueOptions};

use super::{RecipeContext, each_batch, running, show, text};
use crate::{cli::recipes::Queue as Command, failure::Failure};

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let open = async |name: String| Queue::open(&context.client, &name).await;
    match command {
        Command::Create { name, max_jobs, max_attempts, visibility: visibility_ms, remember: remember_ms } => {
            Queue::declare(&context.client, &name, QueueOptions { max_jobs, max_attempts, visibility_ms, remember_ms })
                .await?;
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

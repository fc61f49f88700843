//! `topic consume`: prints a group's records, or runs a program for each batch as `queue work` does for a job.

use std::{
    io,
    process::{Command, ExitStatus},
    time::Duration,
};

use conclave_client::{
    Error,
    store::MAX_BATCH,
    topic::{Batch, Record, Topic},
};
use conclave_supervisor::Stop;
use rustix::fs::{FileType, fstat};
use serde_json::json;

use super::{
    RecipeContext,
    running::{can_retry, input_file, retry_until_stopped, run_in_session},
    text,
};
use crate::{
    cli::recipes::Program,
    client::Config,
    failure::Failure,
    holding::{
        program::{check_executable, check_status, supervise},
        session::{Holder, Holding},
    },
    print::{emit, warn},
};

pub(super) async fn run(
    context: &RecipeContext,
    name: &str,
    group: &str,
    retry_in: Duration,
    program: &Program,
) -> Result<(), Failure> {
    let topic = Topic::open(&context.client, name).await?;
    let has_program = !program.words.is_empty();
    if has_program {
        check_executable(&program.words)?;
    }

    let config = &context.invocation.config;
    let stop = Stop::for_command(has_program)?;
    run_in_session(context, program.ttl, program.count, stop, async |holder, stop, remaining| {
        let consumer_name = format!("conclavectl-{}", std::process::id());
        let mut consumer = topic.consumer(holder.session(), group, &consumer_name).await?;
        while *remaining > 0 {
            let max = usize::try_from(*remaining).unwrap_or(MAX_BATCH).min(MAX_BATCH);
            let Some(batch) = retry_until_stopped(config, stop, async || consumer.poll(max).await).await? else {
                break;
            };

            let lines = lines(context, &batch);
            if has_program {
                let partition = batch.partition.number();
                let resource = format!("{name}/group/{group}/{partition}");
                if let Err(failure) = check_status(run_program(holder, &resource, &batch, &lines, program).await?) {
                    let offset = batch.offset;
                    warn(format_args!(
                        "the batch at offset {offset} of partition {partition} failed: {}",
                        failure.text()
                    ));
                    consumer.retry_in(&batch, retry_in);
                    continue;
                }
            } else {
                emit(lines.as_bytes())?;
            }

            *remaining -= batch.records.len() as u64;
            commit(config, stop, &batch).await?;
        }
        Ok(())
    })
    .await
}

/// Fails if printed records would be committed while they only wait in a pipe. With `--count` it only warns, because a
/// script reads a few records that way.
pub(super) fn refuse_pipe(program: &Program) -> Result<(), Failure> {
    const RISK: &str = "records are committed once they are in the pipe, so its reader loses them if it crashes";
    const ADVICE: &str = "`-- PROGRAM` to handle each at least once, or --at-most-once to accept the loss";

    // Some shells and runtimes connect their children with sockets instead of pipes.
    let output_type = fstat(io::stdout()).map(|output| FileType::from_raw_mode(output.st_mode));
    if !program.words.is_empty() || !matches!(output_type, Ok(FileType::Fifo | FileType::Socket)) {
        return Ok(());
    }
    if program.count.is_none() {
        return Err(Failure::bad_args(RISK).hint(format!("Add {ADVICE}.")));
    }
    warn(format_args!("{RISK}; add {ADVICE}"));
    Ok(())
}

/// Formats each record as one line.
fn lines(context: &RecipeContext, batch: &Batch) -> String {
    let line = |(offset, Record { key, value }): (u64, &Record)| {
        let partition = json!(batch.partition.number());
        context.line(&[("partition", partition), ("offset", json!(offset)), ("key", text(key)), ("value", text(value))])
    };
    (batch.offset..).zip(&batch.records).map(line).collect()
}

/// Runs the program with `lines` as its input, and stops it before another consumer can own the partition.
async fn run_program(
    holder: &mut Holder,
    resource: &str,
    batch: &Batch,
    lines: &str,
    program: &Program,
) -> Result<ExitStatus, Failure> {
    let input = input_file(lines.as_bytes())?;
    let prepare = |command: &mut Command| {
        command.stdin(input).env("CONCLAVE_TOPIC_PARTITION", batch.partition.number().to_string());
        command.env("CONCLAVE_TOPIC_OFFSET", batch.offset.to_string());
        command.env("CONCLAVE_TOPIC_TOKEN", batch.partition.token().to_string());
    };
    let partition = Holding::Shard(&batch.partition);
    supervise(
        holder,
        resource.as_bytes(),
        &partition,
        &program.words,
        program.supervision,
        prepare,
        std::future::pending(),
    )
    .await
}

/// Retries, because the records would otherwise be delivered again. The first attempt is made even after a signal.
async fn commit(config: &Config, stop: &mut Stop, batch: &Batch) -> Result<(), Error> {
    match batch.clone().commit().await {
        Err(error) if can_retry(config, &error) => {
            retry_until_stopped(config, stop, async || batch.clone().commit().await).await.map(drop)
        }
        outcome => outcome,
    }
}

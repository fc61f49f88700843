//! The commands for *recipes*: the coordination tools that the client library builds from keys, such as queues.
//!
//! `run` connects and dispatches. The rest of this file is shared by the subcommands: `show!` prints an item on one
//! line, as `name=value` pairs or JSON, and `each_batch` reads the input of `queue put` and `topic append`.

mod consume;
mod flag;
mod queue;
mod ring;
mod running;
mod throttle;
mod topic;

use std::{
    ffi::OsString,
    io::{self, BufRead, BufReader, Read},
};

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat};
use conclave_client::{
    Client, Error, Scheduler,
    commit::{Saga, TwoPhase},
    placement::Assigner,
    store::{MAX_BATCH, MAX_BATCH_BYTES},
};
use serde_json::{Value, json};

use crate::{
    arguments::bytes,
    cli::{
        Globals,
        recipes::{Queue, Recipe, Topic},
    },
    client::Fault,
    failure::Failure,
    input::{BOM, content},
    invocation::Invocation,
    print::{Format, emit, escaped_json},
};

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        // True if work can continue with a new session: the error is transient, or a session or lock was lost.
        let can_rejoin = error.can_rejoin();
        Self::from(Fault::from(error)).retryable(can_rejoin)
    }
}

struct RecipeContext {
    invocation: Invocation,
    client: Client,
}

pub(super) async fn run(globals: &Globals, command: Recipe) -> Result<(), Failure> {
    let mut invocation = Invocation::new(globals)?;
    invocation.config.is_long_running =
        matches!(command, Recipe::Queue(Queue::Work { .. }) | Recipe::Topic(Topic::Consume { .. }));
    if !matches!(invocation.printer.format, Format::Simple | Format::Json) {
        return Err(invocation.printer.format.not_supported());
    }
    let context = RecipeContext { client: invocation.config.connect().await?, invocation };
    match command {
        Recipe::Queue(command) => queue::run(&context, command).await,
        Recipe::Topic(command) => topic::run(&context, command).await,
        Recipe::Ring(command) => ring::run(&context, command).await,
        Recipe::Flag(command) => flag::run(&context, command).await,
        Recipe::Cron { name, schedule: None, .. } => show_last_run(&context, &name).await,
        Recipe::Cron { name, schedule: Some(schedule), time_limit, mut program } => {
            program.supervision.time_limit = time_limit.filter(|limit| !limit.is_zero());
            running::cron(&context, &name, schedule, &program).await
        }
        Recipe::Throttle { name, permits, per_ms, burst, now } => {
            let limiter = throttle::declare(&context, &name, permits, per_ms, burst).await?;
            if now { Ok(limiter.try_acquire(1).await?) } else { throttle::wait(&context, &limiter).await }
        }
        Recipe::Shards { name } => show_shards(&context, &name).await,
        Recipe::Transactions { name } => show_transactions(&context, &name).await,
        Recipe::Sagas { name } => show_sagas(&context, &name).await,
    }
}

/// Formats a duration as a flag accepts it, in the largest unit that loses nothing.
fn duration_argument(ms: u64) -> String {
    let units = [("h", 3_600_000), ("m", 60_000), ("s", 1_000)];
    let (unit, unit_ms) = units.into_iter().find(|&(_, unit_ms)| ms.is_multiple_of(unit_ms)).unwrap_or(("ms", 1));
    format!("{}{unit}", ms / unit_ms)
}

/// Prints when a schedule's last run was due, and what became of it.
async fn show_last_run(context: &RecipeContext, name: &str) -> Result<(), Failure> {
    let Some(run) = Scheduler::last_run(&context.client, name).await? else { return show!(context, state = "new") };
    let state = match (run.is_done, run.is_running) {
        (true, _) => "done",
        (false, true) => "running",
        (false, false) => "interrupted",
    };
    let format =
        |time_s| DateTime::from_timestamp(time_s, 0).map(|time| time.to_rfc3339_opts(SecondsFormat::Secs, true));
    let blocks = run.blocked_time_s.and_then(format);
    show!(context, last_run = format(run.time_s), state = state, blocks = blocks, result = run.result, host = run.host)
}

/// Prints each shard's number and, if it has an owner, that owner's name and fencing token.
async fn show_shards(context: &RecipeContext, name: &str) -> Result<(), Failure> {
    let owners = Assigner::open(&context.client, name).await?.owners().await?;
    for (shard, owner) in owners.into_iter().enumerate() {
        let (owner, token) = owner.map(|owner| (owner.name, owner.token)).unzip();
        show!(context, shard = shard, owner = owner, token = token)?;
    }
    Ok(())
}

/// Prints the unfinished two-phase transactions. `driven` says whether a client is still running the transaction.
async fn show_transactions(context: &RecipeContext, name: &str) -> Result<(), Failure> {
    for transaction in TwoPhase::unfinished(&context.client, name).await? {
        show!(
            context,
            id = transaction.id,
            stage = transaction.state.stage,
            driven = transaction.is_driven,
            participants = transaction.state.participants,
            waiting = transaction.state.waiting
        )?;
    }
    Ok(())
}

/// Prints the unfinished sagas. `done` counts the completed steps, and `setback` is the current step's last error.
/// `step` and `attempt` appear only while a step is run or undone.
async fn show_sagas(context: &RecipeContext, name: &str) -> Result<(), Failure> {
    for saga in Saga::unfinished(&context.client, name).await? {
        let is_running = saga.is_driven && saga.state.attempts > 0;
        show!(
            context,
            id = saga.id,
            driven = saga.is_driven,
            done = saga.state.outputs.len(),
            failure = saga.state.failure,
            setback = saga.state.setback,
            step = saga.state.current_step().filter(|_| is_running),
            attempt = is_running.then_some(saga.state.attempts)
        )?;
    }
    Ok(())
}

/// Prints one line from `name = value` pairs.
macro_rules! show {
    ($context:expr, $($name:ident = $value:expr),+) => {
        $context.show(&[$((stringify!($name), serde_json::json!($value))),+])
    };
}
use show;

impl RecipeContext {
    fn show(&self, fields: &[(&str, Value)]) -> Result<(), Failure> {
        emit(self.line(fields).as_bytes())
    }

    fn line(&self, fields: &[(&str, Value)]) -> String {
        let plain = |(name, value): &(&str, Value)| match value {
            Value::Null => None,
            Value::String(word) if word.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'"') => {
                Some(format!("{name}={word}"))
            }
            _ => Some(format!("{name}={value}")),
        };
        let line = match self.invocation.printer.format {
            Format::Json => fields.iter().cloned().collect::<Value>().to_string(),
            _ => fields.iter().filter_map(plain).collect::<Vec<_>>().join(" "),
        };
        format!("{}\n", escaped_json(&line))
    }
}

/// Converts bytes losslessly: to a string if they are UTF-8, and to an array otherwise.
fn text(bytes: &[u8]) -> Value {
    str::from_utf8(bytes).map_or_else(|_| json!(bytes), |text| json!(text))
}

/// Sends `word`, or else the lines of standard input, batching lines that arrive together.
async fn each_batch(
    word: Option<OsString>,
    mut send: impl AsyncFnMut(Vec<Bytes>) -> Result<(), Failure>,
) -> Result<(), Failure> {
    if let Some(word) = word {
        return send(vec![bytes(word)]).await;
    }
    let mut input = BufReader::new(io::stdin());
    loop {
        let reading = tokio::task::spawn_blocking(move || (read_batch(&mut input), input));
        let (batch, returned_input) = reading.await.expect("it does not panic");
        input = returned_input;
        match batch? {
            batch if batch.is_empty() => return Ok(()),
            batch => send(batch).await?,
        }
    }
}

/// Whether another line may join `batch`, which must not be empty.
///
/// The line must already be complete in the input buffer. Waiting for it would delay the lines that have been read, for
/// as long as the producer is silent. A first line as large as the buffer is sent alone.
fn can_extend_batch(batch: &[Bytes], input: &BufReader<io::Stdin>) -> bool {
    batch.len() < MAX_BATCH && batch[0].len() < input.capacity() && input.buffer().contains(&b'\n')
}

/// Reads a batch of lines, skipping blank lines. An empty batch means the end of the input.
///
/// A very long line is cut off to bound memory. The part that is returned still exceeds `MAX_BATCH_BYTES`, so the
/// library rejects it instead of storing a truncated value.
fn read_batch(input: &mut BufReader<io::Stdin>) -> io::Result<Vec<Bytes>> {
    let mut batch: Vec<Bytes> = Vec::new();
    while batch.is_empty() || can_extend_batch(&batch, input) {
        let mut line = Vec::new();
        // The limit leaves space for a byte order mark and CRLF.
        let bytes_read = input.take((MAX_BATCH_BYTES + BOM.len() + 2) as u64).read_until(b'\n', &mut line)?;
        let is_at_end = bytes_read == 0 || line == BOM;
        if is_at_end {
            break;
        }
        // Strip the line ending and byte order mark. A line that was cut off is kept even if it is blank so far, so
        // that it is rejected.
        let line = content(&line);
        if !line.trim_ascii().is_empty() || line.len() > MAX_BATCH_BYTES {
            batch.push(Bytes::copy_from_slice(line));
        }
    }
    Ok(batch)
}

//! Logs in zap's format, for compatibility with etcd log pipelines.
//!
//! # Invariants
//!
//! - No thread that logs waits for an output. Each output has its own [`Queue`] and thread, so one that blocks delays
//!   no other.
//! - After [`start`], other text for standard error goes through [`write_stderr`]. That includes a panic's message.
//! - Each exit first calls [`flush`], so the last lines are lost only if their output is blocked.

mod journal;
mod output;
mod queue;
mod rotate;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    fmt,
    io::{self, Write},
    panic::{self, PanicHookInfo},
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::{Duration, Instant, SystemTime},
};

use chrono::{DateTime, SecondsFormat, Utc};
use conclave_storage::failure;
use serde_json::{Map, Value};
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::{
    fmt::{FmtContext, FormatEvent, FormatFields, format},
    registry::LookupSpan,
};

use crate::config::{LogConfig, LogOutput, Rotation};
use output::Output;
use queue::Queue;

/// How long an exit waits for blocked outputs. A member that has failed must not linger, because it may be the leader.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

static QUEUES: OnceLock<Queues> = OnceLock::new();

struct Queues {
    /// One for each configured output.
    log: Vec<Arc<Queue>>,
    /// This is also in `log`, unless the log goes elsewhere.
    stderr: Arc<Queue>,
    /// Ends the log, so that the report of a failure stays the last line.
    has_failed: AtomicBool,
}

/// Each call of `write` is one line of the log.
impl Write for &Queues {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if !self.has_failed.load(Relaxed) {
            self.log.iter().for_each(|queue| queue.push(line.to_vec()));
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Installs the global logger. Earlier lines are lost.
///
/// # Errors
/// Fails if an output cannot be opened.
pub(super) fn start(config: &LogConfig) -> Result<(), String> {
    let format = Zap { json: config.json };
    let start_queue = |output: &LogOutput| {
        let output = Output::open(output, config.rotation)?;
        // An output's error, such as a full disk, cannot be logged.
        Queue::start(move |line| drop(output.write(line)), move |count| format.describe_gap(count))
            .map_err(super::thread_failed)
    };
    let stderr = start_queue(&LogOutput::Stderr)?;
    let queue_of =
        |output: &LogOutput| if *output == LogOutput::Stderr { Ok(Arc::clone(&stderr)) } else { start_queue(output) };
    let log = config.outputs.iter().map(queue_of).collect::<Result<_, _>>()?;
    let queues = QUEUES.get_or_init(|| Queues { log, stderr, has_failed: AtomicBool::new(false) });

    let subscriber = tracing_subscriber::fmt()
        .with_max_level(config.level)
        .event_format(format)
        .with_writer(move || queues)
        .finish();
    // Keep a logger that a test has already installed.
    let _ = tracing::subscriber::set_global_default(subscriber);
    panic::set_hook(Box::new(report_panic));
    failure::set_printer(report_failure);
    Ok(())
}

/// Writes text that is not part of the log to standard error. Before [`start`], this may block.
pub(super) fn write_stderr(text: String) {
    match QUEUES.get() {
        Some(queues) => queues.stderr.push(text.into_bytes()),
        // Ignore a closed pipe.
        None => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Waits for at most [`FLUSH_TIMEOUT`] until all outputs have the lines so far.
pub(super) fn flush() {
    let Some(queues) = QUEUES.get() else { return };
    let deadline = Instant::now() + FLUSH_TIMEOUT;
    queues.log.iter().chain([&queues.stderr]).for_each(|queue| queue.flush(deadline));
}

pub(crate) fn dropped_lines() -> u64 {
    queue::DROPPED_LINES.load(Relaxed)
}

/// Replaces the standard hook, which would wait forever for a blocked standard error instead of ending the process.
fn report_panic(panic: &PanicHookInfo<'_>) {
    let mut text = format!("thread '{}' {panic}\n", thread::current().name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text += &format!("stack backtrace:\n{backtrace}");
    }
    write_stderr(text);
    flush();
}

fn report_failure(line: &str) {
    if let Some(queues) = QUEUES.get() {
        queues.has_failed.store(true, Relaxed);
    }
    write_stderr(format!("{line}\n"));
    flush();
}

/// Opens an output separate from the main log. Each call writes one line, which must include its newline.
///
/// # Errors
/// Fails if the output cannot be opened.
pub(super) fn open(
    output: &LogOutput,
    rotation: Rotation,
) -> Result<impl Fn(&[u8]) -> io::Result<()> + Send + 'static, String> {
    let output = Output::open(output, Some(rotation))?;
    Ok(move |line: &[u8]| output.write(line))
}

#[derive(Clone, Copy)]
struct Zap {
    json: bool,
}

impl Zap {
    fn render(self, level: Level, caller: String, fields: Fields) -> String {
        let line = Line { level: level_name(level), time: rfc3339(SystemTime::now()), caller, fields };
        let text = if self.json { line.json() } else { line.console() };
        text + "\n"
    }

    /// Returns the line that stands for `count` dropped ones.
    fn describe_gap(self, count: u64) -> String {
        let fields = Fields {
            message: "dropped log lines because this output was not read in time".to_owned(),
            rest: Map::from_iter([("lines".to_owned(), Value::from(count))]),
        };
        self.render(Level::WARN, caller(Some(file!()), Some(line!())), fields)
    }
}

impl<S, N> FormatEvent<S, N> for Zap
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(&self, _: &FmtContext<'_, S, N>, mut writer: format::Writer<'_>, event: &Event<'_>) -> fmt::Result {
        let metadata = event.metadata();
        let mut fields = Fields::default();
        event.record(&mut fields);
        writer.write_str(&self.render(*metadata.level(), caller(metadata.file(), metadata.line()), fields))
    }
}

struct Line {
    level: &'static str,
    time: String,
    caller: String,
    fields: Fields,
}

impl Line {
    fn json(self) -> String {
        // Formatted manually to keep zap's field order.
        let quoted = |text: &str| Value::from(text).to_string();
        let mut line = format!(
            "{{\"level\":\"{}\",\"ts\":\"{}\",\"caller\":{},\"msg\":{}",
            self.level,
            self.time,
            quoted(&self.caller),
            quoted(&self.fields.message)
        );
        for (name, value) in &self.fields.rest {
            line.push_str(&format!(",{}:{value}", quoted(name)));
        }
        line.push('}');
        line
    }

    fn console(self) -> String {
        let mut line = format!("{}\t{}\t{}\t{}", self.time, self.level, self.caller, self.fields.message);
        if !self.fields.rest.is_empty() {
            line.push('\t');
            line.push_str(&Value::Object(self.fields.rest).to_string());
        }
        line
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    rest: Map<String, Value>,
}

impl Fields {
    fn set(&mut self, field: &Field, value: Value) {
        // tracing names fields with underscores where zap's lines have dashes.
        self.rest.insert(field.name().replace('_', "-"), value);
    }
}

impl Visit for Fields {
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.set(field, value.into());
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.set(field, value.into());
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.set(field, value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.set(field, value.into());
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" { self.message = value.to_owned() } else { self.set(field, value.into()) }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        let text = format!("{value:?}");
        if field.name() == "message" { self.message = text } else { self.set(field, text.into()) }
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG | Level::TRACE => "debug",
    }
}

/// Formats the caller as `directory/file:line`, as zap does.
fn caller(file: Option<&str>, line: Option<u32>) -> String {
    let file = file.unwrap_or("unknown");
    let short = file.rmatch_indices('/').nth(1).map_or(file, |(at, _)| &file[at + 1..]);
    format!("{short}:{}", line.unwrap_or(0))
}

/// Formats a time as `2026-01-31T12:34:56.123456Z`.
fn rfc3339(time: SystemTime) -> String {
    DateTime::<Utc>::from(time).to_rfc3339_opts(SecondsFormat::Micros, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_handle_leap_years() {
        let time = SystemTime::UNIX_EPOCH + std::time::Duration::new(951_827_696, 123_456_000);
        assert_eq!(rfc3339(time), "2000-02-29T12:34:56.123456Z");
    }

    #[test]
    fn caller_paths_are_shortened() {
        assert_eq!(caller(Some("crates/replica/src/raft/driver.rs"), Some(7)), "raft/driver.rs:7");
        assert_eq!(caller(Some("drive.rs"), None), "drive.rs:0");
    }

    #[test]
    fn lines_render_as_json_and_console_text() {
        let line = || Line {
            level: "info",
            time: "T".to_owned(),
            caller: "a/b.rs:1".to_owned(),
            fields: Fields {
                message: "say \"hi\"".to_owned(),
                rest: Map::from_iter([("n".to_owned(), Value::from(1)), ("s".to_owned(), Value::from("x\n"))]),
            },
        };
        let json: Value = serde_json::from_str(&line().json()).expect("JSON");
        assert_eq!(json["msg"], "say \"hi\"");
        assert_eq!(
            line().json(),
            r#"{"level":"info","ts":"T","caller":"a/b.rs:1","msg":"say \"hi\"","n":1,"s":"x\n"}"#
        );
        assert_eq!(line().console(), "T\tinfo\ta/b.rs:1\tsay \"hi\"\t{\"n\":1,\"s\":\"x\\n\"}");
    }
}

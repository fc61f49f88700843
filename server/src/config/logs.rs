//! Log outputs, format and rotation.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use conclave_api::traces::TracesConfig;
use serde::Deserialize;

use super::{AuditConfig, Values, audit, traces};

/// etcd's `DefaultWarningUnaryRequestDuration`.
const DEFAULT_SLOW_CALL: Duration = Duration::from_millis(300);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogConfig {
    pub level: tracing::Level,
    pub json: bool,
    /// Non-empty, without duplicates.
    pub outputs: Vec<LogOutput>,
    /// Rotation of the single file output.
    pub rotation: Option<Rotation>,
    /// Calls and apply batches that take longer cause a warning.
    pub slow_call: Duration,
    pub slow_apply: Duration,
    /// The audit log, if enabled.
    pub audit: Option<AuditConfig>,
    /// Trace export, if enabled.
    pub traces: Option<TracesConfig>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogOutput {
    Stderr,
    Stdout,
    /// systemd's journal, in its own protocol.
    Journal,
    File(PathBuf),
}

/// The value of `--log-rotation-config-json`. Its fields are those of lumberjack, the Go package that etcd uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Rotation {
    /// Maximum file size in MiB. 0 means 100.
    pub maxsize: u32,
    /// Days to keep old files. 0 means no limit.
    pub maxage: u32,
    /// Number of old files to keep. 0 keeps all.
    pub maxbackups: u32,
    /// Use local time instead of UTC in the names of old files.
    pub localtime: bool,
    /// Old files are compressed with gzip.
    pub compress: bool,
}

pub(super) fn check(values: &Values<'_>) -> Result<LogConfig, String> {
    match &*values.text("logger") {
        "zap" | "capnslog" => {}
        other => return Err(format!("unknown logger option {other:?}")),
    }
    let level = match &*values.text("log-level").to_lowercase() {
        "debug" => tracing::Level::DEBUG,
        "info" => tracing::Level::INFO,
        "warn" | "warning" => tracing::Level::WARN,
        // `tracing` has no level above error, so etcd's three higher levels map to it.
        "error" | "dpanic" | "panic" | "fatal" => tracing::Level::ERROR,
        other => return Err(format!("unrecognized level: {other:?}")),
    };
    let json = match &*values.text("log-format") {
        "json" => true,
        "console" => false,
        other => return Err(format!("unknown log format: {other}, supported values json, console")),
    };
    let outputs = outputs(&values.text("log-outputs"))?;
    let rotation = if values.boolean("enable-log-rotation") { Some(rotation(values, &outputs)?) } else { None };
    // 0 means the default, as in etcd.
    let slow_call = Some(values.duration("warning-unary-request-duration")).filter(|time| !time.is_zero());
    Ok(LogConfig {
        level,
        json,
        outputs,
        rotation,
        slow_call: slow_call.unwrap_or(DEFAULT_SLOW_CALL),
        slow_apply: values.duration("warning-apply-duration"),
        audit: audit::check(values)?,
        traces: traces::check(values)?,
    })
}

fn outputs(text: &str) -> Result<Vec<LogOutput>, String> {
    let names: BTreeSet<&str> = text.split(',').map(str::trim).filter(|name| !name.is_empty()).collect();
    if names.len() > 1 {
        if names.contains("default") {
            return Err("multi logoutput for \"default\" is not supported yet".to_owned());
        }
        if names.contains("systemd/journal") {
            return Err("--log-outputs: systemd/journal cannot be combined with other outputs".to_owned());
        }
    }
    let found: Vec<_> = names.into_iter().map(output).collect();
    Ok(if found.is_empty() { vec![LogOutput::Stderr] } else { found })
}

pub(super) fn output(name: &str) -> LogOutput {
    match name {
        "default" | "stderr" => LogOutput::Stderr,
        "stdout" => LogOutput::Stdout,
        "systemd/journal" => LogOutput::Journal,
        path => LogOutput::File(PathBuf::from(path.strip_prefix("file://").unwrap_or(path))),
    }
}

fn rotation(values: &Values<'_>, outputs: &[LogOutput]) -> Result<Rotation, String> {
    if outputs.iter().filter(|output| matches!(output, LogOutput::File(_))).count() != 1 {
        return Err("--log-outputs requires a single file path when --log-rotate-config-json is defined".to_owned());
    }
    parse_rotation(&values.text("log-rotation-config-json"))
}

pub(super) fn parse_rotation(json: &str) -> Result<Rotation, String> {
    // Go matches JSON keys in any case, and no value that is used here is a string.
    serde_json::from_str(&json.to_lowercase()).map_err(|error| {
        let description = if error.is_data() { "invalid" } else { "improperly formatted" };
        format!("{description} log rotation config: {error}")
    })
}

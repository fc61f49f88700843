//! Lets a time be written with or without a unit. etcd accepts only one of the two for each flag.

use std::time::Duration;

use conclave_net::value;

use super::flags::{Flag, Kind};

/// Flags whose usual values are milliseconds, here or in ZooKeeper, so that a plain number is unlikely to mean seconds.
const NEEDS_UNIT: &[&str] = &[
    "backend-batch-interval",
    "compaction-sleep-interval",
    "warning-apply-duration",
    "warning-unary-request-duration",
    "zookeeper-max-session-timeout",
    "zookeeper-min-session-timeout",
];

/// Rewrites a time in the syntax of the flag's kind. Returns `None` if there is nothing to rewrite.
pub(super) fn rewrite(flag: &Flag, text: &str, is_from_file: bool) -> Result<Option<String>, String> {
    let unit = match flag.name {
        "heartbeat-interval" | "election-timeout" => Duration::from_millis(1),
        "auth-token-ttl" => Duration::from_secs(1),
        _ if flag.kind != Kind::Duration || text == "0" || plain_seconds(text).is_none() => return Ok(None),
        // In a file, a whole number means nanoseconds, so a fraction cannot mean seconds.
        name if is_from_file || NEEDS_UNIT.contains(&name) => {
            return Err(format!("add a unit, as in {text}ms or {text}s"));
        }
        _ => return Ok(Some(format!("{text}s"))),
    };
    value::duration(text).map(|time| count_units(time, unit).map(|count| count.to_string())).transpose()
}

/// Parses a number without a unit, such as `30` or `0.5`, as seconds.
pub(crate) fn plain_seconds(text: &str) -> Option<Duration> {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    value::duration(&format!("{text}s")).filter(|_| is_plain)
}

/// Divides `time` by `unit`, and fails rather than rounds.
pub(crate) fn count_units(time: Duration, unit: Duration) -> Result<i64, String> {
    if !time.as_nanos().is_multiple_of(unit.as_nanos()) {
        return Err(format!("it must be a multiple of {unit:?}"));
    }
    i64::try_from(time.as_nanos() / unit.as_nanos()).map_err(|error| error.to_string())
}

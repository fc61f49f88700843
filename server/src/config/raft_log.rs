//! Raft log retention settings.

use conclave_net::value;

use super::{RaftLogConfig, Values, parse};

/// Reads the size of the log's files, and how much of the log is kept.
///
/// `--snapshot-count` and `--snapshot-catchup-entries` count as unset if they have etcd's default values. Many command
/// lines spell those defaults out, but they were chosen for etcd's log, which is held in memory. Conclave then uses its
/// own defaults.
pub(super) fn check(values: &Values<'_>) -> Result<RaftLogConfig, String> {
    // The minimum is a three-page header plus one page of records. Larger segments than the maximum would exceed any
    // useful log retention.
    const SEGMENT: std::ops::RangeInclusive<u64> = 16 << 10..=1 << 30;

    let unless_default = |name: &str| {
        let default = parse::find(name).and_then(|flag| value::number(flag.default));
        Some(values.number(name)).filter(|number| Some(*number) != default)
    };

    let segment_bytes = values.number("log-segment-bytes");
    // Records are written in pages of this size.
    const PAGE: u64 = 4096;
    if !SEGMENT.contains(&segment_bytes) || !segment_bytes.is_multiple_of(PAGE) {
        let min = SEGMENT.start();
        let max = SEGMENT.end();
        return Err(format!("--log-segment-bytes[{segment_bytes}] must be a multiple of {PAGE} from {min} to {max}"));
    }

    Ok(RaftLogConfig {
        segment_bytes,
        keep_bytes: values.number("log-keep-bytes"),
        keep_entries: unless_default("snapshot-catchup-entries"),
        flush_entries: unless_default("snapshot-count"),
    })
}

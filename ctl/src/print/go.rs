//! Formats values like Go's `fmt`, `strconv` and `time`.

use std::time::Duration;

use conclave_diagnosis::text::quote;

/// Formats a key or value inline, quoting it if it is empty or needs escapes.
pub(crate) fn display(bytes: &[u8], hex: bool) -> String {
    if hex {
        return bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    }
    let quoted = quote(bytes);
    let plain = &quoted[1..quoted.len() - 1];
    if !bytes.is_empty() && plain.as_bytes() == bytes { plain.to_owned() } else { quoted }
}

/// `%v` of a duration.
pub(crate) fn duration(duration: Duration) -> String {
    const SECOND: u128 = 1_000_000_000;
    const MINUTE: u128 = 60 * SECOND;
    const HOUR: u128 = 60 * MINUTE;

    let nanos = duration.as_nanos();
    let seconds = decimal(nanos % MINUTE, SECOND);
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => format!("{}µs", decimal(nanos, 1_000)),
        1_000_000..SECOND => format!("{}ms", decimal(nanos, 1_000_000)),
        SECOND..MINUTE => format!("{seconds}s"),
        MINUTE..HOUR => format!("{}m{seconds}s", nanos / MINUTE),
        _ => format!("{}h{}m{seconds}s", nanos / HOUR, nanos % HOUR / MINUTE),
    }
}

/// Formats `value / unit` exactly, without trailing zeros. `unit` is a power of ten.
fn decimal(value: u128, unit: u128) -> String {
    let digits = unit.ilog10() as usize;
    let text = format!("{}.{:0digits$}", value / unit, value % unit);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

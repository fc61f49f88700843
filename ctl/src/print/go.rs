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
    let nanos = duration.as_nanos();
    let scaled = |unit: u128, name: &str| {
        let (whole, part) = (nanos / unit, nanos % unit);
        let digits = unit.ilog10() as usize;
        let part = if part == 0 { String::new() } else { format!(".{part:0digits$}") };
        let part = if part.is_empty() { part } else { part.trim_end_matches('0').to_owned() };
        format!("{whole}{part}{name}")
    };
    match nanos {
        0 => "0s".to_owned(),
        1..1_000 => format!("{nanos}ns"),
        1_000..1_000_000 => scaled(1_000, "µs"),
        1_000_000..1_000_000_000 => scaled(1_000_000, "ms"),
        _ => {
            let minutes = nanos / 60_000_000_000;
            if minutes == 0 {
                return scaled(1_000_000_000, "s");
            }
            let pause = Duration::from_nanos(u64::try_from(nanos % 60_000_000_000).expect("less than a minute"));
            let pause = if pause.is_zero() {
                "0s".to_owned()
            } else {
                let part = format!("{:09}", pause.subsec_nanos());
                let part = part.trim_end_matches('0');
                if part.is_empty() { format!("{}s", pause.as_secs()) } else { format!("{}.{part}s", pause.as_secs()) }
            };
            match minutes / 60 {
                0 => format!("{minutes}m{pause}"),
                hours => format!("{hours}h{}m{pause}", minutes % 60),
            }
        }
    }
}

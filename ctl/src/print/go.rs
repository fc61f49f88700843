//! Formats values like Go's `fmt`, `strconv` and `time`.

use std::{fmt::Write, time::Duration};

/// `%q` of bytes.
pub(crate) fn quote(bytes: &[u8]) -> String {
    let mut out = String::from("\"");
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\u{7}' => out.push_str("\\a"),
                '\u{8}' => out.push_str("\\b"),
                '\u{c}' => out.push_str("\\f"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                '\u{b}' => out.push_str("\\v"),
                c if printable(c) => out.push(c),
                c if u32::from(c) < 0x80 => {
                    write!(out, "\\x{:02x}", u32::from(c)).expect("writing to a String cannot fail")
                }
                c if u32::from(c) < 0x1_0000 => {
                    write!(out, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail")
                }
                c => write!(out, "\\U{:08x}", u32::from(c)).expect("writing to a String cannot fail"),
            }
        }
        for byte in chunk.invalid() {
            write!(out, "\\x{byte:02x}").expect("writing to a String cannot fail");
        }
    }
    out.push('"');
    out
}

/// Formats a key or value inline, quoting it if it is empty or needs escapes.
pub(crate) fn display(bytes: &[u8], hex: bool) -> String {
    if hex {
        return bytes.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    }
    let quoted = quote(bytes);
    let plain = &quoted[1..quoted.len() - 1];
    if !bytes.is_empty() && plain.as_bytes() == bytes { plain.to_owned() } else { quoted }
}

/// Text within a line of our own output, with every character escaped that could end the line or control a terminal.
pub(crate) fn escaped(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if printable(c) || matches!(c, '"' | '\\') {
            out.push(c);
        } else {
            out.push_str(quote(c.encode_utf8(&mut [0; 4]).as_bytes()).trim_matches('"'));
        }
    }
    out
}

/// The same for one line of JSON, which stays valid and keeps its meaning.
pub(crate) fn escaped_json(json: &str) -> String {
    let mut out = String::with_capacity(json.len());
    for c in json.chars() {
        if printable(c) || matches!(c, '"' | '\\') {
            out.push(c);
        } else {
            out.extend(c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")));
        }
    }
    out
}

/// Go's `unicode.IsPrint`. Rust's `escape_debug` agrees, except on a string's first character.
fn printable(c: char) -> bool {
    let mut text = String::from("a");
    text.push(c);
    text.escape_debug().count() == 2 || c == '\''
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

/// Sizes in powers of a thousand, with one decimal below ten.
pub(crate) fn humanize(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let exponent = ((bytes as f64).ln() / 1000f64.ln()).floor();
    let unit = UNITS[(exponent as usize).min(UNITS.len() - 1)];
    let value = (bytes as f64 / 1000f64.powf(exponent) * 10.0 + 0.5).floor() / 10.0;
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

//! Formats keys and sizes for people, as Go does.

use std::fmt::Write;

/// Puts bytes in double quotes, and escapes unprintable characters and invalid UTF-8, as Go's `%q` does.
pub fn quote(bytes: &[u8]) -> String {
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

/// Quotes bytes as one argument of a recommended command, so that a shell neither splits nor expands them. The result
/// has no backtick, which would end the command in its message.
pub fn shell_word(bytes: &[u8]) -> String {
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b"/_-.:,+@".contains(byte);
    match str::from_utf8(bytes) {
        Ok(text) if !text.is_empty() && bytes.iter().all(is_plain) => text.to_owned(),
        Ok(text) if text.chars().all(|c| printable(c) && !matches!(c, '\'' | '`')) => format!("'{text}'"),
        // Inside `$'…'`, the shell decodes octal escapes.
        _ => {
            let escape =
                |byte: &u8| if is_plain(byte) { char::from(*byte).to_string() } else { format!("\\{byte:03o}") };
            format!("$'{}'", bytes.iter().map(escape).collect::<String>())
        }
    }
}

/// Escapes every character that could end a line or control a terminal, so that untrusted text is safe to print.
pub fn escaped(text: &str) -> String {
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

/// Like [`escaped`] for one line of JSON. It uses JSON's own escapes, so the line stays valid and keeps its meaning.
pub fn escaped_json(json: &str) -> String {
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

/// Go's `unicode.IsPrint`, except that `"` and `\` count as not printable.
fn printable(c: char) -> bool {
    // The general check allocates, which a large table would repeat millions of times.
    if c.is_ascii() {
        return !c.is_ascii_control() && !matches!(c, '"' | '\\');
    }

    // `escape_debug` leaves printable characters alone, but is stricter with a string's first one. So put `c` after a
    // letter, and check that two characters come out.
    let mut text = String::from("a");
    text.push(c);
    text.escape_debug().count() == 2
}

/// Sizes in powers of a thousand, with one decimal below ten.
pub fn humanize(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    if bytes < 10 {
        return format!("{bytes} B");
    }
    let exponent = ((bytes as f64).ln() / 1000f64.ln()).floor();
    let unit = UNITS[(exponent as usize).min(UNITS.len() - 1)];
    let value = (bytes as f64 / 1000f64.powf(exponent) * 10.0 + 0.5).floor() / 10.0;
    if value < 10.0 { format!("{value:.1} {unit}") } else { format!("{value:.0} {unit}") }
}

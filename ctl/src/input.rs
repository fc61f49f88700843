//! Line-oriented input, which reads the same with CRLF or a byte order mark as without.
//!
//! Lines from the standard input and edited values can hold any bytes, so they are not decoded as text.

use std::io::{self, BufRead, Read};

use crate::failure::{Failure, code};

/// The limit for a password, and for a file that holds one.
pub(crate) const MAX_PASSWORD_BYTES: u64 = 64 << 10;

pub(crate) const BOM: &[u8] = "\u{feff}".as_bytes();

/// Returns a line without its ending and without a leading byte order mark, which concatenated files have on any line.
pub(crate) fn content(line: &[u8]) -> &[u8] {
    let line = line.strip_prefix(BOM).unwrap_or(line);
    line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line)
}

/// Reads all of `input`. Fails with [`io::ErrorKind::FileTooLarge`] if it has more than `max_bytes`.
pub(crate) fn read_all(input: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(max_bytes.saturating_add(1)).read_to_end(&mut bytes)?;
    within(bytes, max_bytes)
}

/// Like [`read_all`], but stops after the end of a line.
pub(crate) fn read_line(input: impl BufRead, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(max_bytes.saturating_add(1)).read_until(b'\n', &mut bytes)?;
    within(bytes, max_bytes)
}

fn within(bytes: Vec<u8>, max_bytes: u64) -> io::Result<Vec<u8>> {
    if bytes.len() as u64 > max_bytes {
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, format!("it is larger than {max_bytes} bytes")));
    }
    Ok(bytes)
}

pub(crate) fn request_too_large() -> Failure {
    Failure::new(code::INVALID_INPUT, "the standard input is too large for a request")
        .hint("Raise --max-request-bytes here, and on all members.")
}

/// Fails if a line with a command has the byte order mark or the zero bytes of UTF-16.
pub(crate) fn refuse_utf16(line: &[u8]) -> Result<(), Failure> {
    if matches!(line, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] | [1..=0x7f, 0, ..]) {
        return Err(Failure::new(code::INVALID_INPUT, "the standard input is UTF-16 text").hint("Save it as UTF-8."));
    }
    Ok(())
}

/// Removes the byte order mark and the CRLF endings that an editor added. Those of the `original` are kept.
pub(crate) fn without_editor_additions(original: &[u8], edited: &[u8]) -> Vec<u8> {
    let edited = if original.starts_with(BOM) { edited } else { edited.strip_prefix(BOM).unwrap_or(edited) };
    if original.windows(2).any(|pair| pair == b"\r\n") {
        return edited.to_vec();
    }
    (0..edited.len()).filter(|at| !edited[*at..].starts_with(b"\r\n")).map(|at| edited[at]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_framing_is_removed() {
        for line in [" a\rb ", " a\rb \n", " a\rb \r\n", "\u{feff} a\rb \r\n"] {
            assert_eq!(content(line.as_bytes()), b" a\rb ");
        }
        let windows = "\u{feff}a\r\nb\r\n".as_bytes();
        assert_eq!(without_editor_additions(b"a\n", windows), b"a\nb\n");
        assert_eq!(without_editor_additions("\u{feff}a\r\n".as_bytes(), windows), windows);
    }
}

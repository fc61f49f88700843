//! Splits input lines into words: bare, double-quoted with Go escapes, or single-quoted without escapes.
//!
//! `txn` and `watch --interactive` read their requests from standard input in this syntax, as in etcdctl.

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use crate::failure::{Failure, code};

/// # Errors
/// Fails on an invalid escape in double quotes.
pub(crate) fn split(line: &[u8]) -> Result<Vec<OsString>, Failure> {
    let mut words = Vec::new();
    let mut rest = line;
    while let Some(first) = rest.first() {
        let length = match first {
            b'"' | b'\'' => quoted_length(rest),
            byte if byte.is_ascii_whitespace() => None,
            _ => Some(rest.iter().position(u8::is_ascii_whitespace).unwrap_or(rest.len())),
        };
        let Some(length) = length else {
            // No word starts here: skip the whitespace or the unmatched quote.
            rest = &rest[1..];
            continue;
        };

        let source = &rest[..length];
        let word = match first {
            b'"' => unquote(source).ok_or_else(|| Failure::new(code::INVALID_INPUT, "invalid syntax"))?,
            b'\'' => source[1..length - 1].to_vec(),
            _ => source.to_vec(),
        };
        words.push(OsString::from_vec(word));
        rest = &rest[length..];
    }
    Ok(words)
}

/// The length of the quoted text that begins here, with its quotes.
/// Returns `None` if the closing quote is missing.
fn quoted_length(text: &[u8]) -> Option<usize> {
    let quote = text[0];
    let has_escapes = quote == b'"';
    let mut at = 1;
    while at < text.len() {
        match text[at] {
            b'\\' if has_escapes => at += 2,
            byte if byte == quote => return Some(at + 1),
            _ => at += 1,
        }
    }
    None
}

/// Parses the double-quoted string at the start of `text`. Returns its content and the number of bytes that it occupies
/// in `text`, or `None` if it is missing or malformed.
pub(crate) fn quoted(text: &[u8]) -> Option<(Vec<u8>, usize)> {
    if text.first() != Some(&b'"') {
        return None;
    }
    let length = quoted_length(text)?;
    Some((unquote(&text[..length])?, length))
}

/// Go's `strconv.Unquote` of a double-quoted text.
fn unquote(text: &[u8]) -> Option<Vec<u8>> {
    let inner = text.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let mut out = Vec::with_capacity(inner.len());
    let mut at = 0;
    while at < inner.len() {
        if inner[at] != b'\\' {
            out.push(inner[at]);
            at += 1;
            continue;
        }

        // An escape is a letter, `\xHH`, three octal digits, `\uHHHH` or `\UHHHHHHHH`.
        let number = |from: usize, digits: usize, radix: u32| {
            let text = inner.get(from..from + digits)?;
            // `from_str_radix` alone would also accept a sign.
            if !text.iter().all(u8::is_ascii_hexdigit) {
                return None;
            }
            u32::from_str_radix(std::str::from_utf8(text).ok()?, radix).ok()
        };
        let (byte, escape_length): (u32, usize) = match *inner.get(at + 1)? {
            b'a' => (0x07, 2), // Bell
            b'b' => (0x08, 2), // Backspace
            b'f' => (0x0c, 2), // Form feed
            b'n' => (u32::from(b'\n'), 2),
            b'r' => (u32::from(b'\r'), 2),
            b't' => (u32::from(b'\t'), 2),
            b'v' => (0x0b, 2), // Vertical tab
            byte @ (b'\\' | b'"') => (u32::from(byte), 2),
            b'x' => (number(at + 2, 2, 16)?, 4),
            b'0'..=b'7' => (number(at + 1, 3, 8).filter(|byte| *byte < 256)?, 4),
            marker @ (b'u' | b'U') => {
                let digits = if marker == b'u' { 4 } else { 8 };
                let c = char::from_u32(number(at + 2, digits, 16)?)?;
                out.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
                at += 2 + digits;
                continue;
            }
            _ => return None,
        };
        out.push(u8::try_from(byte).ok()?);
        at += escape_length;
    }
    Some(out)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn words(line: &str) -> Vec<Vec<u8>> {
        split(line.as_bytes()).unwrap().into_iter().map(OsStringExt::into_vec).collect()
    }

    #[test]
    fn quoted_words_are_split() {
        assert_eq!(words("put  a b"), [b"put".to_vec(), b"a".to_vec(), b"b".to_vec()]);
        assert_eq!(words(r#"put "a b" 'c "d"'"#), [b"put".to_vec(), b"a b".to_vec(), br#"c "d""#.to_vec()]);
        assert_eq!(words(r#""\x00\xff\n\101\u00e9""#), [b"\x00\xff\nA\xc3\xa9".to_vec()]);
        assert_eq!(words(r#"a"b c"d"#), [br#"a"b"#.to_vec(), br#"c"d"#.to_vec()]);
        assert_eq!(words(r#""open"#), [b"open".to_vec()]);
        assert_eq!(words("''"), [b"".to_vec()]);
        assert!(split(br#""\q""#).is_err());
    }

    #[test]
    fn an_escape_takes_no_sign() {
        for word in [r#""\x+1""#, r#""\u+041""#, r#""\U+0000041""#] {
            assert_eq!(unquote(word.as_bytes()), None, "{word}");
        }
    }

    #[test]
    fn quoted_text_ends_where_its_quote_does() {
        assert_eq!(quoted(br#""a\"b") = "1""#).unwrap(), (br#"a"b"#.to_vec(), 6));
        assert!(quoted(b"a").is_none() && quoted(br#""a"#).is_none());
    }
}

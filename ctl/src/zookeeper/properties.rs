//! Parses Java's properties format, in which `zoo.cfg` is written.

use std::collections::BTreeMap;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SyntaxError {
    #[error("line {0} has a \\u that is not followed by four hexadecimal digits")]
    Escape(usize),
    #[error("it is not a text file")]
    Binary,
}

/// Returns the values by key. As in ZooKeeper, values are trimmed and the last one of a key counts.
pub(crate) fn parse(file: &[u8]) -> Result<BTreeMap<String, String>, SyntaxError> {
    let text = decode(file).replace("\r\n", "\n");
    if text.contains('\0') {
        return Err(SyntaxError::Binary);
    }

    let mut properties = BTreeMap::new();
    let mut lines = (1..).zip(text.split(['\n', '\r']).map(|line| line.trim_start_matches('\u{feff}').trim_start()));
    while let Some((number, first)) = lines.next() {
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }
        let mut line = first.to_owned();
        // A trailing backslash continues the line.
        while ends_with_escape(&line) {
            line.pop();
            line.extend(lines.next().map(|(_, continuation)| continuation));
        }

        // The key ends at the first separator that is not escaped: `a=1`, `a : 1` and `a 1` mean the same.
        let separators = line.match_indices(|c: char| matches!(c, '=' | ':') || c.is_whitespace());
        let end = separators.map(|(at, _)| at).find(|at| !ends_with_escape(&line[..*at])).unwrap_or(line.len());
        let rest = line[end..].trim_start();
        let value = rest.strip_prefix(['=', ':']).unwrap_or(rest);
        let (key, value) = unescape(&line[..end]).zip(unescape(value)).ok_or(SyntaxError::Escape(number))?;
        properties.insert(key, value.trim().to_owned());
    }
    Ok(properties)
}

/// Java reads Latin-1, but editors save UTF-8, or UTF-16 with a byte order mark.
fn decode(file: &[u8]) -> String {
    conclave_wire::text::decode(file).unwrap_or_else(|_| file.iter().copied().map(char::from).collect())
}

fn ends_with_escape(text: &str) -> bool {
    (text.len() - text.trim_end_matches('\\').len()) % 2 == 1
}

fn unescape(text: &str) -> Option<String> {
    let mut plain = String::new();
    let mut chars = text.chars();
    while let Some(next) = chars.next() {
        if next != '\\' {
            plain.push(next);
            continue;
        }
        plain.push(match chars.next()? {
            't' => '\t',
            'n' => '\n',
            'r' => '\r',
            'f' => '\x0c',
            'u' => {
                let code = (0..4).try_fold(0, |code, _| Some(code * 16 + chars.next()?.to_digit(16)?))?;
                char::from_u32(code).unwrap_or(char::REPLACEMENT_CHARACTER)
            }
            other => other,
        });
    }
    Some(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_spelling_gives_the_same_settings() {
        let expected = BTreeMap::from([("a".to_owned(), "1,2".to_owned()), ("b".to_owned(), "h:é".to_owned())]);
        let utf16: Vec<u8> = "\u{feff}a=1,2\r\nb=h:é".encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [
            "\u{feff}a = 1,2 \r\n\r\n  # b=3\\\r\n\tb\t=\th:é\r\n".as_bytes(),
            b"! note\ra=0\ra: 1,\\\r   2\rb h\\:\\u00e9\\",
            b"a=1,2\nb=h:\xe9",
            &utf16,
        ] {
            assert_eq!(parse(file).as_ref(), Ok(&expected), "{}", file.escape_ascii());
        }
        assert_eq!(parse(b"\ndataDir=C:\\users"), Err(SyntaxError::Escape(2)));
    }
}

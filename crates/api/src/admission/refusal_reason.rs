//! Removes the caller's values from the error of a refused registration. A mistyped check has its URL or header quoted
//! there, with any secret in it, and the log and `conclavectl doctor` have other readers than the caller.

use std::net::{IpAddr, SocketAddr};

const OMITTED: &str = "…";
/// Enough for a port, a size or the name of a type.
const MAX_NUMBER_CHARS: usize = 6;

/// Keeps plain words, short numbers, flags and IP addresses. Of quoted text, it keeps only the name of an unknown field.
pub(super) fn without_values(reason: &str) -> String {
    let mut kept = String::new();
    let mut rest = reason;
    while let Some((before, after)) = rest.split_once('"') {
        let (quoted, after) = split_at_closing_quote(after);
        let is_field_name = before.ends_with("unknown field ") && is_word(quoted);
        kept += &format!("{}\"{}\"", plain_words(before), if is_field_name { quoted } else { OMITTED });
        rest = after;
    }
    kept + &plain_words(rest)
}

/// Both Rust and JSON escape a quote with a backslash.
fn split_at_closing_quote(text: &str) -> (&str, &str) {
    let mut is_escaped = false;
    for (at, character) in text.char_indices() {
        if character == '"' && !is_escaped {
            return (&text[..at], &text[at + 1..]);
        }
        is_escaped = character == '\\' && !is_escaped;
    }
    (text, "")
}

fn plain_words(text: &str) -> String {
    let words = text.split(' ').map(|word| {
        let core = word.trim_matches(|character| ".,:;?()`'".contains(character));
        let is_number = core.len() <= MAX_NUMBER_CHARS && core.bytes().all(|byte| byte.is_ascii_alphanumeric());
        let is_flag =
            core.starts_with("--") && core.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-=".contains(&byte));
        let is_address = core.parse::<SocketAddr>().is_ok() || core.parse::<IpAddr>().is_ok();
        if is_word(core) || is_number || is_flag || is_address { word } else { OMITTED }
    });
    Vec::from_iter(words).join(" ")
}

fn is_word(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphabetic() || b"-_.'".contains(&byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_go_and_the_cause_stays() {
        for (reason, expected) in [
            (
                r#"invalid type: string "Bearer \" word\\", expected a map"#,
                r#"invalid type: string "…", expected a map"#,
            ),
            (r#"the target "unclosed word"#, r#"the target "…""#),
            ("cannot reach http://u:pw@host/?token=x now", "cannot reach … now"),
            ("invalid type: integer `1234567890`, expected u16", "invalid type: integer … expected u16"),
            (r#"unknown field "Tll": not in a check"#, r#"unknown field "Tll": not in a check"#),
            ("[::1]:80 is not among --health-checks-targets", "[::1]:80 is not among --health-checks-targets"),
            ("has reached --registry-max-instances=1000000", "has reached --registry-max-instances=1000000"),
        ] {
            assert_eq!(without_values(reason), expected);
            assert_eq!(without_values(expected), expected, "a member repeats this for an agent's report");
        }
    }
}

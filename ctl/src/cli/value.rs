//! Parses flag values with Go's syntax and error messages.

use std::time::Duration;

use conclave_net::value::{DurationError, unsigned_duration};

/// Go's `strconv.ParseInt(text, 0, 64)`: signs, prefixes and underscores between digits.
pub(crate) fn int64(text: &str) -> Result<i64, String> {
    let parse_error =
        |reason: &str| format!("strconv.ParseInt: parsing {}: {reason}", crate::print::quote(text.as_bytes()));
    let (negative, rest) = match text.strip_prefix('-') {
        Some(rest) => (true, rest),
        None => (false, text.strip_prefix('+').unwrap_or(text)),
    };
    let lower = rest.to_ascii_lowercase();
    let (radix, digits) = match lower.as_bytes() {
        [b'0', b'x', ..] => (16, &lower[2..]),
        [b'0', b'b', ..] => (2, &lower[2..]),
        [b'0', b'o', ..] => (8, &lower[2..]),
        [b'0', _, ..] => (8, &lower[1..]),
        _ => (10, &lower[..]),
    };

    let prefixed = digits.len() != lower.len();
    let has_stray_underscore = digits.contains("__") || digits.ends_with('_') || (!prefixed && digits.starts_with('_'));
    let plain = digits.replace('_', "");
    if plain.is_empty() || has_stray_underscore || !plain.chars().all(|c| c.is_digit(radix)) {
        return Err(parse_error("invalid syntax"));
    }
    let signed = if negative { format!("-{plain}") } else { plain };
    i64::from_str_radix(&signed, radix).map_err(|_| parse_error("value out of range"))
}

/// A positional number in the given base, which takes no prefix: Go's `ParseInt(text, base, 64)`.
pub(crate) fn int64_in(text: &str, radix: u32) -> Result<i64, String> {
    let quoted = crate::print::quote(text.as_bytes());
    let digits = text.strip_prefix(['-', '+']).unwrap_or(text);
    if digits.is_empty() || !digits.chars().all(|c| c.is_digit(radix)) {
        return Err(format!("strconv.ParseInt: parsing {quoted}: invalid syntax"));
    }
    i64::from_str_radix(text, radix).map_err(|_| format!("strconv.ParseInt: parsing {quoted}: value out of range"))
}

/// As [`int64_in`], without signs: Go's `ParseUint`.
pub(crate) fn uint64_in(text: &str, radix: u32) -> Result<u64, String> {
    let quoted = crate::print::quote(text.as_bytes());
    if text.is_empty() || !text.chars().all(|c| c.is_digit(radix)) {
        return Err(format!("strconv.ParseUint: parsing {quoted}: invalid syntax"));
    }
    u64::from_str_radix(text, radix).map_err(|_| format!("strconv.ParseUint: parsing {quoted}: value out of range"))
}

pub(crate) fn boolean(text: &str) -> Result<bool, String> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err(format!("strconv.ParseBool: parsing {}: invalid syntax", crate::print::quote(text.as_bytes()))),
    }
}

/// Parses a whole number of seconds, or a [`duration`], which is rounded up.
pub(crate) fn seconds(text: &str) -> Result<i64, String> {
    int64(text).or_else(|error| duration(text).map(|time| time.as_secs_f64().ceil() as i64).map_err(|_| error))
}

/// Parses a Go duration, such as `1m30s`, or a number of seconds. Negative durations become zero.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let quoted = crate::print::quote(text.as_bytes());
    let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
    let default_unit = if unsigned.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.') { "s" } else { "" };
    match unsigned_duration(&format!("{unsigned}{default_unit}")) {
        Ok(_) if text.starts_with('-') => Ok(Duration::ZERO),
        Ok(duration) => Ok(duration),
        Err(DurationError::Invalid) => Err(format!("time: invalid duration {quoted}")),
        Err(DurationError::MissingUnit) => Err(format!("time: missing unit in duration {quoted}")),
        Err(DurationError::UnknownUnit(unit)) => {
            Err(format!("time: unknown unit {} in duration {quoted}", crate::print::quote(unit.as_bytes())))
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn numbers_parse_as_in_go() {
        for (text, value) in [("7", 7), ("-7", -7), ("0x10", 16), ("010", 8), ("1_000", 1000), ("+3", 3), ("0", 0)] {
            assert_eq!(int64(text), Ok(value), "{text}");
        }
        assert_eq!(int64("x").unwrap_err(), "strconv.ParseInt: parsing \"x\": invalid syntax");
        assert_eq!(
            int64("9223372036854775808").unwrap_err(),
            "strconv.ParseInt: parsing \"9223372036854775808\": value out of range"
        );
        assert!(int64("1__0").is_err() && int64("").is_err() && int64("0x").is_err() && int64("09").is_err());
        assert_eq!(int64_in("7b", 16), Ok(123));
        assert!(int64_in("0x7b", 16).is_err(), "Go takes no prefix where the base is given");
        assert_eq!(uint64_in("ffffffffffffffff", 16), Ok(u64::MAX));
        assert!(uint64_in("-1", 16).is_err());
    }

    #[test]
    fn times_take_a_unit_or_count_seconds() {
        for text in ["30", "30s", "0.5m", "30.0"] {
            assert_eq!((duration(text), seconds(text)), (Ok(Duration::from_secs(30)), Ok(30)), "{text}");
        }
        assert_eq!(seconds("100ms"), Ok(1), "0 would select a default");
        for text in ["", ".", "1.2.3", "30 s", "99999999999999999999"] {
            assert!(duration(text).is_err() && seconds(text).is_err(), "{text}");
        }
    }

    #[test]
    fn durations_parse_as_in_go() {
        for (text, millis) in [("5s", 5000), ("1m30s", 90_000), ("1.5h", 5_400_000), ("100ms", 100), ("0", 0)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        assert_eq!(duration("1m5").unwrap_err(), "time: missing unit in duration \"1m5\"");
        assert_eq!(duration("x").unwrap_err(), "time: invalid duration \"x\"");
        assert_eq!(duration("5d").unwrap_err(), "time: unknown unit \"d\" in duration \"5d\"");
    }
}

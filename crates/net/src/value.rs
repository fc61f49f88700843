//! Parses values as Go's flag package does, for compatibility with etcd command lines.

use std::time::Duration;

/// `strconv.ParseBool`.
#[must_use]
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "TRUE" | "true" | "True" => Some(true),
        "0" | "f" | "F" | "FALSE" | "false" | "False" => Some(false),
        _ => None,
    }
}

/// `strconv.ParseInt` with base 0: decimal, or by prefix hexadecimal, octal, binary; underscores between digits.
pub fn signed(text: &str) -> Option<i64> {
    let (negative, digits) = match text.as_bytes().first()? {
        b'-' => (true, &text[1..]),
        b'+' => (false, &text[1..]),
        _ => (false, text),
    };
    let number = i128::from(number(digits)?);
    i64::try_from(if negative { -number } else { number }).ok()
}

/// `strconv.ParseUint` with base 0.
pub fn number(text: &str) -> Option<u64> {
    let lower = text.to_ascii_lowercase();
    let (digits, radix) = if let Some(digits) = lower.strip_prefix("0x") {
        (digits, 16)
    } else if let Some(digits) = lower.strip_prefix("0b") {
        (digits, 2)
    } else if let Some(digits) = lower.strip_prefix("0o") {
        (digits, 8)
    } else if lower.len() > 1 && lower.starts_with('0') {
        (&lower[1..], 8)
    } else {
        (lower.as_str(), 10)
    };
    let plain = digits.replace('_', "");
    if plain.is_empty() || plain.starts_with(['+', '-']) || digits.starts_with('_') && radix == 10 {
        return None;
    }
    u64::from_str_radix(&plain, radix).ok()
}

/// Why a duration was rejected. The cases are those of Go's error messages.
#[derive(Debug, PartialEq, Eq)]
pub enum DurationError<'a> {
    Invalid,
    MissingUnit,
    UnknownUnit(&'a str),
}

/// Parses a duration that must not be negative.
#[must_use]
pub fn duration(text: &str) -> Option<Duration> {
    unsigned_duration(text.strip_prefix('+').unwrap_or(text)).ok()
}

/// `time.ParseDuration` without the sign: a sum of decimal numbers, each with a unit.
pub fn unsigned_duration(mut text: &str) -> Result<Duration, DurationError<'_>> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let is_numeric = |letter: char| letter == '.' || letter.is_ascii_digit();
    // Go's durations are signed 64-bit nanoseconds.
    let mut total: i64 = 0;
    loop {
        let (number, tail) = text.split_at(text.find(|letter| !is_numeric(letter)).unwrap_or(text.len()));
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        if number.parse::<f64>().is_err() {
            return Err(DurationError::Invalid);
        }

        let unit = match unit {
            "ns" => 1,
            "us" | "µs" | "μs" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "" => return Err(DurationError::MissingUnit),
            unknown => return Err(DurationError::UnknownUnit(unknown)),
        };
        total = nanoseconds(number, unit).and_then(|part| total.checked_add(part)).ok_or(DurationError::Invalid)?;
        if tail.is_empty() {
            return Ok(Duration::from_nanos(total.unsigned_abs()));
        }
        text = tail;
    }
}

fn nanoseconds(number: &str, unit: u128) -> Option<i64> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let whole: u128 = if whole.is_empty() { 0 } else { whole.parse().ok()? };
    // Further digits are below one nanosecond, even for hours.
    let fraction = &fraction[..fraction.len().min(15)];
    let parts: u128 = if fraction.is_empty() { 0 } else { fraction.parse().ok()? };
    let scale = 10_u128.pow(u32::try_from(fraction.len()).expect("at most 15"));
    whole.checked_mul(unit)?.checked_add(parts * unit / scale)?.try_into().ok()
}

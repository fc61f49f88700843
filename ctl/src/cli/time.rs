//! Parses the times that users type. A time without a zone is in this machine's, which `TZ` overrides.

use chrono::{DateTime, FixedOffset, Local, MappedLocalTime, NaiveDate, NaiveDateTime, NaiveTime, TimeDelta, Utc};

const FORMS: &str = "expected a time such as 03:12, \"2027-01-08 03:12\" or 2027-01-08T03:12:00Z, or a duration ago \
                     such as 90m or 2d";

/// The moments at which a zone's clocks show a date and time.
type Readings = MappedLocalTime<DateTime<FixedOffset>>;

/// Parses the value of every flag that takes a point in time.
pub(crate) fn time(text: &str) -> Result<DateTime<Utc>, String> {
    parse(text.trim(), Local::now().fixed_offset(), local_readings).map(|time| time.to_utc())
}

fn local_readings(local: NaiveDateTime) -> Readings {
    let readings = local.and_local_timezone(Local).map(|time| time.fixed_offset());
    // chrono also offers the very moment at which the clocks change, although they never show its old time.
    let is_shown = |time: &DateTime<FixedOffset>| time.with_timezone(&Local).naive_local() == local;
    match (readings.earliest().filter(is_shown), readings.latest().filter(is_shown)) {
        (Some(one), Some(other)) if one != other => Readings::Ambiguous(one, other),
        (Some(time), _) | (_, Some(time)) => Readings::Single(time),
        (None, None) => Readings::None,
    }
}

fn parse(
    text: &str,
    now: DateTime<FixedOffset>,
    zone: impl Fn(NaiveDateTime) -> Readings,
) -> Result<DateTime<FixedOffset>, String> {
    let dated = text.replacen('T', " ", 1);
    if let Ok(time) = text.parse().or_else(|_| DateTime::parse_from_str(&dated, "%F %R%#z")) {
        return Ok(time);
    }
    if let Some(local) = date_and_time(&dated) {
        return only_reading(local, zone(local));
    }

    if let Ok(time_of_day) = text.parse::<NaiveTime>() {
        let today = now.date_naive().and_time(time_of_day);
        return match zone(today) {
            // The clocks have shown this time once, and will show it again.
            Readings::Ambiguous(one, other) if (one <= now) != (other <= now) => Ok(one.min(other)),
            readings if readings.earliest().map_or(today <= now.naive_local(), |time| time <= now) => {
                only_reading(today, readings)
            }
            _ => only_reading(today - TimeDelta::days(1), zone(today - TimeDelta::days(1))),
        };
    }

    let duration = text.strip_suffix("ago").or(text.strip_prefix('-')).unwrap_or(text);
    // Without a unit, 0 is more likely a revision.
    let ago = humantime::parse_duration(duration).ok().filter(|_| duration != "0");
    ago.and_then(|ago| now.checked_sub_signed(TimeDelta::from_std(ago).ok()?)).ok_or_else(|| FORMS.to_owned())
}

/// A date alone is refused, because it is usually the first word of a time whose quotes are missing.
fn date_and_time(text: &str) -> Option<NaiveDateTime> {
    let (date, time_of_day) = text.split_once(' ')?;
    // chrono would take 27-01-08 for a day of the first century.
    let date = date.parse::<NaiveDate>().ok().filter(|_| date.find('-') == Some(4))?;
    Some(date.and_time(time_of_day.parse().ok()?))
}

fn only_reading(local: NaiveDateTime, readings: Readings) -> Result<DateTime<FixedOffset>, String> {
    match readings {
        Readings::Single(time) => Ok(time),
        Readings::Ambiguous(one, other) => Err(format!(
            "{local} is ambiguous, because the clocks were set back; give {} or {}",
            one.min(other).to_rfc3339(),
            one.max(other).to_rfc3339()
        )),
        Readings::None => Err(format!("{local} does not exist in this time zone, because the clocks skipped it")),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn exact(text: &str) -> DateTime<FixedOffset> {
        text.parse().unwrap()
    }

    /// Central Europe in 2026.
    fn zone(local: NaiveDateTime) -> Readings {
        let summer = exact("2026-03-29T01:00:00Z")..exact("2026-10-25T01:00:00Z");
        let [in_winter, in_summer] =
            [3_600, 7_200].map(|offset| local.and_local_timezone(FixedOffset::east_opt(offset).unwrap()).unwrap());
        match (!summer.contains(&in_winter), summer.contains(&in_summer)) {
            (true, true) => Readings::Ambiguous(in_winter, in_summer),
            (true, false) => Readings::Single(in_winter),
            (false, true) => Readings::Single(in_summer),
            (false, false) => Readings::None,
        }
    }

    #[test]
    fn each_form_names_its_moment() {
        let now = exact("2026-12-24T10:00:00+01:00");
        for (text, expected) in [
            ("03:12", "2026-12-24T02:12:00Z"),
            ("3:12:05.5", "2026-12-24T02:12:05.5Z"),
            ("10:00", "2026-12-24T09:00:00Z"),
            ("10:01", "2026-12-23T09:01:00Z"),
            ("2026-07-08 03:12", "2026-07-08T01:12:00Z"),
            ("2026-07-08T03:12:07", "2026-07-08T01:12:07Z"),
            ("2026-07-08T03:12:00Z", "2026-07-08T03:12:00Z"),
            ("2026-07-08T03:12Z", "2026-07-08T03:12:00Z"),
            ("2026-07-08 03:12-05:00", "2026-07-08T08:12:00Z"),
            ("2026-07-08 03:12:00 +05:30", "2026-07-07T21:42:00Z"),
            ("2026-07-08 03:12:00 UTC", "2026-07-08T03:12:00Z"),
            ("1h30m", "2026-12-24T07:30:00Z"),
            ("2d ago", "2026-12-22T09:00:00Z"),
            ("-10m", "2026-12-24T08:50:00Z"),
        ] {
            assert_eq!(parse(text, now, zone), Ok(exact(expected)), "{text}");
        }
        for text in [
            "",
            "0",
            "312",
            "25:00",
            "3pm",
            "2026-07-08",
            "27-01-08 03:12",
            "2026-02-30 03:12",
            "yesterday",
            "999999999y",
        ] {
            assert_eq!(parse(text, now, zone), Err(FORMS.to_owned()), "{text}");
        }
    }

    #[test]
    fn a_time_that_the_clocks_skipped_or_repeated_is_refused() {
        let at = |now: &str, text: &str| parse(text, exact(now), zone);
        for text in ["02:30", "2026-10-25 02:30"] {
            let refusal = at("2026-10-25T09:00:00+01:00", text).unwrap_err();
            assert!(refusal.ends_with("give 2026-10-25T02:30:00+02:00 or 2026-10-25T02:30:00+01:00"), "{refusal}");
        }
        assert_eq!(at("2026-10-25T02:10:00+01:00", "02:30"), Ok(exact("2026-10-25T02:30:00+02:00")));
        assert_eq!(at("2026-10-25T02:10:00+02:00", "02:30"), Ok(exact("2026-10-24T02:30:00+02:00")));

        assert!(at("2026-03-29T09:00:00+02:00", "02:30").unwrap_err().contains("skipped"));
        assert_eq!(at("2026-03-29T01:00:00+01:00", "02:30"), Ok(exact("2026-03-28T02:30:00+01:00")));
    }
}

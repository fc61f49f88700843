//! Backup names, which sort by time and then by revision.
//!
//! ```text
//! conclave-20261121T234600Z-0000000000000012345-9f3c61d2a04b77e5     followed by .archive or .json
//!          when, UTC        revision, 19 digits 64 random bits
//! ```

use std::fmt;

use chrono::{DateTime, NaiveDateTime, Utc};

const PREFIX: &str = "conclave-";
const TIME_FORMAT: &str = "%Y%m%dT%H%M%SZ";
const TIME_LENGTH: usize = 16;
/// Digits in the largest revision.
const REVISION_LENGTH: usize = 19;
const RANDOM_LENGTH: usize = 16;
const LENGTH: usize = PREFIX.len() + TIME_LENGTH + 1 + REVISION_LENGTH + 1 + RANDOM_LENGTH;

const SNAPSHOT_SUFFIX: &str = ".archive";
const MANIFEST_SUFFIX: &str = ".json";

/// A backup's name, in a format that unrelated objects will not match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Name(String);

/// Which of a backup's two objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Snapshot,
    Manifest,
}

impl Name {
    pub(super) fn new(time: DateTime<Utc>, revision: i64, random: u64) -> Self {
        Self(format!("{PREFIX}{}-{:019}-{random:016x}", time.format(TIME_FORMAT), revision.max(0)))
    }

    /// Returns `None` if `text` is not a backup name.
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != LENGTH || !text.is_ascii() {
            return None;
        }
        let rest = text.strip_prefix(PREFIX)?;
        let (time, rest) = rest.split_at(TIME_LENGTH);
        NaiveDateTime::parse_from_str(time, TIME_FORMAT).ok()?;
        let (revision, random) = rest.strip_prefix('-')?.split_once('-')?;
        let is_revision_valid = revision.len() == REVISION_LENGTH && revision.bytes().all(|byte| byte.is_ascii_digit());
        let is_random_valid = random.len() == RANDOM_LENGTH
            && random.bytes().all(|byte| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte));
        (is_revision_valid && is_random_valid).then(|| Self(text.to_owned()))
    }

    /// Splits an object name into its backup and part.
    pub(super) fn of_object(object: &str) -> Option<(Self, Part)> {
        let (name, part) = match object.strip_suffix(SNAPSHOT_SUFFIX) {
            Some(name) => (name, Part::Snapshot),
            None => (object.strip_suffix(MANIFEST_SUFFIX)?, Part::Manifest),
        };
        Some((Self::parse(name)?, part))
    }

    /// The start time and revision of the backup, which are known even if its manifest is damaged.
    pub fn time_and_revision(&self) -> (DateTime<Utc>, i64) {
        let (time, rest) = self.0[PREFIX.len()..].split_at(TIME_LENGTH);
        let time = NaiveDateTime::parse_from_str(time, TIME_FORMAT).expect("checked by parse");
        // `rest` starts with a hyphen. Nineteen digits can exceed `i64`, which `Name::parse` does not check.
        (time.and_utc(), rest[1..=REVISION_LENGTH].parse().unwrap_or(i64::MAX))
    }

    pub(super) fn object(&self, part: Part) -> String {
        let end = match part {
            Part::Snapshot => SNAPSHOT_SUFFIX,
            Part::Manifest => MANIFEST_SUFFIX,
        };
        format!("{}{end}", self.0)
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    fn at(seconds: i64) -> DateTime<Utc> {
        DateTime::from_timestamp(seconds, 0).unwrap()
    }

    #[test]
    fn names_read_back_and_sort_by_time_then_revision() {
        let names = [
            Name::new(at(0), 0, u64::MAX),
            Name::new(at(1_795_304_760), 9, 7),
            Name::new(at(1_795_304_760), 10, 3),
            Name::new(at(1_795_304_761), i64::MAX, 0),
            Name::new(at(1_795_304_762), 1, 0),
        ];
        assert!(names.is_sorted());
        assert_eq!(names[1].to_string(), "conclave-20261121T234600Z-0000000000000000009-0000000000000007");
        for name in &names {
            assert_eq!(Name::parse(&name.to_string()).as_ref(), Some(name));
            for part in [Part::Snapshot, Part::Manifest] {
                assert_eq!(Name::of_object(&name.object(part)), Some((name.clone(), part)));
            }
        }
    }

    #[test]
    fn foreign_names_are_not_parsed() {
        let good = Name::new(at(1_795_304_760), 9, 7).to_string();
        let others = [
            String::new(),
            "conclave-latest.json".to_owned(),
            format!("{good}x"),
            good.replace("conclave-", "conclavE-"),
            good.replace('T', "t"),
            good.replace("1121", "1321"),
            good.replace("-0000000000000000009", "-+000000000000000009"),
            good.replace("0000000000000007", "000000000000000G"),
            good.replace("0000000000000007", "00000000000000é"),
        ];
        for other in others {
            assert_eq!(Name::parse(&other), None, "{other}");
            assert_eq!(Name::of_object(&format!("{other}.json")), None, "{other}");
        }
        assert_eq!(Name::of_object(&good), None);
        assert_eq!(Name::of_object(&format!("{good}.archive.tmp")), None);
        assert_eq!(Name::of_object(&format!("{good}.archive#1")), None);
    }
}

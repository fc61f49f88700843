//! Finds the data that needs more than a copy of its keys and values. Performs no I/O.
//!
//! A copied key has a new version and new revisions. These recipes depend on them (`docs/clients/recipe-keys.md`):
//!
//! | Recipe | Depends on | What `--finish` does |
//! |---|---|---|
//! | Counter | Its total is in key versions | Adds the difference |
//! | Queue | Job IDs start with the version of `batches` | Raises that version above the stored jobs' |
//! | Numbered keys, configuration history | Key names end with a revision | Raises the revision above them |
//! | Configuration, ring | A key's revision identifies its value | Then writes that key again |
//! | Two-phase commit, saga | Other systems know an operation by its create revision | Refuses an unfinished one |

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;
use serde::Deserialize;

use super::{counters::Counters, deferred::Deferred};

const REVISION_DIGITS: usize = 20;
const BATCH_DIGITS: usize = 12;

/// The value of `NAME/about`.
#[derive(Deserialize)]
#[serde(tag = "recipe", rename_all = "kebab-case")]
enum Recipe {
    Queue,
    Topic,
    Ring,
    TwoPhase,
    Saga,
    /// A configuration has no such key. This stands for any name with a key `last`.
    #[serde(skip)]
    Config {
        last: KeyValue,
    },
}

/// All keys in it are named as at the destination.
#[derive(Default)]
pub(super) struct Survey {
    pub(super) counters: Counters,
    pub(super) deferred: Deferred,
    /// The `batches` key of each queue that has jobs, and the lowest version with which new jobs sort after them.
    pub(super) queue_versions: BTreeMap<Bytes, i64>,
    /// The highest revision that is a part of a key's name, and that key.
    pub(super) highest_numbered: Option<(i64, Bytes)>,
    /// The key of an unfinished two-phase commit or saga.
    pub(super) unfinished: Option<Bytes>,
    /// The recipes under which the last key lies, each with its `NAME/`.
    enclosing: Vec<(Vec<u8>, Recipe)>,
    queue_key_bytes: usize,
}

/// Returns `NAME/` if `key` is `NAME/segment`.
fn parent_of(key: &[u8], segment: &[u8]) -> Option<Vec<u8>> {
    key.strip_suffix(segment).filter(|parent| parent.ends_with(b"/")).map(Vec::from)
}

fn parse_number(digits: &[u8], radix: u32) -> Option<i64> {
    i64::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

/// Returns the revision at the end of a key's name. Applications number their keys too, so it must match the key's own.
fn revision_in_name(kv: &KeyValue) -> Option<i64> {
    let (stem, digits) = kv.key.split_last_chunk::<REVISION_DIGITS>()?;
    let number = parse_number(digits, 10)?;
    let is_saved_config = stem.ends_with(b"/history/") && number < kv.mod_revision;
    (number == kv.create_revision || is_saved_config).then_some(number)
}

impl Survey {
    /// Takes the source's next key, in key order. `dest_prefix` is the prefix that the mirror may write.
    pub(super) fn add(&mut self, kv: &KeyValue, dest_prefix: &[u8]) {
        self.enclosing.retain(|(prefix, _)| kv.key.starts_with(prefix));
        self.deferred.add_if_held_back(kv);

        // A topic's offsets look like revisions, and can equal them by chance.
        let is_in_topic = self.enclosing.iter().any(|(_, recipe)| matches!(recipe, Recipe::Topic));
        if !is_in_topic && let Some(revision) = revision_in_name(kv) {
            self.highest_numbered = self.highest_numbered.take().max(Some((revision, kv.key.clone())));
        }

        // None of the remaining keys of interest has a lease.
        if Deferred::holds_back(kv) {
            return;
        }
        self.counters.add(kv, dest_prefix);
        self.add_to_enclosing_recipes(kv);

        // Both keys sort before the others that matter in their recipe.
        if let Some(prefix) = parent_of(&kv.key, b"about") {
            self.enclosing.extend(serde_json::from_slice(&kv.value).ok().map(|recipe| (prefix, recipe)));
        } else if let Some(prefix) = parent_of(&kv.key, b"last") {
            self.enclosing.push((prefix, Recipe::Config { last: kv.clone() }));
        }
    }

    fn add_to_enclosing_recipes(&mut self, kv: &KeyValue) {
        for (prefix, recipe) in &self.enclosing {
            let path = &kv.key[prefix.len()..];
            match recipe {
                Recipe::Queue => {
                    let batch = path.strip_prefix(b"job/").and_then(|id| parse_number(id.get(..BATCH_DIGITS)?, 16));
                    let Some(batch) = batch else { continue };
                    // Jobs sort by batch, so the last one decides.
                    let batches_key = [prefix, &b"batches"[..]].concat().into();
                    if self.queue_versions.insert(batches_key, batch + 1).is_none() {
                        self.queue_key_bytes += kv.key.len();
                    }
                }
                Recipe::TwoPhase | Recipe::Saga if path.starts_with(b"open/") => self.unfinished = Some(kv.key.clone()),
                Recipe::Ring if path == b"placement" => self.deferred.rewrite(kv),
                Recipe::Config { last } if path == b"value" => {
                    self.deferred.rewrite(last);
                    self.deferred.rewrite(kv);
                }
                _ => {}
            }
        }
    }

    /// The size of the keys and values that the survey holds.
    pub(super) fn bytes(&self) -> usize {
        self.deferred.bytes() + self.counters.bytes() + self.queue_key_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn survey_at_revision_7(keys: &[(&'static str, &'static str)]) -> Survey {
        let mut survey = Survey::default();
        for &(key, value) in keys {
            let written_once = KeyValue { create_revision: 7, mod_revision: 7, version: 1, ..Default::default() };
            survey.add(&KeyValue { key: key.into(), value: value.into(), ..written_once }, b"");
        }
        survey
    }

    #[test]
    fn keys_that_only_resemble_a_recipe_are_ordinary() {
        let survey = survey_at_revision_7(&[
            ("a/about", "us"),
            ("a/job/000000000005", ""),
            ("a/open/1", ""),
            ("a/plus/01", "not a marker"),
            ("a/plus/64", "0123456789abcdef"),
            ("a/row/00000000000000000006", ""),
            ("a/value", ""),
            ("s/about", r#"{"recipe":"saga","settings":{},"version":1}"#),
            ("s2/open/1", ""),
            ("t/about", r#"{"recipe":"topic","settings":{},"version":1}"#),
            ("t/record/0000/00000000000000000007", ""),
        ]);

        assert_eq!((survey.bytes(), survey.highest_numbered, survey.unfinished), (0, None, None));
    }

    #[test]
    fn a_nested_recipe_does_not_hide_the_outer_one() {
        let survey = survey_at_revision_7(&[
            ("q/about", r#"{"recipe":"queue","settings":{},"version":1}"#),
            ("q/inner/about", r#"{"recipe":"two-phase","settings":{},"version":1}"#),
            ("q/inner/open/1", ""),
            ("q/job/0000000000020000000000c0ffee00", ""),
            ("q/job/00000000001f0000000000c0ffee00", ""),
        ]);

        assert_eq!(survey.queue_versions, [("q/batches".into(), 0x20)].into());
        assert_eq!(survey.unfinished, Some("q/inner/open/1".into()));
    }
}

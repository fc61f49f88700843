//! Finds the data that needs more than a copy of its keys and values. Performs no I/O.
//!
//! A copied key has a new version and new revisions. These recipes depend on them (`docs/internals/recipe-keys.md`):
//!
//! | Recipe | Depends on | Action of `--finish` |
//! |---|---|---|
//! | Counter | Its total is in key versions | Adds the difference |
//! | Queue | Job IDs start with the version of `batches` | Raises that version above the stored jobs' |
//! | Numbered keys, configuration history | Key names end with a revision | Raises the revision above them |
//! | Configuration, ring | A key's revision identifies its value | Then writes that key again |
//! | Two-phase commit, saga | Other systems know an operation by its create revision | Refuses an unfinished one |

use std::collections::BTreeMap;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;

use super::{
    counters::Counters,
    deferred::{CONSUL_HOLDERS, CONSUL_META, Deferred},
};
use crate::recipe_keys::{Recipe, parent_of, parse_number, split_number};

const BATCH_DIGITS: usize = 12;

/// An earlier key under `NAME/` that gives the later ones a meaning.
enum Clue {
    /// `NAME/about`.
    Declared(Recipe),
    /// The highest `NAME/history/REVISION`. With a key `last`, it belongs to a configuration.
    History { revision: i64, key: Bytes },
    /// `NAME/last`. With a key `value`, it belongs to a configuration.
    Last(KeyValue),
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
    /// Each clue with its `NAME/`. A clue is dropped when the scan leaves that prefix.
    clues: Vec<(Vec<u8>, Clue)>,
    /// The create revision of each Consul key, by its name in Consul.
    consul_keys: BTreeMap<Vec<u8>, i64>,
    /// The size of the names in `consul_keys` and `queue_versions`.
    name_bytes: usize,
}

impl Survey {
    /// Takes the source's next key, in key order. `dest_prefix` is the prefix that the mirror may write.
    pub(super) fn add(&mut self, kv: &KeyValue, dest_prefix: &[u8]) {
        self.clues.retain(|(prefix, _)| kv.key.starts_with(prefix));
        if self.is_numbered(kv) {
            self.highest_numbered = self.highest_numbered.take().max(Some((kv.create_revision, kv.key.clone())));
        }
        if let Some(name) = kv.key.strip_prefix(b"/consul/kv/") {
            self.consul_keys.insert(name.to_vec(), kv.create_revision);
            self.name_bytes += name.len();
        }

        if !Deferred::holds_back(kv) {
            self.counters.add(kv, dest_prefix);
            self.follow_clues(kv);
            self.keep_clue(kv);
        } else if !self.is_outdated_consul_record(kv) {
            self.deferred.create(kv);
        }
    }

    /// Applications number their keys too, so the number must be the key's own revision.
    fn is_numbered(&self, kv: &KeyValue) -> bool {
        // A topic's offsets can equal their revisions by chance.
        let is_in_topic = self.clues.iter().any(|(_, clue)| matches!(clue, Clue::Declared(Recipe::Topic)));
        !is_in_topic && split_number(&kv.key).is_some_and(|(_, number)| number == kv.create_revision)
    }

    /// The server ignores flags and holders that are older than their key. A copy would make them valid again.
    fn is_outdated_consul_record(&self, kv: &KeyValue) -> bool {
        let name = kv.key.strip_prefix(CONSUL_META).or(kv.key.strip_prefix(CONSUL_HOLDERS));
        name.and_then(|name| self.consul_keys.get(name)).is_some_and(|created| kv.mod_revision < *created)
    }

    fn keep_clue(&mut self, kv: &KeyValue) {
        if let Some(prefix) = parent_of(&kv.key, b"about")
            && let Ok(recipe) = serde_json::from_slice(&kv.value)
        {
            self.clues.push((prefix, Clue::Declared(recipe)));
        } else if let Some(prefix) = parent_of(&kv.key, b"last") {
            self.clues.push((prefix, Clue::Last(kv.clone())));
        } else if let Some((stem, revision)) = split_number(&kv.key)
            && revision < kv.mod_revision
            && let Some(prefix) = parent_of(stem, b"history/")
        {
            self.clues.pop_if(|(earlier, clue)| *earlier == prefix && matches!(clue, Clue::History { .. }));
            self.clues.push((prefix, Clue::History { revision, key: kv.key.clone() }));
        }
    }

    fn follow_clues(&mut self, kv: &KeyValue) {
        for (prefix, clue) in &self.clues {
            let path = &kv.key[prefix.len()..];
            match clue {
                Clue::Declared(Recipe::Queue) => {
                    let batch = path.strip_prefix(b"job/").and_then(|id| parse_number(id.get(..BATCH_DIGITS)?, 16));
                    let Some(batch) = batch else { continue };
                    // Jobs sort by batch, so the last one decides.
                    let batches_key = [prefix, &b"batches"[..]].concat().into();
                    if self.queue_versions.insert(batches_key, batch + 1).is_none() {
                        self.name_bytes += prefix.len();
                    }
                }
                Clue::Declared(Recipe::TwoPhase | Recipe::Saga) if path.starts_with(b"open/") => {
                    self.unfinished = Some(kv.key.clone())
                }
                Clue::Declared(Recipe::Ring) if path == b"placement" => self.deferred.rewrite(kv),
                Clue::History { revision, key } if path == b"last" => {
                    self.highest_numbered = self.highest_numbered.take().max(Some((*revision, key.clone())));
                }
                Clue::Last(last) if path == b"value" => {
                    self.deferred.rewrite(last);
                    self.deferred.rewrite(kv);
                }
                _ => {}
            }
        }
    }

    /// The size of the keys and values that the survey holds.
    pub(super) fn bytes(&self) -> usize {
        self.deferred.bytes() + self.counters.bytes() + self.name_bytes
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
            ("a/history/00000000000000000003", ""),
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

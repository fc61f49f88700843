#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::{collections::BTreeMap, sync::Arc};

use conclave_proto::{etcdserverpb::request_op::Request, mvccpb::KeyValue};

use super::{
    choice::{Chosen, Reader},
    history,
};
use crate::Listing;

/// The keys of a configuration, and one instance that reads it.
struct Store {
    now: Listing,
    reader: Reader<u32>,
    chosen: Chosen<u32>,
}

impl Store {
    fn of(instance: &str) -> Self {
        let check = |value: &u32| match value {
            13 => panic!("{value}"),
            100.. => Err("it is too large".to_owned()),
            _ => Ok(()),
        };
        let reader = Reader::new("c".to_owned(), Some(instance), Arc::new(check));
        Self { now: Listing::default(), reader, chosen: Chosen::default(0) }
    }

    /// Writes keys atomically, deleting those with empty values. Returns the instance's value and whether it changed.
    fn set(&mut self, keys: &[(&str, &str)]) -> (u32, bool) {
        self.now.revision += 1;
        for (key, value) in keys {
            let key = format!("c/{key}");
            self.now.kvs.retain(|kv| kv.key != key);
            if !value.is_empty() {
                let (key, value) = (key.into(), (*value).to_owned().into());
                self.now.kvs.push(KeyValue { key, value, mod_revision: self.now.revision, ..Default::default() });
            }
        }
        let next = self.reader.choose(&self.now, &self.chosen);
        let is_other = self.chosen.replace(next);
        (*self.chosen.current.value, is_other)
    }

    fn rejection(&self) -> String {
        self.chosen.rejection.as_ref().map(ToString::to_string).unwrap_or_default()
    }
}

#[test]
fn the_last_good_value_stays() {
    let mut store = Store::of("a");
    assert_eq!(store.set(&[]), (0, false));
    assert_eq!(store.rejection(), "", "nothing was written yet");
    assert_eq!(store.set(&[("value", "5"), ("last", "5")]), (5, true));
    assert_eq!(store.set(&[("value", "6")]), (6, true));
    for (text, reason) in [
        ("{", "invalid type"),
        ("-1", "invalid value"),
        ("100", "it is too large"),
        ("13", "the validation function panicked"),
        ("\u{1}", "expected value"),
    ] {
        assert_eq!(store.set(&[("value", text)]), (6, false), "{text}");
        let reason = format!("the configuration of revision {} was rejected: {reason}", store.now.revision);
        assert!(store.rejection().starts_with(&reason), "{} for {text}", store.rejection());
    }
    assert_eq!(store.set(&[("value", "")]), (6, false));
    assert!(store.rejection().ends_with("it was deleted"));
    assert_eq!(store.set(&[("value", "7")]), (7, true));
    assert_eq!((store.rejection().as_str(), store.chosen.current.revision), ("", store.now.revision));
    assert_eq!(store.set(&[("value", "7")]), (7, false), "the same is no change");
    assert_eq!(store.chosen.current.revision, store.now.revision);
}

#[test]
fn an_invalid_initial_value_falls_back_to_the_previous_one() {
    let mut store = Store::of("a");
    assert_eq!(store.set(&[("value", "?"), ("last", "5")]), (5, true));
    assert!(!store.rejection().is_empty());
    let mut store = Store::of("a");
    assert_eq!(store.set(&[("value", "?"), ("last", "?")]), (0, false));
}

#[test]
fn staged_values_reach_their_percentage_and_roll_back() {
    let mut stores = (0..400).map(|n| Store::of(&format!("instance-{n}"))).collect::<Vec<_>>();
    let mut set = |keys: &[(&str, &str)]| stores.iter_mut().map(|store| store.set(keys).0).collect::<Vec<_>>();
    set(&[("value", "1"), ("last", "1")]);
    assert!(set(&[("next", "2")]).iter().all(|value| *value == 1), "no percentage is set");
    let mut before = Vec::new();
    for (percent, expected) in [("0", 0), ("10", 40), ("50", 200), ("100", 400)] {
        let now = set(&[("next", "2"), ("percent", percent)]);
        let have = now.iter().filter(|value| **value == 2).count();
        // Four standard deviations.
        assert!(have.abs_diff(expected) <= 40, "{have} of 400 have it at {percent} %");
        assert!(before.iter().zip(&now).all(|(before, now)| before <= now), "selected instances stay selected");
        before = now;
    }
    assert_eq!(before, [2; 400]);
    assert_eq!(set(&[("percent", "many")]), [1; 400]);
    set(&[("percent", "100")]);
    assert_eq!(set(&[("next", "?")]), [1; 400], "a bad one is not taken by who should have it");
    set(&[("next", "2")]);
    assert_eq!(set(&[("next", ""), ("percent", ""), ("value", "?")]), [1; 400], "it was never meant for all");
}

#[test]
fn promoting_a_staged_value_is_not_a_change() {
    let mut store = Store::of("a");
    store.set(&[("value", "1"), ("last", "1")]);
    assert_eq!(store.set(&[("next", "2"), ("percent", "100")]), (2, true));
    assert_eq!(store.set(&[("value", "2"), ("last", "2"), ("next", ""), ("percent", "")]), (2, false));
}

/// Applies the retention operations to `kept` and returns its values, oldest first.
fn keep(kept: &mut BTreeMap<String, String>, now: &Listing, versions: usize) -> Vec<String> {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let names = kept.keys().map(|key| KeyValue { key: key.clone().into(), ..Default::default() }).collect::<Vec<_>>();
    let ops = history::save_and_trim("c", &names, now, versions);
    let puts = ops.iter().filter(|op| matches!(op.request, Some(Request::RequestPut(_)))).count();
    for op in ops {
        match op.request.unwrap() {
            Request::RequestPut(put) => drop(kept.insert(text(&put.key), text(&put.value))),
            Request::RequestDeleteRange(delete) => {
                let (from, to) = (text(&delete.key), text(&delete.range_end));
                assert!(from < to, "servers refuse a range that ends before it begins");
                kept.retain(|key, _| *key < from || *key >= to);
            }
            other => panic!("{other:?}"),
        }
    }
    assert!(puts <= 2 && kept.len() <= versions, "{kept:?}");
    kept.values().cloned().collect()
}

#[test]
fn version_history_is_kept_and_bounded() {
    let (mut store, mut kept) = (Store::of("a"), BTreeMap::new());
    assert!(keep(&mut kept, &store.now, 3).is_empty(), "there was nothing");
    for n in 1..=4 {
        store.set(&[("value", &n.to_string()), ("last", &n.to_string())]);
        keep(&mut kept, &store.now, 3);
    }
    assert_eq!(keep(&mut kept, &store.now, 3), ["2", "3", "4"]);
    // Another tool writes twice. Its first value is lost, but ours is kept.
    store.set(&[("value", "?")]);
    store.set(&[("value", "6")]);
    assert_eq!(keep(&mut kept, &store.now, 3), ["3", "4", "6"]);
    let mut all = store.now.clone();
    all.kvs.extend(kept.iter().map(|(key, value)| KeyValue {
        key: key.clone().into(),
        value: value.clone().into(),
        ..Default::default()
    }));
    let versions = history::versions("c", &all);
    let revisions = versions.iter().map(|kv| (kv.mod_revision, &kv.value[..])).collect::<Vec<_>>();
    assert_eq!(revisions, [(6, &b"6"[..]), (4, b"4"), (3, b"3")]);
    assert_eq!(keep(&mut kept, &store.now, 1), ["6"]);
    assert!(keep(&mut kept, &store.now, 0).is_empty());
}

/// Revisions have to be in order as text.
#[test]
fn version_keys_sort_by_revision() {
    let mut store = Store::of("a");
    store.now.revision = 98;
    let mut kept = BTreeMap::new();
    for n in ["1", "2", "3"] {
        store.set(&[("value", n), ("last", n)]);
        keep(&mut kept, &store.now, 2);
    }
    assert_eq!(kept.values().collect::<Vec<_>>(), ["2", "3"]);
}

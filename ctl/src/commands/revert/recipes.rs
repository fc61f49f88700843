//! Recognizes the keys of recipes, which depend on each other, on versions and on revisions
//! (`docs/internals/recipe-keys.md`). A put cannot bring those back, so a revert leaves them.
//!
//! *Invariant:* a revert never makes ordinary keys look like a recipe, so it never refuses its own undoing. For that, the
//! clues of both states count together, and `writer` separates the keys that [`configuration_copy`] names.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;

use super::{Scope, state::State};
use crate::{
    commands::diff::Keys,
    failure::{Failure, code},
    print::{quote, warn},
    recipe_keys::{Recipe, contribution, parent_of, split_number},
    server_error::{Kind, ServerError},
};

/// The keys under `NAME/` that identify a recipe, in key order.
const IDENTIFYING_KEYS: [&[u8]; 3] = [b"about", b"last", b"value"];
/// How the value of a latch's part starts. The part's name follows.
const LATCH_PART: &[u8] = b"latch-part:";
/// The keys and prefixes under `NAME/` that these recipes use. Ordinary keys may lie beside them.
const COUNTER_PARTS: [&[u8]; 3] = [b"fence", b"minus/", b"plus/"];
const CONFIGURATION_PARTS: [&[u8]; 5] = [b"history/", b"last", b"next", b"percent", b"value"];
const MAX_REMEMBERED_BYTES: usize = 64 << 20;
/// The estimated memory of a remembered part, apart from its name.
const ENTRY_BYTES: usize = 64;

/// The recipes that have been recognized so far.
#[derive(Default)]
pub(super) struct Recipes {
    /// Their keys, and their prefixes, which end with a slash.
    parts: BTreeSet<Vec<u8>>,
    bytes: usize,
    /// Each `NAME/` that encloses the current key and has a key `last`, with that key.
    lasts: Vec<(Vec<u8>, KeyValue)>,
    /// Each enclosing `NAME/` that has a key `history/REVISION`.
    histories: Vec<Vec<u8>>,
}

impl Recipes {
    /// Finds the recipes that enclose `scope`, in any of the `states`. Warns if the user may not read the keys that tell.
    pub(super) async fn above(scope: &Scope, states: [&State; 2]) -> Result<Self, Failure> {
        let name = scope.name();
        // A recipe's name is not empty, and the keys under a prefix are examined with the plan.
        let parents = (1..name.len().saturating_sub(1)).filter(|at| name[*at] == b'/').map(|at| &name[..=at]);
        let mut recipes = Self::default();
        let mut unreadable = None;
        for parent in parents {
            for segment in IDENTIFYING_KEYS {
                for state in states {
                    match state.list(&Scope::Key([parent, segment].concat().into())).next().await {
                        Ok(found) => found.map_or(Ok(()), |kv| recipes.examine(&kv))?,
                        Err(failure) if failure.is(Kind::PermissionDenied) => unreadable = Some(parent),
                        Err(failure) => return Err(failure),
                    }
                }
            }
        }

        if let Some(parent) = unreadable {
            warn(format_args!("this user may not read {}, so a recipe of that name would go unnoticed", quote(parent)));
        }
        Ok(recipes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    pub(super) fn contain(&self, key: &[u8]) -> bool {
        self.parts.contains(key) || (0..key.len()).any(|at| key[at] == b'/' && self.parts.contains(&key[..=at]))
    }

    /// Takes the next key of either state, in key order. It may show that earlier keys belong to a recipe.
    pub(super) fn examine(&mut self, kv: &KeyValue) -> Result<(), Failure> {
        let declared = parent_of(&kv.key, b"about").filter(|_| serde_json::from_slice::<Recipe>(&kv.value).is_ok());
        let latch = kv.value.strip_prefix(LATCH_PART).and_then(|part| parent_of(&kv.key, part));
        if let Some(name) = declared.or(latch) {
            self.remember(&name, &[b""])
        } else if let Some((name, _)) = contribution(kv) {
            self.remember(name, &COUNTER_PARTS)
        } else if let Some(name) = self.completed_configuration(kv) {
            self.remember(&name, &CONFIGURATION_PARTS)
        } else {
            Ok(())
        }
    }

    fn remember(&mut self, name: &[u8], parts: &[&[u8]]) -> Result<(), Failure> {
        for part in parts {
            if self.parts.insert([name, *part].concat()) {
                self.bytes += name.len() + ENTRY_BYTES;
            }
        }
        if self.bytes > MAX_REMEMBERED_BYTES {
            let failure = Failure::new(code::ERROR, "there are too many recipes under the prefix");
            return Err(failure.hint("Revert longer prefixes, one at a time."));
        }
        Ok(())
    }

    /// A configuration has a key `last`, and either a history or an equal key `value` from the same transaction.
    fn completed_configuration(&mut self, kv: &KeyValue) -> Option<Vec<u8>> {
        self.lasts.retain(|(name, _)| kv.key.starts_with(name));
        self.histories.retain(|name| kv.key.starts_with(name));

        if let Some(name) = parent_of(&kv.key, b"last") {
            self.lasts.push((name.clone(), kv.clone()));
            return self.histories.contains(&name).then_some(name);
        }
        if let Some(name) = split_number(&kv.key).and_then(|(stem, _)| parent_of(stem, b"history/"))
            && !self.histories.contains(&name)
        {
            self.histories.push(name);
        }
        let name = parent_of(&kv.key, b"value")?;
        let is_copy = |last: &KeyValue| last.mod_revision == kv.mod_revision && last.value == kv.value;
        self.lasts.iter().any(|(parent, last)| *parent == name && is_copy(last)).then_some(name)
    }
}

/// Returns the key that would make `key` look like a configuration, if one transaction gave both the same value.
pub(super) fn configuration_copy(key: &[u8]) -> Option<Bytes> {
    Some([&parent_of(key, b"value")?[..], b"last"].concat().into())
}

pub(super) fn refusal(key: &[u8]) -> Failure {
    Failure::new(code::ERROR, format!("cannot revert the keys of a recipe: {} belongs to one", quote(key))).hint(
        "Nothing was changed. Repair the recipe with its own commands or library. Only a restore of the whole cluster \
         brings back its earlier state.",
    )
}

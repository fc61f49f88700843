//! Refuses to revert the keys of a recipe, which depend on each other, on versions and on revisions
//! (`docs/clients/recipe-keys.md`). A put cannot bring those back.

use conclave_wire::mvccpb::KeyValue;

use super::{Scope, state::State};
use crate::{
    commands::{
        diff::Keys,
        mirror::{Recipe, contribution, parent_of, split_number},
    },
    failure::{Failure, code},
    print::{quote, warn},
    server_error::{Kind, ServerError},
};

/// The keys under `NAME/` that identify a recipe, in key order.
const IDENTIFYING_KEYS: [&[u8]; 3] = [b"about", b"last", b"value"];
/// How the value of a latch's part starts.
const LATCH_PART: &[u8] = b"latch-part:";

/// Recognizes recipes among the keys of one state.
#[derive(Default)]
pub(super) struct Recognizer {
    /// Each `NAME/` that encloses the current key and has a key `last`, with the revision of that key.
    lasts: Vec<(Vec<u8>, i64)>,
    /// Each enclosing `NAME/` that has a key `history/REVISION`.
    histories: Vec<Vec<u8>>,
}

impl Recognizer {
    /// Takes the next key, in key order, and fails if it belongs to a recipe.
    pub(super) fn refuse(&mut self, kv: &KeyValue) -> Result<(), Failure> {
        let Some(kind) = self.recognize(kv) else { return Ok(()) };
        let text = format!("cannot revert the keys of a recipe: {} belongs to {kind}", quote(&kv.key));
        Err(Failure::new(code::ERROR, text).hint(
            "Nothing was changed. Revert the keys and prefixes beside it, and repair the recipe with its own commands \
             or library. Only a restore of the whole cluster brings back its earlier state.",
        ))
    }

    fn recognize(&mut self, kv: &KeyValue) -> Option<&'static str> {
        if parent_of(&kv.key, b"about").is_some() && serde_json::from_slice::<Recipe>(&kv.value).is_ok() {
            Some("the recipe that it declares")
        } else if contribution(kv).is_some() {
            Some("a counter")
        } else if kv.value.starts_with(LATCH_PART) {
            Some("a latch")
        } else {
            self.completes_configuration(kv).then_some("a configuration or a set of feature flags")
        }
    }

    /// A configuration has a key `last`, and either a history or a key `value` from the same transaction.
    fn completes_configuration(&mut self, kv: &KeyValue) -> bool {
        self.lasts.retain(|(name, _)| kv.key.starts_with(name));
        self.histories.retain(|name| kv.key.starts_with(name));

        if let Some(name) = parent_of(&kv.key, b"last") {
            let has_history = self.histories.contains(&name);
            self.lasts.push((name, kv.mod_revision));
            return has_history;
        }
        if let Some(name) = split_number(&kv.key).and_then(|(stem, _)| parent_of(stem, b"history/"))
            && !self.histories.contains(&name)
        {
            self.histories.push(name);
        }
        parent_of(&kv.key, b"value").is_some_and(|name| self.lasts.contains(&(name, kv.mod_revision)))
    }
}

/// Fails if `scope` lies inside a recipe, in any of the `states`. Warns if the user may not read the keys that tell.
pub(super) async fn refuse_above(scope: &Scope, states: [&State; 2]) -> Result<(), Failure> {
    let name = scope.name();
    // A recipe's name is not empty, and the keys under a prefix are checked with the plan.
    let parents = (1..name.len().saturating_sub(1)).filter(|at| name[*at] == b'/').map(|at| &name[..=at]);
    let mut unreadable = None;
    for parent in parents {
        for state in states {
            let mut recognizer = Recognizer::default();
            for segment in IDENTIFYING_KEYS {
                match state.list(&Scope::Key([parent, segment].concat().into())).next().await {
                    Ok(found) => found.map_or(Ok(()), |kv| recognizer.refuse(&kv))?,
                    Err(failure) if failure.is(Kind::PermissionDenied) => unreadable = Some(parent),
                    Err(failure) => return Err(failure),
                }
            }
        }
    }

    if let Some(parent) = unreadable {
        warn(format_args!("this user may not read {}, so a recipe of that name would go unnoticed", quote(parent)));
    }
    Ok(())
}

//! Keeps a new recipe from being declared inside or around another, where each would take the other's keys for its own.
//!
//! A *declared* recipe, such as a queue, is recognized by its key `NAME/about`. An *undeclared* one, such as a counter,
//! has no such key. Its name is checked on first use, and less strictly.
//!
//! For example, if the queue `app/jobs` exists:
//!
//! | New name | Declared recipe | Undeclared recipe |
//! |---|---|---|
//! | `app` | Rejected | Rejected, unless the name is its only key |
//! | `app/jobs/ready` | Rejected | Rejected, because `ready` is one of the [`SECTIONS`] |
//! | `app/jobs/paused` | Rejected | Allowed |

use serde::de::IgnoredAny;

use super::{KeyPrefix, decode, prefix::RecipeInfo, require};
use crate::{Client, Code, Compare, Error, Get, Keys, locked, txn};

const PAGE_KEYS: u32 = 1_000;
/// A client that uses more names than this checks some of them again.
const MAX_CHECKED_NAMES: usize = 4_096;
/// The segments that follow a declared recipe's name in its keys (`docs/internals/recipe-keys.md`).
const SECTIONS: &str = "about batches claimed dead extent forget group job key last later office offset open owner \
                        paid placement plan ready record reserve runs void worker";

/// Returns whether a path, relative to a declared recipe's name, can collide with that recipe's keys.
fn is_reserved(path: &str) -> bool {
    SECTIONS.split(' ').any(|section| path.split('/').next() == Some(section))
}

/// The keys of a recipe that is used without being declared.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Layout {
    /// The name is its only key.
    Key,
    /// The recipe owns all keys under `NAME/`. It already holds data if a key starts with `NAME/` followed by one of
    /// these strings.
    Prefix(&'static [&'static str]),
}

/// When a recipe at an ancestor of a name counts as an overlap.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Overlap {
    Always,
    /// Only if the name lies in one of the ancestor's [`SECTIONS`].
    InReservedSection,
}

impl Client {
    /// Rejects a new name that overlaps a declared recipe. A name that already holds data stays usable.
    pub(crate) async fn check_recipe_name(&self, name: &str, layout: Layout) -> Result<(), Error> {
        let entry = (layout, self.namespace.name(name));
        if locked(&self.shared.checked_names).contains(&entry) {
            return Ok(());
        }

        match Box::pin(KeyPrefix::new(self, name).check_undeclared(layout)).await {
            // A user may be allowed to write without reading.
            Ok(()) | Err(Error::Refused { code: Code::PermissionDenied, .. }) => {}
            Err(error) => return Err(error),
        }

        let mut checked = locked(&self.shared.checked_names);
        if checked.len() == MAX_CHECKED_NAMES {
            checked.clear();
        }
        checked.insert(entry);
        Ok(())
    }
}

impl KeyPrefix {
    async fn check_undeclared(&self, layout: Layout) -> Result<(), Error> {
        // A name that already holds data is not checked.
        let own_keys = match layout {
            // A single key without ancestors cannot overlap anything.
            Layout::Key if !self.name.contains('/') => return Ok(()),
            Layout::Key => vec![Keys::one(self.name.to_string())],
            Layout::Prefix(starts) => starts.iter().map(|start| self.all(start)).collect(),
        };
        let reads: Vec<_> = own_keys.into_iter().map(|keys| Get::range(keys).keys_only().limit(1).into()).collect();
        if !reads.is_empty() {
            let (responses, _) = self.read_each(reads).await?;
            if responses.iter().any(|found| !found.kvs.is_empty()) {
                return Ok(());
            }
        }

        // A name such as `jobs/paused` is harmless beside the queue `jobs`, and existing programs use such names.
        self.check_ancestors(Overlap::InReservedSection).await?;
        match layout {
            Layout::Key => Ok(()),
            Layout::Prefix(_) => self.check_descendants().await.map(drop),
        }
    }

    /// For the name `a/b/c`, checks that neither `a` nor `a/b` is a recipe. Returns the conditions that this still holds.
    async fn check_ancestors(&self, overlap: Overlap) -> Result<Vec<Compare>, Error> {
        let mut conditions = Vec::new();
        for (end, _) in self.name.match_indices('/') {
            if overlap == Overlap::InReservedSection && !is_reserved(&self.name[end + 1..]) {
                continue;
            }
            match self.require_no_recipe(&self.name[..end]).await {
                // A user may have access to nothing but its own prefix.
                Err(Error::Refused { code: Code::PermissionDenied, .. }) => {}
                checked => conditions.push(checked?),
            }
        }
        Ok(conditions)
    }

    /// Checks the name of a recipe that is being declared. The caller must add the returned conditions to its write, so
    /// that two overlapping names cannot be declared concurrently.
    pub(super) async fn check_nesting(&self) -> Result<Vec<Compare>, Error> {
        let mut conditions = self.check_ancestors(Overlap::Always).await?;
        conditions.push(self.check_descendants().await?);
        Ok(conditions)
    }

    /// Checks that no recipe is declared under this name, and returns the condition that this still holds.
    async fn check_descendants(&self) -> Result<Compare, Error> {
        let mut rest = self.all("");
        let mut first_revision = None;
        loop {
            let ([page], revision) = self.read([Get::range(rest.clone()).keys_only().limit(PAGE_KEYS).into()]).await?;
            // The condition uses the first page's revision, so that it also catches writes during the scan.
            let revision = *first_revision.get_or_insert(revision);
            for kv in &page.kvs {
                let inner = str::from_utf8(&kv.key).ok().and_then(|key| key.strip_suffix("/about"));
                if let Some(inner) = inner.filter(|inner| **inner != *self.name) {
                    self.require_no_recipe(inner).await?;
                }
            }

            match page.kvs.last() {
                // Appending a zero byte gives the smallest key after `last`.
                Some(last) if page.more => rest.key = [&last.key[..], &[0]].concat().into(),
                _ => return Ok(txn::none_written_after(self.all(""), revision)),
            }
        }
    }

    /// Fails if `other` is a recipe. Otherwise returns the condition that it has not become one.
    async fn require_no_recipe(&self, other: &str) -> Result<Compare, Error> {
        let key = format!("{other}/about");
        let ([about], _) = self.read([txn::read(Keys::one(key.clone()))]).await?;
        let about = about.kvs.first();

        let overlap = format!(
            "the name {:?} overlaps the existing recipe {other:?}; choose a name that is not nested",
            self.name
        );
        let is_recipe = about.is_some_and(|kv| decode::<RecipeInfo<IgnoredAny>>(kv).is_ok());
        require(!is_recipe, &overlap)?;
        Ok(txn::written_at(key, about.map_or(0, |kv| kv.mod_revision)))
    }
}

#[cfg(test)]
mod tests {
    use super::is_reserved;

    #[test]
    fn only_the_sections_of_declared_recipes_are_reserved() {
        assert!(["ready", "ready/b", "owner", "paid"].into_iter().all(is_reserved));
        assert!(!["", "paused", "jobs", "stats/ready"].into_iter().any(is_reserved));
    }
}

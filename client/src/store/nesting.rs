//! Keeps a new recipe from being declared inside or around another, where each would take the other's keys for its own.

use serde::de::IgnoredAny;

use super::{Home, decode, home::About, require};
use crate::{Code, Compare, Error, Get, Keys, txn};

const PAGE_KEYS: u32 = 1_000;

impl Home {
    /// Returns the conditions under which the name is still free of overlaps.
    pub(super) async fn check_nesting(&self) -> Result<Vec<Compare>, Error> {
        let mut conditions = Vec::new();
        for (end, _) in self.name.match_indices('/') {
            match self.check_other(&self.name[..end]).await {
                // A user may have access to nothing but its own prefix.
                Err(Error::Refused { code: Code::PermissionDenied, .. }) => {}
                checked => conditions.push(checked?),
            }
        }
        let (mut rest, mut first_revision) = (self.all(""), None);
        loop {
            let ([page], revision) = self.read([Get::range(rest.clone()).keys_only().limit(PAGE_KEYS).into()]).await?;
            let revision = *first_revision.get_or_insert(revision);
            for kv in &page.kvs {
                let inner = str::from_utf8(&kv.key).ok().and_then(|key| key.strip_suffix("/about"));
                if let Some(inner) = inner.filter(|inner| **inner != *self.name) {
                    self.check_other(inner).await?;
                }
            }
            let Some(last) = page.kvs.last().filter(|_| page.more) else {
                conditions.push(txn::none_written_after(self.all(""), revision));
                return Ok(conditions);
            };
            rest.key = [&last.key[..], &[0]].concat().into();
        }
    }

    async fn check_other(&self, other: &str) -> Result<Compare, Error> {
        let key = format!("{other}/about");
        let ([found], _) = self.read([txn::read(Keys::one(key.clone()))]).await?;
        let found = found.kvs.first();
        let overlap = format!(
            "the name {:?} overlaps the existing recipe {other:?}; choose a name that is not nested",
            self.name
        );
        require(found.is_none_or(|kv| decode::<About<IgnoredAny>>(kv).is_err()), &overlap)?;
        Ok(txn::written_at(key, found.map_or(0, |kv| kv.mod_revision)))
    }
}

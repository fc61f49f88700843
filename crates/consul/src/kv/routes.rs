//! The routes below `kv/`.

use std::{borrow::Cow, collections::BTreeMap, num::IntErrorKind};

use bytes::Bytes;
use conclave_api::Principal;

use super::{
    operation::{Failure, Operation, Transaction, Verb},
    selection::Selection,
};
use crate::{
    Consul,
    reply::{self, Error, Reply},
};

/// A key and its query parameters. As in Consul, the first of repeated parameters counts, and a switch is on whatever its value.
pub(crate) struct KeyRequest<'a> {
    key: String,
    params: BTreeMap<Cow<'a, str>, Cow<'a, str>>,
}

impl<'a> KeyRequest<'a> {
    pub(crate) fn new(key: String, query: &'a str) -> Self {
        let mut params = BTreeMap::new();
        for (name, value) in form_urlencoded::parse(query.as_bytes()) {
            params.entry(name).or_insert(value);
        }
        Self { key, params }
    }

    pub(crate) fn into_selection(self) -> Result<Selection, Error> {
        if self.has("keys") {
            // Early clients send the misspelled name.
            let separator = self.text("separator").or_else(|| self.text("seperator")).unwrap_or_default();
            return Ok(Selection::Names { prefix: self.key, separator });
        }
        if self.has("recurse") {
            return Ok(Selection::Tree { prefix: self.key });
        }
        self.require_key()?;
        Ok(Selection::Key { raw: self.has("raw"), key: self.key })
    }

    pub(crate) fn into_put(self, value: Bytes) -> Result<Transaction, Error> {
        self.require_key()?;
        self.require_at_most_one_of(&["cas", "acquire", "release"])?;
        let flags = self.number("flags")?.unwrap_or(0);
        let verb = match (self.number("cas")?, self.text("acquire"), self.text("release")) {
            (Some(index), ..) => Verb::Cas(index),
            (_, Some(session), _) => Verb::Lock(session.to_ascii_lowercase()),
            (.., Some(session)) => Verb::Unlock(session.to_ascii_lowercase()),
            _ => Verb::Set,
        };
        Ok(Transaction { operations: vec![Operation { verb, key: self.key, value, flags }], wants_results: false })
    }

    pub(crate) fn into_delete(self) -> Result<Transaction, Error> {
        self.require_at_most_one_of(&["recurse", "cas"])?;
        let verb = if self.has("recurse") {
            Verb::DeleteTree
        } else {
            self.require_key()?;
            self.number("cas")?.map_or(Verb::Delete, Verb::DeleteCas)
        };
        let operation = Operation { verb, key: self.key, value: Bytes::new(), flags: 0 };
        Ok(Transaction { operations: vec![operation], wants_results: false })
    }

    fn has(&self, name: &str) -> bool {
        self.params.contains_key(name)
    }

    fn text(&self, name: &str) -> Option<String> {
        self.params.get(name).map(|text| text.to_string())
    }

    /// Parses a parameter like Go's `strconv.ParseUint`, which rejects a plus sign, and with the same error text.
    fn number(&self, name: &str) -> Result<Option<u64>, Error> {
        let Some(text) = self.params.get(name) else { return Ok(None) };
        let reason = match text.parse::<u64>() {
            Ok(number) if !text.starts_with('+') => return Ok(Some(number)),
            Err(error) if *error.kind() == IntErrorKind::PosOverflow => "value out of range",
            _ => "invalid syntax",
        };
        Err(Error::internal(format!("strconv.ParseUint: parsing {text:?}: {reason}")))
    }

    fn require_key(&self) -> Result<(), Error> {
        if self.key.is_empty() { Err(Error::invalid("Missing key name")) } else { Ok(()) }
    }

    fn require_at_most_one_of(&self, names: &[&str]) -> Result<(), Error> {
        if names.iter().filter(|name| self.has(name)).count() <= 1 {
            return Ok(());
        }
        let shown = self.params.iter().filter(|(name, _)| *name != "token");
        let query = form_urlencoded::Serializer::new(String::new()).extend_pairs(shown).finish();
        Err(Error::invalid(format!("Conflicting flags: {query}")))
    }
}

impl Consul {
    /// Runs a put or delete, and replies whether it took effect.
    pub(crate) async fn write_key(&self, txn: Transaction, principal: &Principal) -> Reply {
        let (outcome, _) = self.commit(txn, principal).await?;
        // The transaction has one operation, and so at most one failure.
        match outcome.err().and_then(|mut failures| failures.pop()) {
            None => Ok(reply::json("true")),
            Some((_, Failure::Unmet(_))) => Ok(reply::json("false")),
            Some((_, Failure::Invalid(text))) => Err(Error::internal(text)),
            Some((_, Failure::Denied)) => Err(Error::denied(
                "this needs write permission on the key below /consul/kv/, and a lock needs the user's own session",
            )),
        }
    }
}

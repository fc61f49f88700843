//! Reads JSON objects as Consul does: case and underscores in field names do not matter, and null means absent.

use std::collections::BTreeMap;

use conclave_net::value;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::reply::Error;

/// The fields of an object that have not been read yet.
#[derive(Default, serde::Deserialize)]
#[serde(transparent)]
pub(crate) struct Fields(Map<String, Value>);

impl Fields {
    pub(crate) fn parse(body: &[u8]) -> Result<Self, Error> {
        serde_json::from_slice(body)
            .map_err(|error| Error::invalid(format!("Request decode failed: the body is not a JSON object: {error}")))
    }

    /// Removes and converts a field. An absent field has its type's default value.
    pub(crate) fn take<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<T, Error> {
        // Several spellings of the name may be present, but only one may have a value.
        let keys: Vec<_> = self.0.keys().filter(|key| normalized(key).eq(normalized(name))).cloned().collect();
        let mut values = keys.iter().filter_map(|key| self.0.remove(key)).filter(|value| !value.is_null());
        match (values.next(), values.next()) {
            (None, _) => Ok(T::default()),
            (Some(value), None) => serde_json::from_value(value)
                .map_err(|error| Error::invalid(format!("Request decode failed: invalid {name}: {error}"))),
            (Some(_), Some(_)) => Err(Error::invalid(format!("{name} is given more than once"))),
        }
    }

    /// Reads an object whose names the client chooses. As in Go, a null value is the default value.
    pub(crate) fn take_map<T: DeserializeOwned + Default>(&mut self, name: &str) -> Result<BTreeMap<String, T>, Error> {
        let given: BTreeMap<String, Option<T>> = self.take(name)?;
        Ok(given.into_iter().map(|(name, value)| (name, value.unwrap_or_default())).collect())
    }

    pub(crate) fn required(&mut self, name: &str, missing: Error) -> Result<String, Error> {
        let text: String = self.take(name)?;
        if text.is_empty() { Err(missing) } else { Ok(text) }
    }

    pub(crate) fn text_or(&mut self, name: &str, default: &str) -> Result<String, Error> {
        let text: String = self.take(name)?;
        Ok(if text.is_empty() { default.to_owned() } else { text })
    }

    /// Reads a duration in Go's syntax or in nanoseconds, and rounds it up to milliseconds. Returns 0 if it is absent or negative.
    pub(crate) fn milliseconds(&mut self, name: &str) -> Result<u64, Error> {
        let given: Value = self.take(name)?;
        let nanoseconds = match &given {
            given if is_blank(given) || given.as_i64().is_some_and(i64::is_negative) => Some(0),
            Value::String(text) if text.starts_with('-') => value::duration(&text[1..]).map(|_| 0),
            Value::String(text) => value::duration(text).and_then(|duration| duration.as_nanos().try_into().ok()),
            given => given.as_u64(),
        };
        let invalid = || {
            Error::invalid(format!("Request decode failed: invalid {name}: {given} is not a duration such as \"10s\""))
        };
        Ok(nanoseconds.ok_or_else(invalid)?.div_ceil(1_000_000))
    }

    /// Removes fields that only matter to Consul's per-machine agents, which Conclave does not have.
    pub(crate) fn ignore(&mut self, names: &[&str]) {
        self.0.retain(|key, _| !names.iter().any(|name| normalized(key).eq(normalized(name))));
    }

    /// Removes the named field if it has a zero value.
    pub(crate) fn without_blank(mut self, name: &str) -> Self {
        self.0.retain(|key, value| !is_blank(value) || normalized(key).ne(normalized(name)));
        self
    }

    /// Whether all remaining fields have zero values. `"0s"` is a zero duration.
    pub(crate) fn is_blank(&self) -> bool {
        self.0.values().all(|value| is_blank(value) || value == "0s")
    }

    /// Rejects the remaining fields, except for the zero values that clients send for unused features.
    /// A `Namespace` or `Partition` of `"default"` is accepted too. `object` names this object in the error.
    pub(crate) fn finish(self, object: &str) -> Result<(), Error> {
        let is_default_tenant = |name: &str, value: &Value| {
            value == "default" && ["Namespace", "Partition"].iter().any(|tenant| tenant.eq_ignore_ascii_case(name))
        };
        match self.0.iter().find(|(name, value)| !is_blank(value) && !is_default_tenant(name, value)) {
            Some((name, _)) => Err(Error::invalid(format!(
                "Request decode failed: json: unknown field {name:?}: Conclave does not support it in {object}"
            ))),
            None => Ok(()),
        }
    }
}

fn normalized(name: &str) -> impl Iterator<Item = u8> {
    name.bytes().filter(|byte| *byte != b'_').map(|byte| byte.to_ascii_lowercase())
}

/// Whether this is the zero value of its type, which clients send for a field that is not set.
pub(crate) fn is_blank(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_u64() == Some(0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        // An empty `SidecarService` requests a proxy with default settings.
        Value::Object(fields) => fields.iter().all(|(name, value)| {
            value.is_null() || (is_blank(value) && normalized(name).ne(normalized("SidecarService")))
        }),
    }
}

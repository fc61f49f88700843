//! Parses Consul's JSON files, in which an object can have the same key several times.
//!
//! `serde_json::Value` would keep only the last value, which could drop a service or a `deny` rule. The types here
//! collect repeated objects into a list instead, as the HCL parser does: `{"service": {…}, "service": {…}}` becomes
//! `{"service": [{…}, {…}]}`.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{MapAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::hcl::add_field;

pub(crate) fn parse(source: &str) -> Result<Value, String> {
    serde_json::from_str(source).map(Node::into_value).map_err(|error| format!("invalid JSON: {error}"))
}

/// A JSON value whose objects, at any depth, are read through `Object`.
#[derive(Deserialize)]
#[serde(untagged)]
enum Node {
    Object(Object),
    List(Vec<Node>),
    Scalar(Value),
}

impl Node {
    fn into_value(self) -> Value {
        match self {
            Self::Object(Object(fields)) => Value::Object(fields),
            Self::List(items) => items.into_iter().map(Self::into_value).collect(),
            Self::Scalar(value) => value,
        }
    }
}

/// A JSON object that merges repeated keys. It is its own serde visitor, which starts empty.
struct Object(Map<String, Value>);

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Map::new()))
    }
}

impl<'de> Visitor<'de> for Object {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut fields: A) -> Result<Self, A::Error> {
        while let Some((name, node)) = fields.next_entry::<String, Node>()? {
            add_field(&mut self.0, name, node.into_value());
        }
        Ok(self)
    }
}

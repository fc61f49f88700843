//! JSON as Go's `encoding/json` writes it: fields in order, `<`, `>` and `&` escaped, bytes in base64.

use std::fmt::Write;

use base64::{Engine, engine::general_purpose::STANDARD};

pub(super) enum Json {
    Null,
    Bool(bool),
    /// Any integer.
    Number(String),
    Text(String),
    List(Vec<Json>),
    Object(Object),
}

/// Fields in the order in which they are written.
#[derive(Default)]
pub(super) struct Object(Vec<(&'static str, Json)>);

impl Object {
    /// Adds a field unconditionally.
    pub(super) fn with(mut self, name: &'static str, value: Json) -> Self {
        self.0.push((name, value));
        self
    }

    /// Omitted if zero.
    pub(super) fn number(self, name: &'static str, value: impl Into<i128>) -> Self {
        match value.into() {
            0 => self,
            value => self.with(name, Json::Number(value.to_string())),
        }
    }

    /// Omitted if empty.
    pub(super) fn text(self, name: &'static str, value: &str) -> Self {
        if value.is_empty() { self } else { self.with(name, Json::Text(value.to_owned())) }
    }

    /// Omitted if empty.
    pub(super) fn bytes(self, name: &'static str, value: &[u8]) -> Self {
        if value.is_empty() { self } else { self.with(name, Json::bytes(value)) }
    }

    /// Omitted if false.
    pub(super) fn flag(self, name: &'static str, value: bool) -> Self {
        if value { self.with(name, Json::Bool(true)) } else { self }
    }

    /// Omitted if empty.
    pub(super) fn list(self, name: &'static str, values: impl IntoIterator<Item = Json>) -> Self {
        let values: Vec<_> = values.into_iter().collect();
        if values.is_empty() { self } else { self.with(name, Json::List(values)) }
    }

    /// Omitted if `None`.
    pub(super) fn maybe(self, name: &'static str, value: Option<Object>) -> Self {
        match value {
            Some(value) => self.with(name, Json::Object(value)),
            None => self,
        }
    }

    /// Inlines another object's fields.
    pub(super) fn embed(mut self, other: Object) -> Self {
        self.0.extend(other.0);
        self
    }
}

impl Json {
    pub(super) fn number(value: impl Into<i128>) -> Self {
        Self::Number(value.into().to_string())
    }

    pub(super) fn bytes(value: &[u8]) -> Self {
        Self::Text(STANDARD.encode(value))
    }
}

/// Writes the value as one line.
pub(super) fn write(value: &Json, out: &mut Vec<u8>) {
    let mut text = String::new();
    put(value, &mut text);
    text.push('\n');
    out.extend_from_slice(text.as_bytes());
}

fn put(value: &Json, out: &mut String) {
    match value {
        Json::Null => out.push_str("null"),
        Json::Bool(value) => out.push_str(if *value { "true" } else { "false" }),
        Json::Number(digits) => out.push_str(digits),
        Json::Text(text) => put_text(text, out),
        Json::List(values) => {
            out.push('[');
            for (n, value) in values.iter().enumerate() {
                if n > 0 {
                    out.push(',');
                }
                put(value, out);
            }
            out.push(']');
        }
        Json::Object(Object(fields)) => {
            out.push('{');
            for (n, (name, value)) in fields.iter().enumerate() {
                if n > 0 {
                    out.push(',');
                }
                put_text(name, out);
                out.push(':');
                put(value, out);
            }
            out.push('}');
        }
    }
}

fn put_text(text: &str, out: &mut String) {
    out.push('"');
    for c in text.chars() {
        match c {
            '"' => out.push_str("\\\""),
            '\\' => out.push_str("\\\\"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '<' | '>' | '&' | '\u{2028}' | '\u{2029}' | '\0'..'\u{20}' => {
                write!(out, "\\u{:04x}", u32::from(c)).expect("writing to a String cannot fail");
            }
            c => out.push(c),
        }
    }
    out.push('"');
}

//! Rewrites the forms of a `bytes` field that only the gateway of etcd 3.4 and 3.5 accepts.
//!
//! It used Go's `encoding/json`, which takes a list of numbers, and skips line breaks in base64. The usual encoders of
//! Ruby and Perl add such line breaks.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use prost_reflect::{Kind, MessageDescriptor};
use serde::Deserialize;
use serde_json::Value;

/// Changes those forms to plain base64, and leaves all else alone. The JSON parser has limited the depth of `message`.
pub(super) fn rewrite(message: &mut Value, message_type: &MessageDescriptor) {
    let Value::Object(fields) = message else { return };
    for (name, value) in fields {
        let field = message_type.get_field_by_name(name).or_else(|| message_type.get_field_by_json_name(name));
        let Some(field) = field else { continue };
        match value {
            Value::Array(items) if field.is_list() => {
                items.iter_mut().for_each(|item| rewrite_one(item, &field.kind()))
            }
            value => rewrite_one(value, &field.kind()),
        }
    }
}

fn rewrite_one(value: &mut Value, kind: &Kind) {
    match (kind, &mut *value) {
        (Kind::Message(message_type), _) => rewrite(value, message_type),
        (Kind::Bytes, Value::String(text)) => text.retain(|character| !matches!(character, '\r' | '\n')),
        (Kind::Bytes, Value::Array(_)) => {
            if let Ok(bytes) = Vec::<u8>::deserialize(&*value) {
                *value = STANDARD.encode(bytes).into();
            }
        }
        _ => {}
    }
}

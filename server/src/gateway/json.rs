//! Converts messages to and from protobuf's JSON mapping: 64-bit integers as strings, bytes as base64, enums by name.
//!
//! As in etcd's gateway, output uses the `.proto` field names and omits unset fields. Input accepts both name forms and
//! ignores unknown fields.

use bytes::Bytes;
use conclave_api::Status;
use conclave_state::error::Code;
use prost_reflect::{DeserializeOptions, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::json;

use super::{http_status, old_bytes};
use crate::transport::framed;

const READ: DeserializeOptions = DeserializeOptions::new().deny_unknown_fields(false);
const WRITE: SerializeOptions = SerializeOptions::new().use_proto_field_name(true);

/// Limit on JSON values in a body, since a parsed value is far larger than its text. A large body may have one per 8
/// bytes.
const MAX_VALUES: usize = 200_000;

/// The text around each message of a stream.
pub(super) const RESULT_BEGIN: &str = "{\"result\":";
pub(super) const RESULT_END: &str = "}\n";

/// Converts a JSON value to a framed message.
pub(super) fn read(value: &[u8], message_type: &MessageDescriptor) -> Result<Bytes, Status> {
    let max_values = MAX_VALUES.max(value.len() / 8);
    if value.iter().filter(|byte| matches!(byte, b',' | b'{' | b'[')).count() > max_values {
        return Err(Status::with(
            Code::ResourceExhausted,
            format!("conclave: the JSON body has more than {max_values} values"),
        ));
    }

    let mut parser = serde_json::Deserializer::from_slice(value);
    let message = DynamicMessage::deserialize_with_options(message_type.clone(), &mut parser, &READ)
        .or_else(|error| read_with_old_bytes(value, message_type).ok_or(error))
        .map_err(|error| Status::with(Code::InvalidArgument, format!("{}: {error}", message_type.full_name())))?;
    Ok(framed(&message))
}

/// The second attempt at a value, so that the usual forms cost nothing extra.
fn read_with_old_bytes(value: &[u8], message_type: &MessageDescriptor) -> Option<DynamicMessage> {
    let mut value = serde_json::from_slice(value).ok()?;
    old_bytes::rewrite(&mut value, message_type);
    DynamicMessage::deserialize_with_options(message_type.clone(), value, &READ).ok()
}

/// Converts a message to JSON. In a stream, it is wrapped in `result` and ends with a newline.
pub(super) fn write(message: Bytes, message_type: &MessageDescriptor, streamed: bool) -> Result<Bytes, Status> {
    let failed = |error: &dyn std::fmt::Display| Status::with(Code::Internal, format!("conclave: {error}"));
    let (before, after) = if streamed { (RESULT_BEGIN, RESULT_END) } else { ("", "") };
    // Base64 adds a third; names and numbers add more.
    let mut json = Vec::with_capacity(message.len() + message.len() / 2 + 128);
    json.extend_from_slice(before.as_bytes());
    let message = DynamicMessage::decode(message_type.clone(), message).map_err(|error| failed(&error))?;
    let written = message.serialize_with_options(&mut serde_json::Serializer::new(&mut json), &WRITE);
    written.map_err(|error| failed(&error))?;
    json.extend_from_slice(after.as_bytes());
    Ok(json.into())
}

/// Formats an error status as JSON.
///
/// etcd 3.7 sends only `code` and `message`. Clients of etcd 3.4 and 3.5 read the other fields.
pub(super) fn rejection(status: &Status, streamed: bool) -> String {
    let code = status.code as u8;
    if !streamed {
        return json!({ "code": code, "message": status.text, "error": status.text }).to_string();
    }

    let http = http_status(status.code);
    let rejection = json!({
        "code": code,
        "message": status.text,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    });
    format!("{}\n", json!({ "error": rejection }))
}

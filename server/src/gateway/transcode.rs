//! Converts gRPC responses of any size to JSON as their bytes arrive, in constant memory.
//!
//! A message or byte string is *large* if it exceeds `batch_bytes`, and is then converted in parts. Everything else
//! goes through [`json::write`], so the mapping is the same at every size. This relies on two properties of this
//! server's responses: the elements of a repeated field are adjacent, and no map is large.

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::{Buf, BytesMut};
use conclave_api::Status;
use conclave_state::error::Code;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{Kind, MessageDescriptor};

use super::json;

/// What gRPC puts before each message: a byte for the compression flag, and a 32-bit length.
const PREFIX_BYTES: usize = 5;

pub(super) struct Transcoder {
    message_type: MessageDescriptor,
    /// Each message is a line of a stream, wrapped in `{"result":…}`.
    streamed: bool,
    /// A message or a run of fields up to this size is converted at once.
    batch_bytes: usize,
    /// The large messages that have begun, outermost first.
    open: Vec<Object>,
    /// The bytes of the current large byte string that are still to be converted, or 0 outside such a string.
    string_bytes_left: usize,
}

/// A large message whose JSON object is still open.
struct Object {
    message_type: MessageDescriptor,
    /// The encoded bytes of the fields that have not begun. A large field is subtracted whole when it is opened, so
    /// this can be 0 while that field is still being converted. `step` reads it only after the field has ended.
    remaining: usize,
    last: Option<WrittenField>,
}

/// The field that was written last.
#[derive(Clone, Copy)]
struct WrittenField {
    number: u32,
    /// The field is repeated, and its `]` is not written yet.
    is_array_open: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    NeedsInput,
    /// Part of a response was converted. Call again, even without new input.
    Continues,
    /// A whole response has ended, not just a message nested in it.
    MessageEnded,
}

impl Transcoder {
    pub(super) fn new(message_type: MessageDescriptor, streamed: bool, batch_bytes: usize) -> Self {
        Self { message_type, streamed, batch_bytes, open: Vec::new(), string_bytes_left: 0 }
    }

    pub(super) fn is_inside_message(&self) -> bool {
        !self.open.is_empty()
    }

    /// Moves a bounded part of `input`, which holds length-prefixed messages, to `out`.
    ///
    /// Each call does the first of these that applies:
    ///
    /// 1. Continue a large byte string.
    /// 2. Begin the next response, if no message is open.
    /// 3. Close the innermost open message, if all its fields are converted.
    /// 4. Open that message's next field, if it is a large message or byte string.
    /// 5. Convert the next field whole.
    pub(super) fn step(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<Step, Status> {
        if self.string_bytes_left > 0 {
            return Ok(self.continue_byte_string(input, out));
        }
        let Some(object) = self.open.last_mut() else { return self.begin_message(input, out) };
        if object.remaining == 0 {
            let is_array_open = object.last.is_some_and(|last| last.is_array_open);
            out.extend_from_slice(if is_array_open { b"]}" } else { b"}" });
            self.open.pop();
            if self.open.is_empty() && self.streamed {
                out.extend_from_slice(json::RESULT_END.as_bytes());
            }
            return Ok(if self.open.is_empty() { Step::MessageEnded } else { Step::Continues });
        }

        let available = &input[..input.len().min(object.remaining)];
        let Some(EncodedField { number, header_bytes, mut length }) = field_at(available) else {
            return Ok(Step::NeedsInput);
        };
        if length > object.remaining {
            return Err(malformed());
        }
        let field = object.message_type.get_field(number).ok_or_else(malformed)?;

        // Open a large value now. Later steps convert its contents.
        let payload_bytes = length - header_bytes;
        if payload_bytes > self.batch_bytes && matches!(field.kind(), Kind::Message(_) | Kind::Bytes) {
            object.begin_value(&field, out);
            object.remaining -= length;
            input.advance(header_bytes);
            if let Kind::Message(message_type) = field.kind() {
                out.push(b'{');
                self.open.push(Object { message_type, remaining: payload_bytes, last: None });
            } else {
                out.push(b'"');
                self.string_bytes_left = payload_bytes;
            }
            return Ok(Step::Continues);
        }

        // Convert a small value together with the following elements of the same field.
        if length > available.len() {
            return Ok(Step::NeedsInput);
        }
        while let Some(next) = field_at(&available[length..])
            && next.number == number
            && length + next.length <= available.len().min(self.batch_bytes)
        {
            length += next.length;
        }
        object.remaining -= length;

        // These bytes are a valid message with only this field.
        let streamed = false;
        let field_json = json::write(input.split_to(length).freeze(), &object.message_type, streamed)?;
        if let Some(values) = bare_values(&field_json, &field) {
            object.begin_value(&field, out);
            out.extend_from_slice(values);
        }
        Ok(Step::Continues)
    }

    /// Converts a small message whole, or opens a large one.
    fn begin_message(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Result<Step, Status> {
        let Some(&[_compressed, length @ ..]) = input.first_chunk::<PREFIX_BYTES>() else {
            return Ok(Step::NeedsInput);
        };
        let length = u32::from_be_bytes(length) as usize;
        if length > self.batch_bytes {
            input.advance(PREFIX_BYTES);
            if self.streamed {
                out.extend_from_slice(json::RESULT_BEGIN.as_bytes());
            }
            out.push(b'{');
            self.open.push(Object { message_type: self.message_type.clone(), remaining: length, last: None });
            return Ok(Step::Continues);
        }

        if input.len() < PREFIX_BYTES + length {
            return Ok(Step::NeedsInput);
        }
        input.advance(PREFIX_BYTES);
        out.extend_from_slice(&json::write(input.split_to(length).freeze(), &self.message_type, self.streamed)?);
        Ok(Step::MessageEnded)
    }

    fn continue_byte_string(&mut self, input: &mut BytesMut, out: &mut Vec<u8>) -> Step {
        let max = input.len().min(self.batch_bytes);
        // Base64 encodes groups of three bytes, and only the last part may be padded.
        let length = if self.string_bytes_left <= max { self.string_bytes_left } else { max - max % 3 };
        out.extend_from_slice(BASE64_STANDARD.encode(input.split_to(length)).as_bytes());
        self.string_bytes_left -= length;
        if self.string_bytes_left == 0 {
            out.push(b'"');
        }
        if length == 0 { Step::NeedsInput } else { Step::Continues }
    }
}

impl Object {
    /// Writes the punctuation and name before a value of `field`.
    fn begin_value(&mut self, field: &prost_reflect::FieldDescriptor, out: &mut Vec<u8>) {
        let previous = self.last.replace(WrittenField { number: field.number(), is_array_open: field.is_list() });
        let separator = match previous {
            // A further element of the open array needs no name.
            Some(last) if last.is_array_open && last.number == field.number() => return out.push(b','),
            Some(last) if last.is_array_open => "],",
            Some(_) => ",",
            None => "",
        };
        let bracket = if field.is_list() { "[" } else { "" };
        out.extend_from_slice(format!("{separator}\"{}\":{bracket}", field.name()).as_bytes());
    }
}

/// Cuts the values out of `{"name":VALUE}` or `{"name":[VALUES]}`. Returns `None` for `{}`, the JSON of a message whose
/// only field has its default value.
fn bare_values<'a>(field_json: &'a [u8], field: &prost_reflect::FieldDescriptor) -> Option<&'a [u8]> {
    let (opening, closing) = if field.is_list() { (r#"{"":["#, "]}") } else { (r#"{"":"#, "}") };
    let start = opening.len() + field.name().len();
    field_json.get(start..field_json.len() - closing.len())
}

/// One field in protobuf's encoding. Each element of a repeated message field is encoded as a field of its own.
struct EncodedField {
    number: u32,
    /// The offset of the payload.
    header_bytes: usize,
    /// The bytes of the header and the payload together.
    length: usize,
}

/// Describes the field at the start of `bytes`. Returns `None` if its header is incomplete or invalid.
fn field_at(bytes: &[u8]) -> Option<EncodedField> {
    let mut rest = bytes;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let payload = match wire_type {
        WireType::LengthDelimited => usize::try_from(decode_varint(&mut rest).ok()?).ok()?,
        // Decoding consumes the value, so it counts as part of the header.
        WireType::Varint => decode_varint(&mut rest).map(|_| 0).ok()?,
        WireType::SixtyFourBit => 8,
        WireType::ThirtyTwoBit => 4,
        WireType::StartGroup | WireType::EndGroup => 0,
    };
    let header_bytes = bytes.len() - rest.len();
    Some(EncodedField { number, header_bytes, length: header_bytes.checked_add(payload)? })
}

fn malformed() -> Status {
    Status::new(Code::Internal, "conclave: the response does not match its message type")
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use conclave_wire::{
        etcdserverpb::{self as pb, response_op::Response},
        mvccpb::KeyValue,
    };

    use super::*;
    use crate::{gateway::Routes, transport::framed};

    #[test]
    fn the_json_does_not_depend_on_how_a_message_is_split() {
        let kv = |n: u8| KeyValue {
            key: vec![n].into(),
            value: vec![n; usize::from(n)].into(),
            lease: -1,
            ..Default::default()
        };
        let header = Some(pb::ResponseHeader { cluster_id: u64::MAX, ..Default::default() });
        let range = pb::RangeResponse { header, kvs: (0..40).chain([200, 1]).map(kv).collect(), more: true, count: 7 };
        let txn = |responses: Vec<Response>| {
            let responses = responses.into_iter().map(|response| pb::ResponseOp { response: Some(response) });
            pb::TxnResponse { header, succeeded: true, responses: responses.collect() }
        };
        let inner =
            txn(vec![Response::ResponsePut(pb::PutResponse::default()), Response::ResponseRange(range.clone())]);
        let message = framed(&txn(vec![Response::ResponseRange(range), Response::ResponseTxn(inner)]));
        let message_type = Routes::load().find("/v3/kv/txn").expect("a route").response_type.clone();

        // The batch sizes range from one at which nearly every value is large to one that holds the whole message.
        for (batch, chunk_bytes, streamed) in
            [(3, 1, true), (10, 7, false), (100, 999, true), (2000, 1, false), (9999, 5, true)]
        {
            let mut transcoder = Transcoder::new(message_type.clone(), streamed, batch);
            let (mut input, mut out) = (BytesMut::new(), Vec::new());
            for chunk in message.repeat(2).chunks(chunk_bytes) {
                input.extend_from_slice(chunk);
                while transcoder.step(&mut input, &mut out).expect("valid") != Step::NeedsInput {}
                let header_allowance = 16;
                assert!(input.len() < batch + header_allowance, "at most one small value stays buffered");
            }
            let expected =
                json::write(message.slice(PREFIX_BYTES..), &message_type, streamed).expect("valid").repeat(2);
            assert_eq!(Bytes::from(out), Bytes::from(expected), "batches of {batch}");
        }
    }
}

//! Encodes WatchResponse bodies once, to be shared by all watchers that get the same response.
//!
//! A body is a WatchResponse without its watch ID: `header` (field 1), then either `created` (3), `canceled` (4),
//! `compact_revision` (5) and `cancel_reason` (6), or `events` (11) and `fragment` (7). The stream prepends the watch
//! ID (see [`super::Frame`]).

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use conclave_storage::types::{ClusterId, MemberId, Revision, Term};
use conclave_wire::{
    etcdserverpb::{ResponseHeader, WatchResponse},
    mvccpb::KeyValue,
};
use prost::{
    Message,
    encoding::{encode_varint, encoded_len_varint},
};

use crate::mvcc::{Change, Kind};

// Tags of single fields: (field number << 3) | wire type, 0 a varint, 2 length-delimited (etcd's rpc.proto and kv.proto).
const RESPONSE_HEADER: u8 = 0x0a;
const RESPONSE_FRAGMENT: u8 = 0x38;
const RESPONSE_EVENTS: u8 = 0x5a;
const EVENT_TYPE: u8 = 0x08;
const EVENT_KV: u8 = 0x12;
const EVENT_PREV_KV: u8 = 0x1a;

/// `mvccpb.Event.EventType.DELETE`; PUT is 0 and is left out on the wire.
const DELETE: u8 = 1;

const TAG_BYTES: usize = 1;
/// A tag and a varint of 64 bits.
const MAX_NUMBER_FIELD_BYTES: usize = TAG_BYTES + 10;
const MAX_WATCH_ID_BYTES: usize = MAX_NUMBER_FIELD_BYTES;

/// The longest header field: a tag, a length of one byte, and four numbers.
const MAX_HEADER_BYTES: usize = TAG_BYTES + 1 + 4 * MAX_NUMBER_FIELD_BYTES;

/// The most that a response holds beside its events: the watch ID, a header of four numbers and the fragment flag.
pub(super) const MAX_ENVELOPE_BYTES: usize = MAX_WATCH_ID_BYTES + MAX_HEADER_BYTES + MORE_FRAGMENTS.len();

/// The encoded field `fragment: true`.
pub(super) const MORE_FRAGMENTS: [u8; 2] = [RESPONSE_FRAGMENT, 1];

/// Encodes responses with this member's header fields.
#[derive(Clone, Debug)]
pub(super) struct Encoder {
    cluster: ClusterId,
    member: MemberId,
    term: Term,
    /// Size at which a response is split, if the watcher allows fragments.
    max_fragment_bytes: usize,
}

impl Encoder {
    pub(super) fn new(cluster: ClusterId, member: MemberId, max_fragment_bytes: usize) -> Self {
        Self { cluster, member, term: Term(0), max_fragment_bytes }
    }

    pub(super) fn set_term(&mut self, term: Term) {
        self.term = term;
    }

    /// Confirms that a watcher was created.
    pub(super) fn created(&self, revision: Revision) -> Bytes {
        self.control(WatchResponse { created: true, ..self.response(revision) })
    }

    /// Rejects a watcher: sets `created`, `canceled` and the reason.
    pub(super) fn rejected(&self, revision: Revision, reason: &str) -> Bytes {
        let cancel_reason = reason.to_owned();
        self.control(WatchResponse { created: true, canceled: true, cancel_reason, ..self.response(revision) })
    }

    /// Confirms a client's cancellation.
    pub(super) fn canceled(&self, revision: Revision) -> Bytes {
        self.control(WatchResponse { canceled: true, ..self.response(revision) })
    }

    /// Cancels a watcher whose user has lost the permission.
    pub(super) fn withdrawn(&self, revision: Revision, reason: &str) -> Bytes {
        self.control(WatchResponse { canceled: true, cancel_reason: reason.to_owned(), ..self.response(revision) })
    }

    /// Cancels a watcher that needs compacted revisions. As in etcd, the header has no revision.
    pub(super) fn compacted(&self, compacted: Revision) -> Bytes {
        let response = self.response(Revision(0));
        self.control(WatchResponse { canceled: true, compact_revision: compacted.0, ..response })
    }

    /// Reports that all events up to `revision` were sent.
    pub(super) fn progress(&self, revision: Revision) -> Bytes {
        self.control(self.response(revision))
    }

    fn response(&self, revision: Revision) -> WatchResponse {
        WatchResponse { header: Some(self.header(revision)), ..WatchResponse::default() }
    }

    /// Encodes a response that has no events.
    fn control(&self, response: WatchResponse) -> Bytes {
        debug_assert_eq!(response.watch_id, 0, "the stream writes the watch id");
        response.encode_to_vec().into()
    }

    fn header(&self, revision: Revision) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster.0,
            member_id: self.member.0,
            revision: revision.0,
            raft_term: self.term.0,
        }
    }

    /// Encodes events as one body, or several if they are too large and fragments are allowed. A single event is never
    /// split. `revision` goes in the header, and is the latest revision that the watch stage has received.
    pub(super) fn events(&self, revision: Revision, events: &[&Change], shape: Shape) -> Vec<Bytes> {
        let header = self.header(revision);
        let header_len = delimited_field_len(header.encoded_len());
        let events_len: usize = events.iter().map(|change| field_len(change, shape)).sum();
        let unsplit_len = header_len + events_len + MAX_WATCH_ID_BYTES;
        if !shape.fragment || unsplit_len < self.max_fragment_bytes || events.len() < 2 {
            let more_fragments = false;
            return vec![body(&header, header_len + events_len, events, shape, more_fragments)];
        }

        let mut bodies = Vec::new();
        let mut rest = events;
        while !rest.is_empty() {
            let mut len = header_len + MAX_WATCH_ID_BYTES + MORE_FRAGMENTS.len();
            let mut count = 0;
            for change in rest {
                let change_len = field_len(change, shape);
                if count > 0 && len + change_len >= self.max_fragment_bytes {
                    break;
                }
                len += change_len;
                count += 1;
            }

            let (fragment, later) = rest.split_at(count);
            bodies.push(body(&header, len, fragment, shape, !later.is_empty()));
            rest = later;
        }
        bodies
    }
}

/// The watch options that affect encoding. Watchers with the same shape can share bodies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    pub(super) keys_only: bool,
}

impl Shape {
    /// Returns the key-value to send, without its value if `keys_only` is set.
    fn project(self, kv: &KeyValue) -> Cow<'_, KeyValue> {
        if self.keys_only && !kv.value.is_empty() {
            Cow::Owned(KeyValue { value: Bytes::new(), ..kv.clone() })
        } else {
            Cow::Borrowed(kv)
        }
    }
}

fn body(header: &ResponseHeader, capacity: usize, events: &[&Change], shape: Shape, more_fragments: bool) -> Bytes {
    let mut out = BytesMut::with_capacity(capacity);
    out.put_u8(RESPONSE_HEADER);
    encode_varint(header.encoded_len() as u64, &mut out);
    header.encode_raw(&mut out);
    for change in events {
        write_field(change, shape, &mut out);
    }
    if more_fragments {
        out.put_slice(&MORE_FRAGMENTS);
    }
    out.freeze()
}

/// Length of an encoded `mvccpb.Event`.
fn event_len(change: &Change, shape: Shape) -> usize {
    let kind = if change.kind == Kind::Delete { [EVENT_TYPE, DELETE].len() } else { 0 };
    let prev = match &change.prev {
        Some(prev) if shape.prev_kv => delimited_field_len(shape.project(prev).encoded_len()),
        _ => 0,
    };
    kind + delimited_field_len(shape.project(&change.kv).encoded_len()) + prev
}

/// The number of bytes that [`write_field`] writes.
pub(super) fn field_len(change: &Change, shape: Shape) -> usize {
    delimited_field_len(event_len(change, shape))
}

/// Writes one element of `WatchResponse.events`.
pub(super) fn write_field(change: &Change, shape: Shape, out: &mut BytesMut) {
    out.put_u8(RESPONSE_EVENTS);
    encode_varint(event_len(change, shape) as u64, out);
    if change.kind == Kind::Delete {
        out.put_slice(&[EVENT_TYPE, DELETE]);
    }
    out.put_u8(EVENT_KV);
    let kv = shape.project(&change.kv);
    encode_varint(kv.encoded_len() as u64, out);
    kv.encode_raw(out);
    if shape.prev_kv
        && let Some(prev) = &change.prev
    {
        let prev = shape.project(prev);
        out.put_u8(EVENT_PREV_KV);
        encode_varint(prev.encoded_len() as u64, out);
        prev.encode_raw(out);
    }
}

/// Encoded length of a field with `len` bytes of content, including its tag and length prefix.
fn delimited_field_len(len: usize) -> usize {
    TAG_BYTES + encoded_len_varint(len as u64) + len
}

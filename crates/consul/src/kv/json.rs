//! The JSON form of a key.

use std::borrow::Cow;

use conclave_registry::consul_records::Entry;
use serde::{Serialize, Serializer};

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct EntryJson<'a> {
    lock_index: u64,
    key: Cow<'a, str>,
    flags: u64,
    value: Option<Base64<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
    create_index: i64,
    modify_index: i64,
}

impl<'a> EntryJson<'a> {
    pub(super) fn of(entry: &'a Entry) -> Self {
        Self {
            lock_index: entry.meta.lock_index,
            key: String::from_utf8_lossy(&entry.key),
            flags: entry.meta.flags,
            value: (!entry.value.is_empty()).then_some(Base64(&entry.value)),
            session: entry.session.as_deref(),
            create_index: entry.create_index,
            modify_index: entry.modify_index,
        }
    }
}

/// [`JsonReply`](conclave_api::JsonReply) does the encoding.
struct Base64<'a>(&'a [u8]);

impl Serialize for Base64<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

//! Fuzzes the audit log's request decoding.

use bytes::Bytes;
use serde_json::Value;

use super::{
    Method,
    describe::{Operations, is_read},
};

/// Asserts that any request yields valid JSON.
pub(crate) fn line(method: Method, message: Bytes) {
    let _ = is_read(method, &message);
    let line = format!("[{}]", Operations::of_message(method, message).items);
    let read: Result<Vec<Value>, _> = serde_json::from_str(&line);
    assert!(read.is_ok(), "{method:?}: {line}");
}

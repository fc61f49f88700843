//! Decodes log entries, and defines how deeply they may be nested.

use bytes::Bytes;
use conclave_wire::{conclave::raft::v1 as entry, etcdserverpb as pb};
use prost::{DecodeError, Message};

/// The deepest nesting of transactions in a proposal. prost decodes 100 levels of messages: an entry with a flat
/// transaction takes four, and each nested transaction takes two more.
pub const MAX_TXN_DEPTH: usize = 48;

/// An [`entry::Entry`] whose transaction is still encoded.
#[derive(Message)]
struct TxnEntry {
    #[prost(message, optional, tag = "1")]
    header: Option<entry::Header>,
    #[prost(message, optional, tag = "2")]
    command: Option<TxnCommand>,
}

#[derive(Message)]
struct TxnCommand {
    #[prost(bytes = "bytes", optional, tag = "3")]
    txn: Option<Bytes>,
}

/// Decodes the data of a log entry.
///
/// Members at feature level 1 committed transactions that fit prost's recursion limit as a request but not as an entry.
/// Such a transaction is decoded separately, so that their logs replay.
///
/// # Errors
/// If the bytes are not an entry.
pub fn decode_entry(data: Bytes) -> Result<entry::Entry, DecodeError> {
    entry::Entry::decode(data.clone()).or_else(|error| decode_deep_txn(data).ok_or(error))
}

#[cold]
fn decode_deep_txn(data: Bytes) -> Option<entry::Entry> {
    let TxnEntry { header, command } = TxnEntry::decode(data).ok()?;
    let txn = pb::TxnRequest::decode(command?.txn?).ok()?;
    Some(entry::Entry { header, command: Some(entry::Command { kind: Some(entry::command::Kind::Txn(txn)) }) })
}

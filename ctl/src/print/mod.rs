//! Prints responses in etcdctl's five output formats.
//!
//! Output is byte-identical to etcdctl 3.7.5, and unsupported formats fail with the same error. A test checks the
//! comparison in `docs/conclavectl.md`.
//!
//! *Invariants*
//!
//! - Every response is a variant of [`Printable`], so each format must handle it.
//! - Nothing is written while receiving or formatting a response can still fail, so output is never partial.
//!
//! Errors are printed by `failure`, and the cluster summary by `commands::status`.

mod go;
mod json;

mod message;

mod fields;
mod simple;
mod table;
mod users;

pub(crate) mod library_log;
pub(crate) mod notices;
mod paint;
mod progress;

use std::io::{self, Write};

use conclave_wire::etcdserverpb as pb;
use prost::Message;

pub(crate) use conclave_diagnosis::text::{escaped, escaped_json, humanize, quote, shell_word};
pub(crate) use go::{display, duration};
pub(crate) use notices::notice;
pub(crate) use paint::{Paint, Palette};
pub(crate) use progress::Progress;
pub(crate) use table::draw;
pub(crate) use users::Users;

use crate::failure::{Failure, code};

/// Long output is collected into writes of about this size.
pub(crate) const WRITE_BYTES: usize = 64 << 10;

/// Prints a warning on the standard error, which may be a terminal that has closed.
pub(crate) fn warn(text: impl std::fmt::Display) {
    notice(format_args!("Warning: {}", escaped(&text.to_string())));
}

/// A printable response. A number beside a response is the ID of the lease or member that the request named, and a
/// string is the endpoint that responded.
#[derive(Clone, Debug)]
pub(crate) enum Printable {
    Get(pb::RangeResponse),
    Put(pb::PutResponse),
    Del(pb::DeleteRangeResponse),
    Txn(pb::TxnResponse),
    Watch(Watched),
    Grant(pb::LeaseGrantResponse),
    Revoke(i64, pb::LeaseRevokeResponse),
    KeepAlive(pb::LeaseKeepAliveResponse),
    TimeToLive { response: pb::LeaseTimeToLiveResponse, keys: bool },
    Leases(pb::LeaseLeasesResponse),
    MemberAdd(pb::MemberAddResponse),
    MemberRemove(u64, pb::MemberRemoveResponse),
    MemberUpdate(u64, pb::MemberUpdateResponse),
    MemberPromote(u64, pb::MemberPromoteResponse),
    MemberList(pb::MemberListResponse),
    Health(Vec<Health>),
    Status(Vec<(String, pb::StatusResponse)>),
    HashKv(Vec<(String, pb::HashKvResponse)>),
    MoveLeader { from: u64, to: u64, response: pb::MoveLeaderResponse },
    Downgrade { action: &'static str, response: pb::DowngradeResponse },
    Alarm(pb::AlarmResponse),
    Users(Users),
}

/// A watch response as etcd's client hands it out.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watched {
    pub(crate) header: pb::ResponseHeader,
    /// `None` if there are no events, which JSON shows as null.
    pub(crate) events: Option<Vec<conclave_wire::mvccpb::Event>>,
    pub(crate) compact_revision: i64,
    pub(crate) canceled: bool,
    pub(crate) cancel_reason: String,
}

#[derive(Clone, Debug)]
pub(crate) struct Health {
    pub(crate) endpoint: String,
    pub(crate) healthy: bool,
    pub(crate) elapsed: String,
    pub(crate) error: String,
}

/// An output format and its options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Printer {
    pub(crate) format: Format,
    pub(crate) hex: bool,
    /// Omits keys in the simple format.
    pub(crate) values_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Simple,
    Fields,
    Json,
    Protobuf,
    Table,
}

impl Format {
    pub(crate) fn parse(name: &str) -> Result<Self, Failure> {
        Ok(match name {
            "simple" => Self::Simple,
            "fields" => Self::Fields,
            "json" => Self::Json,
            "protobuf" => Self::Protobuf,
            "table" => Self::Table,
            _ => {
                return Err(Failure::new(code::BAD_FEATURE, "unsupported output format")
                    .hint("--write-out is one of simple, fields, json, protobuf and table."));
            }
        })
    }

    /// Returns the error for a command that does not support this format.
    pub(crate) fn not_supported(self) -> Failure {
        Failure::new(code::BAD_FEATURE, format!("{} not supported as output format", self.name()))
    }

    fn name(self) -> &'static str {
        match self {
            Self::Simple => "simple",
            Self::Fields => "fields",
            Self::Json => "json",
            Self::Protobuf => "protobuf",
            Self::Table => "table",
        }
    }
}

impl Printer {
    pub(crate) fn new(format: Format, hex: bool) -> Self {
        Self { format, hex, values_only: false }
    }

    /// # Errors
    /// Fails if the format does not support the response, or the output is closed.
    pub(crate) fn print(self, response: &Printable) -> Result<(), Failure> {
        let mut out = Vec::new();
        let is_supported = match self.format {
            Format::Simple => {
                simple::write(self, response, &mut out)?;
                true
            }
            Format::Fields => fields::write(self.hex, response, &mut out),
            Format::Json => {
                json::write(&message::json(self.hex, response), &mut out);
                true
            }
            Format::Protobuf => protobuf(response, &mut out),
            Format::Table => table::write(response, &mut out),
        };
        if !is_supported {
            return Err(self.format.not_supported());
        }
        emit(&out)
    }
}

/// Writes to standard output and flushes.
pub(crate) fn emit(bytes: &[u8]) -> Result<(), Failure> {
    progress::hidden(|| {
        let mut out = io::stdout().lock();
        out.write_all(bytes)?;
        Ok(out.flush()?)
    })
}

/// Writes the raw message. For lease responses, writes only the header, as etcdctl does.
/// Returns false if the format does not support the response.
fn protobuf(reply: &Printable, out: &mut Vec<u8>) -> bool {
    let header = |header: &Option<pb::ResponseHeader>| header.unwrap_or_default().encode_to_vec();
    let bytes = match reply {
        Printable::Get(message) => message.encode_to_vec(),
        Printable::Put(message) => message.encode_to_vec(),
        Printable::Del(message) => message.encode_to_vec(),
        Printable::Txn(message) => message.encode_to_vec(),
        Printable::Watch(watched) => pb::WatchResponse {
            header: Some(watched.header),
            events: watched.events.clone().unwrap_or_default(),
            compact_revision: watched.compact_revision,
            canceled: watched.canceled,
            ..Default::default()
        }
        .encode_to_vec(),
        Printable::Grant(message) => header(&message.header),
        Printable::KeepAlive(message) => header(&message.header),
        Printable::TimeToLive { response, .. } => header(&response.header),
        Printable::Leases(message) => header(&message.header),
        Printable::MemberAdd(message) => message.encode_to_vec(),
        Printable::MemberRemove(_, message) => message.encode_to_vec(),
        Printable::MemberUpdate(_, message) => message.encode_to_vec(),
        Printable::MemberPromote(_, message) => message.encode_to_vec(),
        Printable::MemberList(message) => message.encode_to_vec(),
        Printable::MoveLeader { response, .. } => response.encode_to_vec(),
        Printable::Downgrade { response, .. } => response.encode_to_vec(),
        Printable::Alarm(message) => message.encode_to_vec(),
        Printable::Users(users) => users.protobuf(),
        Printable::Revoke(..) | Printable::Health(_) | Printable::Status(_) | Printable::HashKv(_) => return false,
    };
    out.extend_from_slice(&bytes);
    true
}

/// (id, started, name, peer URLs, client URLs, learner) of each member, as rows of text.
fn member_rows(members: &[pb::Member]) -> Vec<Vec<String>> {
    members
        .iter()
        .map(|member| {
            let status = if member.name.is_empty() { "unstarted" } else { "started" };
            vec![
                format!("{:x}", member.id),
                status.to_owned(),
                member.name.clone(),
                member.peer_ur_ls.join(","),
                member.client_ur_ls.join(","),
                member.is_learner.to_string(),
            ]
        })
        .collect()
}

fn status_rows(statuses: &[(String, pb::StatusResponse)]) -> Vec<Vec<String>> {
    statuses
        .iter()
        .map(|(endpoint, status)| {
            let member = status.header.unwrap_or_default().member_id;
            let size = |bytes: i64| humanize(u64::try_from(bytes).unwrap_or(u64::MAX));
            // A store that is empty has nothing unused.
            let used_percent =
                if status.db_size == 0 { 100 } else { status.db_size_in_use.saturating_mul(100) / status.db_size };
            let downgrade = status.downgrade_info.clone().unwrap_or_default();
            vec![
                endpoint.clone(),
                format!("{member:x}"),
                status.version.clone(),
                status.storage_version.clone(),
                size(status.db_size),
                size(status.db_size_in_use),
                format!("{}%", 100 - used_percent),
                size(status.db_size_quota),
                (status.leader == member).to_string(),
                status.is_learner.to_string(),
                status.raft_term.to_string(),
                status.raft_index.to_string(),
                status.raft_applied_index.to_string(),
                status.errors.join(", "),
                downgrade.target_version,
                downgrade.enabled.to_string(),
            ]
        })
        .collect()
}

fn hash_rows(hashes: &[(String, pb::HashKvResponse)]) -> Vec<Vec<String>> {
    hashes
        .iter()
        .map(|(endpoint, hash)| vec![endpoint.clone(), hash.hash.to_string(), hash.hash_revision.to_string()])
        .collect()
}

#[cfg(test)]
mod tests;

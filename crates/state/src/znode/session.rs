//! Opens, resumes and ends sessions, and orders their writes. The leader's lessor tracks their deadlines.
//!
//! A connection attaches to a session with a log entry. That starts a new *generation*, identified by the entry's
//! index, in which writes are numbered from 1. A write applies only if it is the next one of the current generation.

use std::cmp::Ordering;

use bytes::Bytes;
use conclave_storage::engine::{Batch, Read};
use conclave_wire::conclave::raft::v1::{ZkAttach, ZkExpire};
use ring::digest::{SHA256, digest};

use super::{
    Attached, Changes, ChunkedWriter, Order, SessionChange, SessionId, Summary, WriteOutcome, Zxid, edit::Edit, import,
    table,
};

#[derive(prost::Message)]
struct Session {
    #[prost(bytes = "bytes", tag = "1")]
    password_hash: Bytes,
    #[prost(uint32, tag = "2")]
    timeout_ms: u32,
    #[prost(uint64, tag = "3")]
    generation: u64,
    /// The last write of this generation.
    #[prost(uint64, tag = "4")]
    sequence: u64,
}

fn key(session: SessionId) -> Vec<u8> {
    table::numbered_key(table::SESSIONS, session, "")
}

fn get(read: &impl Read, session: SessionId) -> Option<Session> {
    table::get(read, &key(session))
}

/// Hashes a session's random password, which must not appear in logs and backups.
#[must_use]
pub fn password_hash(password: &[u8]) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, password).as_ref())
}

pub(super) fn exists(read: &impl Read, session: SessionId, password: &[u8]) -> bool {
    get(read, session).is_some_and(|stored| stored.password_hash == password_hash(password))
}

/// Returns all sessions, ordered by ID.
pub fn all_sessions(read: &impl Read) -> impl Iterator<Item = Attached> {
    let zxid = Summary::read(read).zxid;
    table::scan(read, &[table::SESSIONS], &[table::SESSIONS + 1], move |key, value| {
        let Session { generation, timeout_ms, .. } = table::decode(key, value);
        let (session, _) = table::split_numbered_key(key);
        Attached { session, generation, timeout_ms, zxid }
    })
}

/// Opens or resumes a session. Returns `None` if it does not exist or has another password.
pub(super) fn attach(
    batch: &mut Batch,
    request: &ZkAttach,
    generation: u64,
    changes: &mut Changes,
) -> Option<Attached> {
    let ZkAttach { session, password_hash, timeout_ms } = request.clone();
    let session = match session {
        Some(session) => {
            if get(batch, session)?.password_hash != password_hash {
                return None;
            }
            session
        }
        // A new session takes a zxid, which becomes its ID. The first session also creates the built-in znodes.
        None => {
            let mut edit = Edit::begin(batch);
            import::add_built_in(&mut edit);
            let zxid = edit.zxid;
            edit.summary.zxid = zxid;
            edit.summary.sessions += 1;
            edit.commit(changes);
            zxid
        }
    };

    table::put(batch, &key(session), &Session { password_hash, timeout_ms, generation, sequence: 0 });
    let attached = Attached { session, generation, timeout_ms, zxid: Summary::read(batch).zxid };
    changes.sessions.push(SessionChange::Attached(attached));
    Some(attached)
}

/// Returns the session if `order` is its next request.
fn check_order(batch: &Batch, order: Order) -> Result<Session, WriteOutcome> {
    let session = get(batch, order.session).ok_or(WriteOutcome::Expired)?;
    if order.generation != session.generation {
        return Err(WriteOutcome::Moved);
    }
    match order.sequence.cmp(&(session.sequence + 1)) {
        Ordering::Less => Err(WriteOutcome::Duplicate),
        Ordering::Equal => Ok(session),
        Ordering::Greater => Err(WriteOutcome::Early),
    }
}

/// Consumes a write's sequence number if it is the next one.
pub(super) fn admit(batch: &mut Batch, order: Order) -> Result<(), WriteOutcome> {
    let session = check_order(batch, order)?;
    table::put(batch, &key(order.session), &Session { sequence: order.sequence, ..session });
    Ok(())
}

pub(super) fn close(writer: &mut impl ChunkedWriter, order: Order, changes: &mut Changes) -> WriteOutcome {
    match check_order(writer.batch(), order) {
        Ok(_) => WriteOutcome::Applied { zxid: end(writer, order.session, changes), results: Ok(Vec::new()) },
        Err(outcome) => outcome,
    }
}

/// Ends the sessions that the leader found expired, except those that a connection has resumed since.
pub(super) fn expire(writer: &mut impl ChunkedWriter, request: &ZkExpire, changes: &mut Changes) {
    for (&session, &generation) in &request.generations {
        if get(writer.batch(), session).is_some_and(|stored| stored.generation == generation) {
            end(writer, session, changes);
            changes.expired += 1;
        }
    }
}

pub(crate) fn end_all_sessions(writer: &mut impl ChunkedWriter, changes: &mut Changes) {
    for attached in all_sessions(writer.batch()).collect::<Vec<_>>() {
        end(writer, attached.session, changes);
    }
}

/// Deletes a session and its ephemeral znodes at one zxid, which it returns.
///
/// Many znodes take several batches, and after a crash between two of them, this runs again from the start. The
/// session's record and the tree's zxid change last, so the second run still finds the session, and uses the same zxid.
fn end(writer: &mut impl ChunkedWriter, session: SessionId, changes: &mut Changes) -> Zxid {
    let mut from = String::new();
    loop {
        writer.write_if_full();
        let mut paths: Vec<_> = table::ephemerals(writer.batch(), session, &from).take(table::STEP_RECORDS).collect();
        let mut edit = Edit::begin(writer.batch());
        paths.iter().for_each(|path| edit.delete(path));
        edit.commit(changes);
        if paths.len() < table::STEP_RECORDS {
            break;
        }
        from = paths.pop().unwrap_or_default();
    }

    let batch = writer.batch();
    let summary = Summary::read(batch);
    let zxid = summary.zxid + 1;
    Summary { zxid, sessions: summary.sessions - 1, ..summary }.write(batch);
    table::delete(batch, &key(session));
    changes.sessions.push(SessionChange::Ended { session, zxid });
    zxid
}

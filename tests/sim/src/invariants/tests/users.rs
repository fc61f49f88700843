//! History mutations that violate the authorization invariants.

use bytes::Bytes;
use conclave_proto::conclave::raft::v1 as entry;
use conclave_state::state::Reply;
use prost::Message as _;

use super::{Bend, History, and_then, at_last, truth};
use crate::observation::Seen;

pub(super) const BENDS: &[(&str, &str, Bend)] = &[
    ("A1", "a user reads a key without permission", |history| {
        at_last(history, |seen| match seen {
            Seen::Shown(shown) if !shown.keys.is_empty() => {
                shown.caller.user = "nobody".to_owned();
                true
            }
            _ => false,
        })
    }),
    ("A1", "a user writes a key without permission", |history| {
        at_last_write_of_a_user(history, |caller| caller.user = "nobody".to_owned())
    }),
    ("A2", "a user reads with an old token", |history| {
        at_last(history, |seen| match seen {
            Seen::Shown(shown) => {
                shown.caller.auth_revision = 1;
                true
            }
            _ => false,
        })
    }),
    ("A2", "a user writes with an old token", |history| {
        at_last_write_of_a_user(history, |caller| caller.auth_revision = 1)
    }),
    ("A2", "a member goes back to an earlier auth revision", |history| {
        at_last(history, |seen| match seen {
            Seen::Restored(found) if found.auth.0 => {
                found.auth.1 -= 1;
                true
            }
            _ => false,
        })
    }),
];

/// Mutates the last put's caller. Drops the later history, because the model now rejects that put.
fn at_last_write_of_a_user(mut history: History, bend: impl Fn(&mut entry::Caller)) -> Option<History> {
    let rights = truth(&history).rights();
    rights.enabled.then_some(())?;
    let (place, mut bent) = history.iter().enumerate().rev().find_map(|(place, seen)| match seen {
        Seen::Decided(decided) if matches!(decided.reply, Ok(Reply::Put(_))) => Some((place, (**decided).clone())),
        _ => None,
    })?;
    let mut entry = entry::Entry::decode(bent.data.clone()).ok()?;
    bend(entry.header.as_mut()?.caller.as_mut()?);
    bent.data = Bytes::from(entry.encode_to_vec());
    history.truncate(place);
    and_then(history, [Seen::Decided(Box::new(bent))])
}

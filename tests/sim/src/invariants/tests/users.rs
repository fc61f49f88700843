//! History mutations that violate the authorization invariants.

use bytes::Bytes;
use conclave_state::state::Reply;
use conclave_storage::types::MemberId;
use conclave_wire::conclave::raft::v1 as entry;
use prost::Message as _;

use super::{History, Mutation, and_then, at_last, committed};
use crate::observation::Observation;

pub(super) const MUTATIONS: &[(&str, &str, Mutation)] = &[
    ("A1", "a user reads a key without permission", |history| {
        at_last(history, |observation| match observation {
            Observation::KeysReturned(returned) if !returned.keys.is_empty() => {
                returned.caller.user = "nobody".to_owned();
                true
            }
            _ => false,
        })
    }),
    ("A1", "a user writes a key without permission", |history| {
        at_last_write_of_a_user(history, |caller| caller.user = "nobody".to_owned())
    }),
    ("A3", "an outsider is admitted although authentication is on", |history| {
        let committed = committed(&history);
        let informed = Some(committed.applied()).filter(|index| committed.is_guarded(*index))?;
        and_then(history, [Observation::OutsiderAdmitted { member: MemberId(1), informed }])
    }),
    ("A2", "a user reads with an old token", |history| {
        at_last(history, |observation| match observation {
            Observation::KeysReturned(returned) => {
                returned.caller.auth_revision = 1;
                true
            }
            _ => false,
        })
    }),
    ("A2", "a user writes with an old token", |history| {
        at_last_write_of_a_user(history, |caller| caller.auth_revision = 1)
    }),
    ("A2", "a member goes back to an earlier auth revision", |history| {
        at_last(history, |observation| match observation {
            Observation::Restored(found) if found.auth.0 => {
                found.auth.1 -= 1;
                true
            }
            _ => false,
        })
    }),
];

/// Mutates the last put's caller, if authentication was enabled at that time. Drops the later history,
/// because the model now rejects that put.
fn at_last_write_of_a_user(mut history: History, mutate: impl Fn(&mut entry::Caller)) -> Option<History> {
    let (index, mut mutated) = history.iter().enumerate().rev().find_map(|(index, observation)| match observation {
        // A retry under the same idempotency key has the reply of a put, but writes nothing.
        Observation::Decided(decided) if matches!(decided.reply, Ok(Reply::Put(_))) && !decided.changes.is_empty() => {
            Some((index, (**decided).clone()))
        }
        _ => None,
    })?;
    let mut entry = entry::Entry::decode(mutated.data.clone()).ok()?;
    mutate(entry.header.as_mut()?.caller.as_mut()?);
    mutated.data = Bytes::from(entry.encode_to_vec());
    history.truncate(index);
    committed(&history).auth().enabled.then_some(())?;
    and_then(history, [Observation::Decided(Box::new(mutated))])
}

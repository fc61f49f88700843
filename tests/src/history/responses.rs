//! Checks responses against the state at their revision, and effects against requests.

use bytes::Bytes;
use conclave_wire::mvccpb::KeyValue;

use super::{
    Call, Op, OpResult, Outcome, Txn,
    authors::Authors,
    committed::{CommittedHistory, must},
};

type CheckResult = Result<(), String>;

pub(super) fn check(n: usize, op: &Op, committed: &CommittedHistory, authors: &mut Authors) -> CheckResult {
    if let Outcome::Done { revision, .. } = op.outcome {
        must((1..=committed.last()).contains(&revision), || {
            format!("the response has revision {revision}, which does not exist")
        })?;
    }
    match &op.call {
        Call::Put { key, value } => {
            let written_at = revision_of(op, committed.put_of(value))?;
            if let Some(written_at) = written_at {
                check_single_put(key, value, written_at, committed)?;
                authors.claim(written_at, n)?;
            }
            match &op.outcome {
                Outcome::Done { revision, response: OpResult::Put { prev }, .. } => {
                    must(written_at == Some(*revision), || format!("its value was put at {written_at:?}"))?;
                    same(prev.as_ref(), committed.at(key, revision - 1))
                }
                Outcome::Done { .. } => Err("wrong response type".to_owned()),
                Outcome::Rejected | Outcome::Unknown => Ok(()),
            }
        }
        Call::Delete { key } => match &op.outcome {
            Outcome::Done { revision, response: OpResult::Delete { prev: Some(prev) }, .. } => {
                let alone = matches!(committed.changes(*revision), [(deleted, None)] if deleted == key);
                must(alone, || format!("revision {revision} has the changes {:?}", committed.changes(*revision)))?;
                same(Some(prev), committed.at(key, revision - 1))?;
                authors.claim(*revision, n)
            }
            Outcome::Done { revision, response: OpResult::Delete { prev: None }, .. } => {
                same(None, committed.at(key, *revision))
            }
            Outcome::Done { .. } => Err("wrong response type".to_owned()),
            Outcome::Rejected | Outcome::Unknown => Ok(()),
        },
        Call::Txn(txn) => check_txn(n, op, txn, committed, authors),
        Call::Read { from, to, at, .. } => match &op.outcome {
            Outcome::Done { revision, response: OpResult::Read { kvs }, .. } => {
                let at = if *at == 0 { *revision } else { *at };
                must(at <= *revision, || format!("it read at {at} when the store was at {revision}"))?;
                let expected = committed.read(from, to, at);
                must(kvs.iter().eq(expected.iter().copied()), || format!("expected {expected:?} at revision {at}"))
            }
            Outcome::Done { .. } => Err("wrong response type".to_owned()),
            Outcome::Rejected | Outcome::Unknown => Ok(()),
        },
    }
}

/// Returns the revision of a write. Fails if a rejected write took effect.
fn revision_of(op: &Op, put: Option<i64>) -> Result<Option<i64>, String> {
    if let (Outcome::Rejected, Some(put)) = (&op.outcome, put) {
        return Err(format!("it was rejected but executed at {put}"));
    }
    Ok(put)
}

fn check_single_put(key: &Bytes, value: &Bytes, revision: i64, committed: &CommittedHistory) -> CheckResult {
    let alone = matches!(committed.changes(revision), [(put, Some(kv))] if put == key && kv.value == *value);
    must(alone, || format!("revision {revision} has the changes {:?}", committed.changes(revision)))
}

fn check_txn(n: usize, op: &Op, txn: &Txn, committed: &CommittedHistory, authors: &mut Authors) -> CheckResult {
    let (_, value) = txn.puts.first().expect("a transaction has a put");
    let written_at = revision_of(op, committed.put_of(value))?;
    if let Some(written_at) = written_at {
        let before = mod_revision(committed.at(&txn.key, written_at - 1));
        must(before == txn.mod_revision, || {
            format!(
                "it executed at {written_at}, but required mod revision {} and the key had {before}",
                txn.mod_revision
            )
        })?;
        check_txn_atomic(txn, written_at, committed)?;
        authors.claim(written_at, n)?;
    }
    match &op.outcome {
        Outcome::Done { revision, response: OpResult::Txn { succeeded: true, .. }, .. } => {
            must(written_at == Some(*revision), || format!("its values were put at {written_at:?}"))
        }
        Outcome::Done { revision, response: OpResult::Txn { succeeded: false, found }, .. } => {
            must(written_at.is_none(), || format!("it reported failure but executed at {written_at:?}"))?;
            let now = committed.at(&txn.key, *revision);
            must(mod_revision(now) != txn.mod_revision, || {
                format!("it failed although {now:?} satisfies its compare")
            })?;
            same(found.as_ref(), now)
        }
        Outcome::Done { .. } => Err("wrong response type".to_owned()),
        Outcome::Rejected | Outcome::Unknown => Ok(()),
    }
}

/// Checks that the revision contains exactly the transaction's changes.
fn check_txn_atomic(txn: &Txn, revision: i64, committed: &CommittedHistory) -> CheckResult {
    let puts = txn.puts.iter().map(|(key, value)| (key, Some(value)));
    // Deleting a missing key produces no event.
    let delete = txn.delete.iter().filter(|key| committed.at(key, revision - 1).is_some()).map(|key| (key, None));
    let expected: Vec<_> = puts.chain(delete).collect();
    let found: Vec<_> =
        committed.changes(revision).iter().map(|(key, after)| (key, after.as_ref().map(|kv| &kv.value))).collect();
    must(found == expected, || format!("revision {revision} has {found:?}, expected {expected:?}"))
}

fn mod_revision(kv: Option<&KeyValue>) -> i64 {
    kv.map_or(0, |kv| kv.mod_revision)
}

fn same(reported: Option<&KeyValue>, holds: Option<&KeyValue>) -> CheckResult {
    must(reported == holds, || format!("expected {holds:?}"))
}

//! Verifies that no large value is lost or leaked, by reading the whole key space. Tests and the simulator call this.
//!
//! A large value is stored once, in the column family `val`. The current keys (`cur`) and their history (`log`) hold
//! only references to it. Once a change replaces the value, `superseded` lists it until a compaction *releases*
//! (deletes) it.

use std::collections::BTreeSet;

use conclave_storage::{
    engine::{Family, Key, Malformed, Read, ValueId},
    types::Revision,
};

use super::{
    large::{Value, first_superseded_after, id_of, pending_release, reference_to},
    value::{Record, Stored},
};

/// A mismatch between the large values and the records that refer to them. A `key` is a record's key in debug format.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LargeValueError {
    #[error("{key} was skipped, is listed twice or is still current")]
    WronglySuperseded { key: String },
    #[error("{key} is neither current nor superseded")]
    Leaked { key: String },
    #[error("{0:?} is superseded but missing")]
    SupersededButMissing(ValueId),
    #[error("{0:?} differs from its reference")]
    DiffersFromReference(ValueId),
    #[error("{0:?} is referenced but missing")]
    ReferencedButMissing(ValueId),
    #[error(transparent)]
    MalformedKey(#[from] Malformed),
}

/// Checks that references and large values match, and returns the number of values.
///
/// # Errors
/// Describes the first value that is missing, different or leaked.
pub fn check_large_values(read: &impl Read, compacted: Revision) -> Result<usize, LargeValueError> {
    // Each value belongs either to a current key or to the list of superseded values.
    let mut owned = BTreeSet::new();
    for_each_record(read, Family::Cur, |_, bytes| {
        owned.extend(resolve(read, Stored::decode(bytes).value)?);
        Ok(())
    })?;

    // History that is still readable must find its values.
    for_each_record(read, Family::Log, |key, bytes| {
        let record = Record::decode(bytes);
        let Key::Log { revision, .. } = key else { return Ok(()) };
        let new = record.new.filter(|_| revision >= compacted).map(|new| new.value);
        let before = record.before.filter(|_| revision > compacted).map(|before| before.value);
        new.into_iter().chain(before).try_for_each(|value| resolve(read, value).map(drop))
    })?;

    // Values are released in the order of the list, so an entry before the next one to release was skipped.
    // `insert` returns false for a value that is current or was already listed.
    let first_unreleased = pending_release(read).map_or_else(|| first_superseded_after(compacted), Vec::from);
    for_each_record(read, Family::Superseded, |key, _| match key {
        Key::Superseded { value, .. } if key.encode() >= first_unreleased && owned.insert(value) => Ok(()),
        _ => Err(LargeValueError::WronglySuperseded { key: format!("{key:?}") }),
    })?;

    // The stored values must be exactly the owned ones.
    let count = owned.len();
    for_each_record(read, Family::Val, |key, _| match key {
        Key::Val(value) if owned.remove(&value) => Ok(()),
        _ => Err(LargeValueError::Leaked { key: format!("{key:?}") }),
    })?;
    owned.first().map_or(Ok(count), |value| Err(LargeValueError::SupersededButMissing(*value)))
}

/// Verifies the value that a reference points to, and returns its ID. An inline value has none.
fn resolve(read: &impl Read, value: Value<'_>) -> Result<Option<ValueId>, LargeValueError> {
    let Value::Large(reference) = value else { return Ok(None) };
    let id = id_of(reference);
    match read.get(&Key::Val(id)) {
        Some(bytes) if reference_to((id.revision, id.sub), &bytes) == *reference => Ok(Some(id)),
        Some(_) => Err(LargeValueError::DiffersFromReference(id)),
        None => Err(LargeValueError::ReferencedButMissing(id)),
    }
}

fn for_each_record(
    read: &impl Read,
    family: Family,
    mut visit: impl FnMut(Key<'_>, &[u8]) -> Result<(), LargeValueError>,
) -> Result<(), LargeValueError> {
    let mut cursor = read.scan(family, &[], None);
    while cursor.valid() {
        visit(Key::decode(family, cursor.key())?, cursor.value())?;
        cursor.next();
    }
    Ok(())
}

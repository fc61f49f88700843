//! Verifies the invariants of `large` by reading the whole key space.

use std::collections::BTreeSet;

use conclave_storage::{
    engine::{Family, Key, Read, ValueId},
    types::Revision,
};

use super::{
    large::{Value, first_superseded_after, id_of, pending_release, reference_to},
    value::{Record, Stored},
};

/// Checks that references and large values match, and returns the number of values.
///
/// # Errors
/// Describes the first value that is missing, different or leaked.
pub fn check_large_values(read: &impl Read, compacted: Revision) -> Result<usize, String> {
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

    let first_unreleased = pending_release(read).map_or_else(|| first_superseded_after(compacted), Vec::from);
    for_each_record(read, Family::Superseded, |key, _| match key {
        Key::Superseded { value, .. } if key.encode() >= first_unreleased && owned.insert(value) => Ok(()),
        _ => Err(format!("{key:?} was skipped, is listed twice or is still current")),
    })?;

    // The stored values must be exactly the owned ones.
    let count = owned.len();
    for_each_record(read, Family::Val, |key, _| match key {
        Key::Val(value) if owned.remove(&value) => Ok(()),
        _ => Err(format!("{key:?} is neither current nor superseded")),
    })?;
    owned.first().map_or(Ok(count), |value| Err(format!("{value:?} is superseded but missing")))
}

/// Verifies the value that a reference points to, and returns its ID. An inline value has none.
fn resolve(read: &impl Read, value: Value<'_>) -> Result<Option<ValueId>, String> {
    let Value::Large(reference) = value else { return Ok(None) };
    let id = id_of(reference);
    match read.get(&Key::Val(id)) {
        Some(bytes) if reference_to((id.revision, id.sub), &bytes) == *reference => Ok(Some(id)),
        Some(_) => Err(format!("{id:?} differs from its reference")),
        None => Err(format!("{id:?} is referenced but missing")),
    }
}

fn for_each_record(
    read: &impl Read,
    family: Family,
    mut visit: impl FnMut(Key<'_>, &[u8]) -> Result<(), String>,
) -> Result<(), String> {
    let mut cursor = read.scan(family, &[], None);
    while cursor.valid() {
        visit(Key::decode(family, cursor.key()).map_err(|error| error.to_string())?, cursor.value())?;
        cursor.next();
    }
    Ok(())
}

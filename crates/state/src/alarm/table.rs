//! The alarm table, keyed by type and member. Version 1 values have no payload.

use bytes::Bytes;
use conclave_storage::engine::{self, Batch, Family, Key, Read};

use super::{Alarm, Kind};

/// Enough for two types on each of a hundred members.
pub const MAX_ALARMS: usize = 256;

/// First byte of every value.
const VERSION: u8 = 1;
const ACTIVE: Bytes = Bytes::from_static(&[VERSION]);

fn key(alarm: Alarm) -> Key<'static> {
    Key::Alarm { kind: alarm.kind.0, member: alarm.member }
}

/// Raises an alarm. Returns `false` if the table is full.
pub fn raise(batch: &mut Batch, alarm: Alarm) -> bool {
    if batch.get(&key(alarm)).is_some() {
        return true;
    }
    if all(batch).len() >= MAX_ALARMS {
        return false;
    }
    batch.put(&key(alarm), ACTIVE);
    true
}

/// Clears an alarm, and returns whether it was active.
pub fn lower(batch: &mut Batch, alarm: Alarm) -> bool {
    let was_active = batch.get(&key(alarm)).is_some();
    if was_active {
        batch.delete(&key(alarm));
    }
    was_active
}

/// Returns all active alarms, ordered by type and member.
#[must_use]
pub fn all(read: &impl Read) -> Vec<Alarm> {
    let mut found = Vec::new();
    let mut cursor = read.scan(Family::Meta, Key::ALARMS, None);
    while cursor.valid() && cursor.key().starts_with(Key::ALARMS) {
        let Ok(Key::Alarm { kind, member }) = Key::decode(Family::Meta, cursor.key()) else {
            engine::fatal("reading the alarm table", "invalid alarm key")
        };
        if cursor.value() != &ACTIVE[..] {
            engine::fatal("reading the alarm table", format!("cannot decode an alarm of member {:x}", member.0));
        }
        found.push(Alarm { kind: Kind(kind), member });
        cursor.next();
    }
    found
}

use conclave_storage::{
    engine::{Batch, Engine, Family, Key, MetaKey, Read},
    types::MemberId,
};

use super::{ActiveAlarms, Alarm, Kind, MAX_ALARMS, all, lower, raise};

fn alarm(kind: Kind, member: u64) -> Alarm {
    Alarm { kind, member: MemberId(member) }
}

#[test]
fn alarms_are_keyed_by_type_and_member() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    // Neighbouring keys in the column family that are not alarms.
    batch.put(&Key::Meta(MetaKey::Applied), bytes::Bytes::from_static(b"\x01"));
    batch.put(&Key::MemberVersion(MemberId(1)), bytes::Bytes::from_static(b"\x01"));
    assert_eq!((all(&batch), ActiveAlarms::read(&batch)), (Vec::new(), ActiveAlarms::default()));
    for _ in 0..2 {
        assert!(raise(&mut batch, alarm(Kind::CORRUPT, 0)));
        assert!(raise(&mut batch, alarm(Kind::NO_SPACE, u64::MAX)));
        assert!(raise(&mut batch, alarm(Kind::NO_SPACE, 7)));
        assert!(raise(&mut batch, alarm(Kind(-5), 7)));
    }
    let expected =
        [alarm(Kind(-5), 7), alarm(Kind::NO_SPACE, 7), alarm(Kind::NO_SPACE, u64::MAX), alarm(Kind::CORRUPT, 0)];
    assert_eq!(all(&batch), expected);
    assert_eq!(ActiveAlarms::read(&batch), ActiveAlarms { no_space: true, corrupt: true });
    engine.write(batch);
    let mut batch = Batch::new(engine.view());
    assert!(!lower(&mut batch, alarm(Kind::CORRUPT, 7)));
    assert!(lower(&mut batch, alarm(Kind::CORRUPT, 0)) && !lower(&mut batch, alarm(Kind::CORRUPT, 0)));
    assert!(lower(&mut batch, alarm(Kind::NO_SPACE, 7)));
    assert_eq!(ActiveAlarms::read(&batch), ActiveAlarms { no_space: true, corrupt: false });
    engine.write(batch);
    assert_eq!(all(&engine.view()), [alarm(Kind(-5), 7), alarm(Kind::NO_SPACE, u64::MAX)]);
}

#[test]
fn alarm_encoding_is_stable() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    raise(&mut batch, alarm(Kind::NO_SPACE, 258));
    let cursor = batch.scan(Family::Meta, b"", None);
    assert_eq!(cursor.key(), b"alarm/\x80\0\0\x01\0\0\0\0\0\0\x01\x02");
    assert_eq!(cursor.value(), b"\x01");
}

#[test]
fn clients_cannot_fill_the_table() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    for member in 0..MAX_ALARMS as u64 {
        assert!(raise(&mut batch, alarm(Kind(9), member)));
    }
    assert!(!raise(&mut batch, alarm(Kind::NO_SPACE, 1)) && all(&batch).len() == MAX_ALARMS);
    assert!(raise(&mut batch, alarm(Kind(9), 3)), "an active alarm stays active");
    assert!(lower(&mut batch, alarm(Kind(9), 3)) && raise(&mut batch, alarm(Kind::NO_SPACE, 1)));
}

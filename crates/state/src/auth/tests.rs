use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine},
    types::LogIndex,
};
use conclave_wire::authpb::{Permission, permission::Type};
use rand::{Rng as _, RngExt as _, SeedableRng as _};
use rand_chacha::ChaCha8Rng;

use super::{
    Access, Issued, PermittedRanges, Status, Tokens, User, add_role, grant_permission,
    table::{decode_role, decode_status, decode_user, encode_role, encode_status, encode_user},
};

fn permission(kind: Type, key: &[u8], range_end: &[u8]) -> Permission {
    Permission {
        perm_type: kind.into(),
        key: Bytes::copy_from_slice(key),
        range_end: Bytes::copy_from_slice(range_end),
    }
}

#[test]
fn auth_record_encodings_are_stable() {
    let status = Status { enabled: true, revision: 300, tokens_since: 2 };
    assert_eq!(&encode_status(status)[..], b"\x01\x01\xac\x02\x02");
    assert_eq!(decode_status(b"\x01\x01\xac\x02\x02"), Some(status));
    let user =
        User { no_password: false, since: 3, password_hash: "$2b$".into(), roles: vec!["a".into(), "bc".into()] };
    let bytes = b"\x01\0\x03\x04$2b$\x02\x01a\x02bc";
    assert_eq!((&encode_user(&user)[..], decode_user(bytes)), (&bytes[..], Some(user)));
    let role = vec![permission(Type::Read, b"a", b""), permission(Type::Readwrite, b"b", b"\0")];
    let bytes = b"\x01\x02\0\x01a\0\x02\x01b\x01\0";
    assert_eq!((&encode_role(&role)[..], decode_role(bytes)), (&bytes[..], Some(role)));
    for cut in 0..bytes.len() {
        assert_eq!(decode_role(&bytes[..cut]), None);
    }
    assert_eq!((decode_status(b"\x02\0\x01\x01"), decode_status(b"\x01\x02\x01\x01")), (None, None));
    assert_eq!(decode_user(b"\x01\0\x03\0\xff\xff\xff\xff\x0f"), None, "more roles than there are bytes");
    assert_eq!(decode_role(b"\x01\x01\x03\x01a\0"), None, "a type that does not exist");
}

/// A range is permitted exactly when each of its keys is. Keys have up to two letters from an alphabet of three, so
/// that all boundary cases occur.
#[test]
fn a_range_is_permitted_if_all_its_keys_are() {
    let mut keys: Vec<Vec<u8>> = vec![vec![0], vec![0, 0], vec![0xff], vec![0xff, 0xff, 0xff]];
    for a in b"abc" {
        keys.extend([vec![*a], vec![*a, 0], vec![*a, b'a'], vec![*a, 0xff]]);
    }
    keys.sort();
    let mut rng = ChaCha8Rng::seed_from_u64(3);
    let end = |rng: &mut ChaCha8Rng| match rng.random_range(0..4) {
        0 => Vec::new(),
        1 => vec![0],
        _ => keys[rng.random_range(0..keys.len())].clone(),
    };
    let holds = |key: &[u8], from: &[u8], to: &[u8]| match to {
        [] => key == from,
        [0] => key >= from,
        to => key >= from && key < to,
    };
    let (mut yes, mut no) = (0, 0);
    for _ in 0..4_000 {
        let engine = Engine::memory();
        let mut batch = Batch::new(engine.view());
        add_role(&mut batch, "r").unwrap();
        let mut granted = Vec::new();
        for _ in 0..rng.random_range(1..5) {
            let (key, to) = (keys[rng.random_range(0..keys.len())].clone(), end(&mut rng));
            if grant_permission(&mut batch, "r", Some(&permission(Type::Read, &key, &to))).is_ok() {
                granted.push((key, to));
            }
        }
        let user = User { roles: vec!["gone".into(), "r".into()], ..User::default() };
        let permissions = PermittedRanges::of(&batch, &user, Access::Read);
        let writes = PermittedRanges::of(&batch, &user, Access::Write);
        for _ in 0..20 {
            let (from, to) = (keys[rng.random_range(0..keys.len())].clone(), end(&mut rng));
            if !to.is_empty() && to != [0] && to <= from {
                continue;
            }
            // A key just after each boundary represents the keys between the listed ones.
            let after = keys.iter().map(|key| [&key[..], &[0, 0, 7]].concat());
            let all = keys.iter().cloned().chain(after).chain([vec![0xff; 9]]);
            let mut inside = all.filter(|key| holds(key, &from, &to));
            let expected = inside.all(|key| granted.iter().any(|(from, to)| holds(&key, from, to)));
            assert_eq!(permissions.cover(&from, &to), expected, "{granted:?} {from:?} {to:?}");
            assert!(!writes.cover(&from, &to));
            if expected { yes += 1 } else { no += 1 }
        }
        let _ = rng.next_u32();
    }
    assert!(yes > 5_000 && no > 5_000, "{yes} {no}");
}

#[test]
fn using_a_token_extends_its_lifetime() {
    let issued = |number: u8| Issued { hash: [number; 32], user: "alice".into(), revision: 5, index: LogIndex(9) };
    let mut tokens = Tokens::new(100);
    tokens.add(issued(1), 0);
    tokens.add(issued(2), 0);
    assert_eq!(tokens.lookup(&[1; 32], LogIndex(9), 99), Some(issued(1)));
    assert_eq!(tokens.lookup(&[2; 32], LogIndex(9), 100), None, "nobody used it");
    assert_eq!(tokens.lookup(&[1; 32], LogIndex(8), 150), None, "another second half, and no use");
    assert_eq!(tokens.lookup(&[1; 32], LogIndex(9), 198), Some(issued(1)));
    assert_eq!(tokens.lookup(&[1; 32], LogIndex(9), 298), None);
}

#[test]
fn a_password_change_invalidates_tokens() {
    let token = Issued { hash: [0; 32], user: "alice".into(), revision: 5, index: LogIndex(9) };
    let status = Status { enabled: true, revision: 7, tokens_since: 2 };
    let user = |since| User { since, ..User::default() };
    assert!(token.holds(status, Some(&user(5))));
    assert!(!token.holds(status, Some(&user(6))), "another password, or another alice");
    assert!(!token.holds(status, None));
    assert!(!token.holds(Status { tokens_since: 6, ..status }, Some(&user(5))), "authentication was off since");
}

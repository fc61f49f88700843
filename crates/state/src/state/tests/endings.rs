//! Tests the lists of ended keys.

use std::sync::Arc;

use bytes::Bytes;
use conclave_wire::conclave::{admin::v1::Ending, raft::v1::Note};

use super::{
    super::{Applied, writer::Limits},
    world::{World, dump, parse},
};

fn reporting_world() -> World {
    let mut world = World::new(Limits::default());
    world.state.report_endings(Arc::from([Bytes::from("held/")]));
    world
}

fn with_reason(world: &mut World, line: &str) -> Applied {
    let note = Note { ending: Some(Ending::default()), ..Note::default() };
    world.apply_with(parse(line), |header| header.note = Some(Box::new(note)))
}

/// Describes each key as `KEY=VALUE LEASE CREATED IS_REPLACED`.
fn ended(applied: &Applied) -> Vec<String> {
    let keys = applied.effects.endings.keys.iter();
    keys.map(|ended| {
        let (key, value) = (ended.key.escape_ascii(), ended.value.escape_ascii());
        format!("{key}={value} {} {} {}", ended.lease.0, ended.created.0, ended.is_replaced)
    })
    .collect()
}

#[test]
fn leased_and_tracked_keys_end_and_others_only_for_a_reason() {
    let mut world = reporting_world();
    let steps: [(&str, &[&str]); 13] = [
        ("grant 5 9000", &[]),
        ("put a secret lease=5", &[]),
        ("put b secret lease=5", &[]),
        ("put c secret lease=5", &[]),
        ("put a changed lease=5", &[]),
        ("put a unleased", &["a= 5 2 true"]),
        ("del a..c", &["b= 5 3 false"]),
        ("revoke 5", &["c= 5 4 false"]),
        ("put held/k one", &[]),
        ("put held/k one", &[]),
        ("put held/k two", &["held/k=one 0 9 true"]),
        ("del held/k", &["held/k=two 0 9 false"]),
        ("put plain secret", &[]),
    ];
    for (line, expected) in steps {
        assert_eq!(ended(&world.apply(parse(line))), expected, "{line}");
    }
    assert_eq!(ended(&with_reason(&mut world, "del plain")), ["plain= 0 13 false"]);

    world.run(r#"put web/a {"Addr":"a:1"}"#);
    assert!(world.apply(parse("del web/a")).effects.endings.keys[0].is_endpoint);
}

#[test]
fn notes_and_lists_leave_the_state_as_it_is() {
    let (mut noted, mut plain) = (reporting_world(), World::new(Limits::default()));
    for line in ["grant 5 9000", "put a 1 lease=5", "put b 2", "del b", "revoke 5"] {
        let (with, without) = (with_reason(&mut noted, line), plain.apply(parse(line)));
        assert_eq!(with.digest, without.digest, "{line}");
        assert!(without.effects.endings.keys.is_empty(), "{line}");
    }
    assert_eq!(dump(&noted.view().view), dump(&plain.view().view));
}

#[test]
fn a_mass_deletion_lists_only_some_keys() {
    let mut world = reporting_world();
    world.run("grant 5 9000");
    let long = "k".repeat(100_000);
    for number in 0..50 {
        world.run(&format!("put {long}{number} v lease=5"));
    }

    let endings = world.apply(parse("revoke 5")).effects.endings;
    assert!(endings.is_incomplete);
    assert_eq!(endings.keys.len(), 42, "4 MiB of keys");
}

//! Cost is linear. Each case grows the request and the data together to 1, 10 and 100 times a base size, and counts the
//! bytes that apply reads from the engine.

use conclave_storage::engine::MemoryEngine;
use conclave_wire::conclave::raft::v1::Caller;
use prost::Message;

use super::world::{World, parse};
use crate::{
    error::Error,
    state::{Recipients, Request, State, add_keys_to_prefetch, authorize, writer::Limits},
};

fn repeat(size: usize, separator: &str, each: impl Fn(usize) -> String) -> String {
    (0..size).map(each).collect::<Vec<_>>().join(separator)
}

/// `prepare` gets a store with `size` keys on lease 1, and returns the command to measure.
fn assert_linear(prepare: impl Fn(&mut World, usize) -> String) {
    let costs = [6, 60, 600].map(|size| {
        let engine = MemoryEngine::new(0);
        let mut world = World::with_engine(engine.clone().into(), Limits::default());
        world.state.set_recipients(Recipients::None);
        world.run("grant 1 5000");
        world.run(&format!("txn then {}", repeat(size, " ; ", |n| format!("put k{n:04} v lease=1"))));
        let command = parse(&prepare(&mut world, size));
        // Start with empty caches, and write every operation at once, so that later ones read from the engine.
        world.state = State::open_with(engine.clone().into(), Limits { batch_bytes: 1, ..Limits::default() });
        world.state.set_recipients(Recipients::None);
        let (before, caller) = (engine.bytes_read(), Caller { user: "ann".into(), auth_revision: u64::MAX });
        world.apply_with(command, |header| header.caller = Some(caller)).reply.expect("the command succeeds");
        engine.bytes_read() - before
    });
    assert!(costs[0] > 0 && costs[1] <= 15 * costs[0] && costs[2] <= 15 * costs[1], "bytes read: {costs:?}");
}

#[test]
fn delete_is_linear_in_keys() {
    assert_linear(|_, _| "del k..l prev".into());
}

#[test]
fn revoke_is_linear_in_keys() {
    assert_linear(|_, _| "revoke 1".into());
}

#[test]
fn txn_is_linear_in_puts_and_ranges() {
    assert_linear(|_, size| format!("txn then {}", repeat(size, " ; ", |n| format!("put k{n:04} w prev ; get k..l"))));
}

#[test]
fn txn_is_linear_in_overlapping_compares() {
    assert_linear(|_, size| format!("txn if {} then del x", repeat(size, " & ", |n| format!("k{n:04}..l.value!={n}"))));
}

#[test]
fn txn_is_linear_in_overlapping_deletes() {
    assert_linear(|_, size| {
        let growing = |n| format!("del k{:04}..k{:04}", size / 2 - n - 1, size / 2 + n + 1);
        format!("txn then {}", repeat(size / 2, " ; ", growing))
    });
}

#[test]
fn role_delete_is_linear_in_users() {
    assert_linear(|world, size| {
        world.run("role_add team");
        for n in 0..size {
            world.run(&format!("user_add u{n:04}"));
            world.run(&format!("user_grant u{n:04} team"));
        }
        "role_delete team".into()
    });
}

#[test]
fn txn_is_linear_in_permissions_and_leased_puts() {
    assert_linear(|world, size| {
        for line in ["user_add root", "user_grant root root", "user_add ann", "role_add team", "user_grant ann team"] {
            world.run(line);
        }
        for n in 0..size {
            world.run(&format!("role_grant team rw k{n:04}"));
        }
        world.run("auth_on");
        format!("txn then {}", repeat(size, " ; ", |n| format!("put k{n:04} w lease=1")))
    });
}

#[test]
fn permissions_are_read_once_and_follow_every_change() {
    let engine = MemoryEngine::new(0);
    let mut world = World::with_engine(engine.clone().into(), Limits::default());
    for line in ["user_add root", "user_grant root root", "user_add ann", "role_add team", "user_grant ann team"] {
        world.run(line);
    }
    world.run("role_grant team rw k");
    world.run("auth_on");
    let caller = |user: &str| Some(Caller { user: user.into(), auth_revision: u64::MAX });
    let apply = |world: &mut World, lines: &[(&str, &str)]| {
        let entries = lines.iter().map(|(user, line)| {
            let mut committed = world.committed(parse(line), "", world.term);
            committed.entry.as_mut().unwrap().header.as_mut().unwrap().caller = caller(user);
            committed
        });
        let entries = entries.collect();
        world.state.apply(entries).unwrap().into_iter().map(|applied| applied.reply.is_ok()).collect::<Vec<_>>()
    };
    let get = Request::Range { key: b"k", range_end: b"" };

    assert_eq!(apply(&mut world, &[("ann", "put k 1")]), [true]);
    let before = engine.bytes_read();
    assert_eq!(apply(&mut world, &[("ann", "put k 2")]), [true]);
    let old = world.view();
    assert_eq!(authorize(&old.view, caller("ann").as_ref(), &get), Ok(()));
    assert_eq!(engine.bytes_read(), before);

    // A change holds from the next entry of the same batch. An older view neither sees nor undoes it.
    let lines = [("ann", "put k 3"), ("root", "role_delete team"), ("ann", "put k 4")];
    assert_eq!(apply(&mut world, &lines), [true, true, false]);
    for _ in 0..2 {
        assert_eq!(authorize(&old.view, caller("ann").as_ref(), &get), Ok(()));
        assert_eq!(authorize(&world.view().view, caller("ann").as_ref(), &get), Err(Error::PermissionDenied));
    }

    // A snapshot replaces the users too, here by none.
    world.engine.replace(world.engine.replacement());
    assert_eq!(authorize(&world.engine.view(), caller("ann").as_ref(), &get), Ok(()));
}

#[test]
fn a_conditional_update_reads_its_key_once_or_not_at_all_after_a_prefetch() {
    for (is_prefetched, expected_bytes) in [(false, 100..120), (true, 0..1)] {
        let memory = MemoryEngine::new(0);
        let mut world = World::with_engine(memory.clone().into(), Limits::default());
        world.run(&format!("put k {}", "v".repeat(100)));
        // Start with empty caches.
        world.engine = memory.clone().into();
        world.state = State::open(world.engine.clone());

        let update = world.committed(parse("txn if k.value!=x then put k w"), "", world.term);
        if is_prefetched {
            let mut keys = Vec::new();
            add_keys_to_prefetch(update.entry.as_ref().unwrap().encode_to_vec().into(), &mut keys);
            world.engine.prefetch(&keys);
        }
        let before = memory.bytes_read();
        assert_eq!(world.state.apply(vec![update]).unwrap()[0].effects.written.puts, 1);
        let bytes = memory.bytes_read() - before;
        assert!(expected_bytes.contains(&bytes), "{bytes} bytes");

        assert!(world.engine.wants_prefetch());
        world.run("put k x");
        assert!(!world.engine.wants_prefetch(), "the key was written recently");
    }
}

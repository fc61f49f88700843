//! A follower behind a cut log gets the state as an archive, and dies at every single call to its disk on the way: while
//! chunks are staged, while the log begins anew, while the state is put in. Whatever is left, it comes back, catches up,
//! and ends with the bytes that the leader has. Writes go on all the time.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod names;
mod recovering;
mod world;

use conclave_tests::sim::disk::Fault;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use world::{Outcome, Seen, VICTIM, World};

/// One run with a death at this call; false if the victim had caught up before.
fn dies_at(call: u64, outcome: Outcome, total: &mut Seen) -> bool {
    let mut world = World::prepared(outcome);
    world.rng = ChaCha8Rng::seed_from_u64(call);
    world.phase = call / 2;
    let first = world.machines[VICTIM].disk.calls();
    world.machines[VICTIM].disk.plan(first + call, Fault::Crash);
    world.start(VICTIM);
    world.rounds_until("the first life", |world| world.machines[VICTIM].boots > 2 || world.caught_up());
    let died = world.machines[VICTIM].boots > 2;
    if died && call.is_multiple_of(3) {
        // What a start does again dies too.
        let now = world.machines[VICTIM].disk.calls();
        world.machines[VICTIM].disk.plan(now + 1 + call % 7, Fault::Crash);
    }
    world.rounds_until("catching up", World::caught_up);
    let leader = world.leader().unwrap();
    assert!(world.dump(leader) == world.dump(VICTIM), "call {call}, {outcome:?}: the states differ");
    assert!(world.seen.archives > 0, "call {call}: it took an archive to get there");
    let files = world.machines[VICTIM].disk.files("archive");
    assert!(!files.contains_key("staged"), "call {call}: what was put in is removed");
    total.archives += world.seen.archives;
    total.resumed += world.seen.resumed;
    total.redone += world.seen.redone;
    total.installed += world.seen.installed;
    total.ignored += world.seen.ignored;
    died
}

#[test]
fn a_death_at_any_disk_call_is_survived() {
    let (mut runs, mut total) = (0, Seen::default());
    for outcome in [Outcome::Killed, Outcome::AllLost, Outcome::SomeLost] {
        for call in 1.. {
            runs += 1;
            if !dies_at(call, outcome, &mut total) {
                break;
            }
        }
    }
    let Seen { archives, resumed, redone, installed, ignored, .. } = total;
    println!(
        "{runs} runs: {archives} archives, {resumed} resumed at a chunk, {installed} installed, {redone} put in again at \
         a start, {ignored} of no use"
    );
    assert!(runs > 100 && resumed > 3 && redone > 5, "the interesting cases were met");
}

#[test]
fn without_a_crash_it_is_one_archive() {
    let mut world = World::prepared(Outcome::Killed);
    world.start(VICTIM);
    world.rounds_until("catching up", World::caught_up);
    assert_eq!((world.seen.archives, world.seen.installed, world.seen.redone), (1, 1, 0));
    let leader = world.leader().unwrap();
    assert!(world.dump(leader) == world.dump(VICTIM));
    let files = world.machines[VICTIM].disk.files("archive");
    assert!(files.is_empty(), "the staged file is gone: {:?}", files.keys());
}

//! Crashes a follower at every disk call while it stages a snapshot, resets its log and installs the state. It must
//! restart, catch up and end with the leader's bytes. Writes continue throughout.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod names;
mod recovering;
mod world;

use conclave_sim::disk::Fault;
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;
use world::{EventCounts, Outcome, VICTIM, World};

/// Runs once with a crash at this call. Returns false if the victim caught up first.
fn dies_at(call: u64, outcome: Outcome, total: &mut EventCounts) -> bool {
    let mut world = World::prepared(outcome);
    world.rng = ChaCha8Rng::seed_from_u64(call);
    world.phase = call / 2;
    let first = world.machines[VICTIM].disk.calls();
    world.machines[VICTIM].disk.plan(first + call, Fault::Crash);
    world.start(VICTIM);
    world.rounds_until("the first boot", |world| world.machines[VICTIM].boots > 2 || world.caught_up());
    let died = world.machines[VICTIM].boots > 2;
    if died && call.is_multiple_of(3) {
        // Crash again during startup recovery.
        let now = world.machines[VICTIM].disk.calls();
        world.machines[VICTIM].disk.plan(now + 1 + call % 7, Fault::Crash);
    }
    world.rounds_until("catching up", World::caught_up);
    let leader = world.leader().unwrap();
    assert!(world.dump(leader) == world.dump(VICTIM), "call {call}, {outcome:?}: the states differ");
    assert!(world.counts.snapshots > 0, "call {call}: no snapshot was sent");
    let files = world.machines[VICTIM].disk.files("archive");
    assert!(!files.contains_key("staged"), "call {call}: the installed snapshot was not removed");
    total.snapshots += world.counts.snapshots;
    total.resumed += world.counts.resumed;
    total.redone += world.counts.redone;
    total.installed += world.counts.installed;
    total.ignored += world.counts.ignored;
    died
}

#[test]
fn snapshot_install_survives_a_crash_at_any_disk_call() {
    let (mut runs, mut total) = (0, EventCounts::default());
    for outcome in [Outcome::Killed, Outcome::AllLost, Outcome::SomeLost] {
        for call in 1.. {
            runs += 1;
            if !dies_at(call, outcome, &mut total) {
                break;
            }
        }
    }
    let EventCounts { snapshots, resumed, redone, installed, ignored, .. } = total;
    println!(
        "{runs} runs: {snapshots} snapshots, {resumed} resumed, {installed} installed, {redone} redone, {ignored} ignored"
    );
    assert!(runs > 100 && resumed > 3 && redone > 5, "too few cases were covered");
}

#[test]
fn one_snapshot_suffices_without_a_crash() {
    let mut world = World::prepared(Outcome::Killed);
    world.start(VICTIM);
    world.rounds_until("catching up", World::caught_up);
    assert_eq!((world.counts.snapshots, world.counts.installed, world.counts.redone), (1, 1, 0));
    let leader = world.leader().unwrap();
    assert!(world.dump(leader) == world.dump(VICTIM));
    let files = world.machines[VICTIM].disk.files("archive");
    assert!(files.is_empty(), "staged files remain: {:?}", files.keys());
}

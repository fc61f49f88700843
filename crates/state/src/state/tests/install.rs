//! Tests snapshot installs on both engines, with a crash between any two steps.

use bytes::Bytes;
use conclave_storage::{
    engine::{Engine, MemoryEngine},
    types::{LogIndex, Revision, Term},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    language,
    model::random_command,
    world::{Dump, World, check_leases, dump, small},
};
use crate::{
    error::Error,
    mvcc,
    state::{Committed, NextState, Point, Reply, State},
};

/// Returns a member that has applied the first `entries` entries of a fixed random sequence.
fn member(engine: Engine, entries: usize) -> World {
    let mut rng = ChaCha8Rng::seed_from_u64(77);
    let mut world =
        World { state: State::open_with(engine.clone(), small()), engine, term: Term(2), last: LogIndex(0) };
    world.state.bootstrap(&[], b"conf".to_vec());
    for number in 0..entries {
        let key = ["", "", "x", "y", "z"][number % 5];
        let kind = random_command(&mut rng);
        let committed = world.committed(kind, key, Term(2));
        world.apply_committed(committed);
    }
    world
}

/// Splits a state's records into batches, as a snapshot does.
fn batches(dump: &Dump) -> Vec<Dump> {
    dump.chunks(5).map(<[_]>::to_vec).collect()
}

/// Runs the first `steps` steps of an install. Returns true if it completed.
fn install(state: &mut State, point: &Point, chunks: &[Dump], steps: usize) -> bool {
    let mut next = NextState::new(&state.engine);
    for chunk in chunks.iter().take(steps.saturating_sub(1)) {
        next.add(chunk.iter().map(|(family, key, value)| (*family, &key[..], Bytes::from(value.clone()))));
    }
    let all = steps >= chunks.len() + 2;
    if all {
        state.install(next, point.index, point.term);
    }
    all
}

struct Source {
    point: Point,
    dump: Dump,
    hash: u32,
    next: Vec<Committed>,
    after: Dump,
}

fn hash(state: &State) -> u32 {
    let view = state.read_view();
    mvcc::hash_kv(&view.view, view.position, Revision(0)).expect("the current revision has a hash").hash
}

fn source() -> Source {
    let mut world = member(Engine::memory(), 160);
    let view = world.view();
    let point = Point::of_view(&view.view).expect("a whole state");
    let (before, hash) = (dump(&view.view), hash(&world.state));
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    let next: Vec<Committed> =
        (0..40).map(|_| random_command(&mut rng)).map(|kind| world.committed(kind, "x", Term(2))).collect();
    world.state.apply(next.clone()).expect("the entries may be applied");
    Source { point, dump: before, hash, next, after: dump(&world.view().view) }
}

/// Checks the state after an install, regardless of how often it was restarted.
fn check(mut state: State, source: &Source) {
    let view = state.read_view();
    assert_eq!(dump(&view.view), source.dump);
    assert_eq!(Point::of_view(&view.view).as_ref(), Some(&source.point));
    assert_eq!((view.applied, view.position.revision), (source.point.index, source.point.revision));
    assert_eq!((state.applied().0, state.conf_state()), (source.point.index, &source.point.conf_state[..]));
    assert_eq!((hash(&state), state.unfinished()), (source.hash, None));
    check_leases(&view.view);
    let applied = state.apply(source.next.clone()).expect("it goes on from there");
    assert_eq!(applied.len(), source.next.len());
    assert_eq!(dump(&state.read_view().view), source.after);
}

#[test]
fn a_crash_at_any_step_leaves_the_old_or_the_new_state() {
    let source = source();
    let chunks = batches(&source.dump);
    assert!(chunks.len() > 10 && source.point.index == LogIndex(160));
    for steps in 0..=chunks.len() + 2 {
        for seed in 0..6 {
            let memory = MemoryEngine::new(seed);
            let mut world = member(memory.clone().into(), 60);
            let before = dump(&world.view().view);
            let published = world.state.published();
            let done = install(&mut world.state, &source.point, &chunks, steps);
            if !done {
                assert_eq!(dump(&published.load().view), before, "readers see the old state until the install ends");
            }
            drop(world);
            let mut rng = ChaCha8Rng::seed_from_u64(seed);
            let memory = memory.crash(&mut rng);
            let mut state = State::open_with(memory.clone().into(), small());
            if done {
                check(state, &source);
                continue;
            }
            assert!(state.applied().0 <= LogIndex(60), "a state of the time before");
            // Crash the second attempt too.
            install(&mut state, &source.point, &chunks, rng.random_range(0..chunks.len()));
            let mut state = State::open_with(memory.crash(&mut rng).into(), small());
            assert!(install(&mut state, &source.point, &chunks, usize::MAX));
            check(state, &source);
        }
    }
}

/// Interrupts installs in durable stores, which `open` opens by number. `conclave-disk` runs this.
pub fn check_install_survives_reopening(open: &dyn Fn(usize) -> Engine) {
    let source = source();
    let chunks = batches(&source.dump);
    for steps in [0, 1, 2, chunks.len() / 2, chunks.len() + 1, chunks.len() + 2] {
        let mut world = member(open(steps), 60);
        let view = world.view();
        let before = dump(&view.view);
        let done = install(&mut world.state, &source.point, &chunks, steps);
        assert_eq!(dump(&view.view), before, "an open view is unchanged");
        drop((view, world));
        let mut state = State::open_with(open(steps), small());
        if !done {
            assert_eq!(dump(&state.read_view().view), before);
            assert!(install(&mut state, &source.point, &chunks, usize::MAX));
        }
        check(state, &source);
    }
}

/// The snapshot includes all of an entry that was only partially written here.
#[test]
fn install_discards_a_partly_applied_entry() {
    let source = source();
    let mut world = member(Engine::memory(), 60);
    let mut batch = conclave_storage::engine::Batch::new(world.engine.view());
    let resume_point = super::super::meta::ResumePoint {
        index: LogIndex(61),
        revision: world.view().position.revision.next(),
        sub: conclave_storage::types::Sub(0),
        op: 1,
        outcome: Default::default(),
    };
    batch.put(&conclave_storage::engine::Key::Meta(conclave_storage::engine::MetaKey::Resume), resume_point.encode());
    world.engine.write(batch);
    world.state = State::open_with(world.engine.clone(), small());
    assert_eq!(world.state.unfinished(), Some(LogIndex(61)));
    assert_eq!(Point::of_view(&world.engine.view()), None, "half an entry is not archived");
    assert!(install(&mut world.state, &source.point, &batches(&source.dump), usize::MAX));
    check(State::open_with(world.engine.clone(), small()), &source);
}

/// Otherwise this member would accept commands that the others reject.
#[test]
fn install_updates_authentication_state() {
    let mut guarded = World::new(small());
    for line in ["user_add root", "user_grant root root", "auth_on"] {
        assert_eq!(guarded.apply(language::command(line).expect("a command")).reply, Ok(Reply::Done));
    }
    let view = guarded.view();
    let point = Point::of_view(&view.view).expect("a whole state");
    let mut world = World::new(small());
    assert!(install(&mut world.state, &point, &batches(&dump(&view.view)), usize::MAX));
    world.last = point.index;
    assert_eq!(world.apply(language::command("put a 1").expect("a command")).reply, Err(Error::UserEmpty));
}

#[test]
#[should_panic(expected = "newer than the current state")]
fn install_cannot_undo_applied_entries() {
    let mut world = member(Engine::memory(), 60);
    world.state.install(NextState::new(&world.engine), LogIndex(60), Term(2));
}

#[test]
fn entries_are_applied_while_the_next_state_is_built() {
    let (source, mut world) = (source(), member(Engine::memory(), 60));
    let mut next = NextState::new(&world.engine);
    next.add(source.dump.iter().map(|(family, key, value)| (*family, &key[..], Bytes::from(value.clone()))));
    world.apply(language::command("put a 1").expect("a command"));
    assert_eq!(world.state.applied().0, LogIndex(61));
    world.state.install(next, source.point.index, source.point.term);
    check(world.state, &source);
}

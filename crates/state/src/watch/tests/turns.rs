//! Lagging watchers take turns, and still share their reads.

use conclave_storage::types::Revision;

use super::world::{World, decode, options};
use crate::{
    mvcc::KeyRange,
    watch::{Create, HubOptions, Inbox, Input, MaxWatchers, StreamId},
};

const HEAD: i64 = 300;

/// A history in which a batch holds one revision, and only the last one changes the watched key.
fn world() -> World {
    let options = HubOptions { catch_up_bytes: 1, ring_bytes: 0, max_watchers: MaxWatchers::DEFAULT, ..options() };
    let mut world = World::new(options, Inbox::new(1_000, 1 << 20));
    (2..HEAD).for_each(|_| world.write(&[(b"other", Some(b"v"))]));
    world.write(&[(b"watched", Some(b"v"))]);
    world.settle();
    world
}

fn resume(world: &mut World, start: i64) -> StreamId {
    let stream = world.open(1 << 20);
    let create = Create {
        ranges: [KeyRange::One("watched".into())].into(),
        start: Revision(start),
        watch_id: 0,
        no_put: false,
        no_delete: false,
        prev_kv: false,
        fragment: false,
        keys_only: false,
        progress_notify: false,
    };
    assert!(world.inbox.send(Input::Create { stream, create }));
    stream
}

fn has_event(world: &mut World, stream: StreamId) -> bool {
    world.take(stream).is_some_and(|(frames, _)| frames.iter().any(|frame| !decode(frame).events.is_empty()))
}

#[test]
fn no_watcher_starves_while_others_keep_resuming() {
    for (start, steps) in [(HEAD, 3), (HEAD - 5, 150)] {
        let mut world = world();
        let stream = resume(&mut world, start);
        for _ in 0..steps {
            resume(&mut world, 2);
            resume(&mut world, HEAD);
            world.step();
        }
        assert!(has_event(&mut world, stream), "from revision {start}");
    }
}

#[test]
fn replays_from_many_revisions_cost_at_most_three_passes() {
    let mut world = world();
    let streams: Vec<_> = (2..HEAD).step_by(3).map(|start| resume(&mut world, start)).collect();
    world.settle();
    assert!(streams.into_iter().all(|stream| has_event(&mut world, stream)));
    assert!(world.store.borrow().reads <= 3 * HEAD as usize);
}

//! Runs a [`Replica`] without threads: the caller chooses which stage steps next, and on how much of its queue.
//!
//! This is the simulator's counterpart of `member::run`. It must contain scheduling only. Behaviour belongs in the
//! stages, where the server runs it too.

use std::{sync::Arc, time::Duration};

use conclave_replica::log::LogReader;
use conclave_state::state::State;
use conclave_storage::{failure::Failure, fs::LogIo, types::MemberId};
use tokio::sync::oneshot;

use super::{event::Event, member::Replica};
use crate::{
    handle::Handle,
    maintenance::space::Space,
    snapshot::{endpoint::SnapshotEndpoint, sessions::Outgoing},
    stages::apply::ApplyItem,
};

/// The number of items that wait for each stage.
#[derive(Clone, Copy, Debug)]
pub struct Queued {
    pub raft: usize,
    pub log: usize,
    /// Includes a snapshot that is being installed.
    pub apply: usize,
    pub catch_up_reader: usize,
}

/// A member that runs only when it is stepped. A step that returns an error would have ended the server's process.
pub struct Stepped<Io: LogIo> {
    replica: Replica<Io>,
    /// Taken from the apply queue, and waiting for a snapshot to be installed.
    deferred: Vec<ApplyItem>,
}

impl<Io: LogIo> Stepped<Io> {
    #[must_use]
    pub fn new(mut replica: Replica<Io>) -> Self {
        // Drop the history and log that the previous run had flushed but not yet dropped.
        replica.reclaim.resume();
        Self { replica, deferred: Vec::new() }
    }

    /// Opens a handle, or returns `None` if the member has its maximum number of them. The caller must poll the
    /// returned task whenever it is woken.
    #[must_use]
    pub fn handle(&self) -> Option<(Handle, impl Future<Output = ()> + Send + use<Io>)> {
        let Replica { shared, engine, read_log, limits, .. } = &self.replica;
        Handle::open(shared, &shared.raft_events, engine, Arc::clone(read_log), *limits)
    }

    #[must_use]
    pub fn queued(&self) -> Queued {
        let raft = &self.replica.raft;
        Queued {
            raft: raft.events.len(),
            log: raft.log.len(),
            apply: raft.apply.len() + self.deferred.len() + usize::from(self.is_installing()),
            catch_up_reader: raft.catch_up_reader.len(),
        }
    }

    /// Handles all queued events. Returns the time until the next step is due even without events.
    pub fn step_raft(&mut self) -> Duration {
        let raft = &mut self.replica.raft;
        raft.step_with_timers(&mut raft.events.take_first(usize::MAX))
    }

    /// Syncs up to `batches` queued batches together. Zero means that the stage's idle timeout has passed.
    pub fn step_log(&mut self, batches: usize) -> Result<(), Failure> {
        let log = &mut self.replica.log;
        Ok(log.step(&mut log.batches.take_first(batches))?)
    }

    /// Applies up to `items` queued items, or installs a snapshot.
    pub fn step_apply(&mut self, items: usize) -> Result<(), Failure> {
        let Replica { apply, raft, .. } = &mut self.replica;
        if apply.is_installing() {
            return apply.finish_install();
        }
        self.deferred.extend(raft.apply.take_first(items));
        apply.step(&mut self.deferred)
    }

    /// Serves the oldest request for entries that a follower needs from disk. Returns the throttle's delay.
    pub fn step_catch_up(&mut self) -> Result<Duration, Failure> {
        let catch_up_reader = &self.replica.catch_up_reader;
        let Some(fetch) = catch_up_reader.fetches.take_first(1).pop() else { return Ok(Duration::ZERO) };
        Ok(catch_up_reader.step(fetch)?)
    }

    /// Returns whether another step is due at once.
    pub fn step_watch(&mut self) -> bool {
        self.replica.watch.step()
    }

    pub fn step_reclaim(&mut self) {
        self.replica.reclaim.step();
    }

    #[must_use]
    pub fn is_installing(&self) -> bool {
        self.replica.apply.is_installing()
    }

    /// Whether `Prepared::start` would have returned by now.
    #[must_use]
    pub fn has_started(&self) -> bool {
        self.replica.shared.applied() >= self.replica.consistent_from
    }

    #[must_use]
    pub fn state(&self) -> &State {
        &self.replica.apply.state
    }

    #[must_use]
    pub fn log(&self) -> &LogReader<Io> {
        &self.replica.catch_up_reader.reader
    }

    #[must_use]
    pub fn snapshots(&self) -> &SnapshotEndpoint<Io> {
        &self.replica.snapshots
    }

    /// Returns the members whose snapshots make `member` wait for its own.
    #[must_use]
    pub fn snapshots_ahead_of(&self, member: MemberId) -> Vec<MemberId> {
        let shared = &self.replica.shared;
        shared.snapshots.ahead_of(member, &shared.published, shared.now_ms())
    }

    /// Takes the snapshots that wait to be sent.
    #[must_use]
    pub fn take_outgoing_snapshots(&self) -> Vec<Outgoing> {
        self.replica.raft.snapshot_sender.take_first(usize::MAX)
    }

    /// Reports the free space of the disk, as the server's `space` thread does.
    pub fn set_space(&self, space: Space) {
        self.replica.shared.space.publish(space);
    }

    /// Requests a leadership transfer without waiting for it. `None` lets the leader choose its successor.
    pub fn transfer_leadership(&self, to: Option<MemberId>) {
        let event = to.map_or(Event::StepDown, |to| Event::TransferLeader(to, oneshot::channel().0));
        self.replica.shared.raft_events.push(event);
    }
}

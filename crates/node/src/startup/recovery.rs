//! Takes a member that has lost synced data to a normal start, with the help of its peers.
//!
//! The `damage` module has already found that the loss is recoverable. [`RecoveryLoop`] does the I/O for the protocol's
//! state machine, [`Recovering`], and publishes its progress in a [`Recovery`].
//!
//! The *state* is the applied data in the store. A snapshot is *staged* once it is complete on disk, ready to be
//! installed. To *quarantine* files is to rename them out of the way instead of deleting them.
//!
//! # Steps
//!
//! 1. The transport receives messages, and snapshots on separate threads. [`Recovering`] decides on each.
//! 2. The log is untouched until the replacement state is complete and durable.
//! 3. The log is quarantined and restarted ([`log::renew`]). Start-up is retried and installs the staged snapshot.
//!    After a crash at any point, the member either recovers again or has recovered.
//!
//! Messages are bounded by the transport's queue, incoming snapshots by [`MAX_INCOMING`], and quarantined logs by
//! [`log::MAX_QUARANTINED`]. The process waits for its peers without a time limit.

use std::{
    sync::{
        Arc, Mutex,
        atomic::{
            AtomicBool, AtomicUsize,
            Ordering::{Acquire, Relaxed},
        },
    },
    time::{Duration, Instant},
};

use conclave_replica::{
    host::Host,
    log,
    raft::message::{Message, MessageKind},
    snapshot::staging::{Staging, StagingFailed},
    startup::recovery::{Begin, Recovering},
};
use conclave_state::{
    members::Member,
    snapshot::{Rejection, ToReceiver, ToSender},
};
use conclave_storage::{
    fs::LogIo,
    sync::lock,
    types::{LogIndex, MemberId},
};

use super::{
    DataCondition, Prepared,
    error::StartError,
    recovery_status::Phase,
    volume::{Area, Volume},
};
use crate::{
    peers::transport::Transport,
    runtime::{
        event::Event,
        thread::{spawn, stop_process},
    },
    snapshot::{
        endpoint::{Incoming, receive},
        pipe::ReceiverEnd,
    },
    startup,
};

pub use super::recovery_status::Recovery;

/// Poll interval for timers and snapshots. Messages wake the loop immediately.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between progress logs while nothing changes.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum incoming snapshot connections: the active one and its replacement.
const MAX_INCOMING: usize = 2;

impl<V: Volume> Prepared<V> {
    /// Returns the recovery status, if the member must recover before starting.
    #[must_use]
    pub fn recovery(&self) -> Option<Arc<Recovery>> {
        match &self.condition {
            DataCondition::NeedsRecovery(damaged) => Some(Arc::clone(&damaged.status)),
            DataCondition::Intact(_) => None,
        }
    }

    /// Fetches the lost data from peers, blocking until done. Returns `None` if `stop` is set first. The server must
    /// already be handling peer connections.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn recover(mut self, stop: &AtomicBool) -> Result<Option<Self>, StartError> {
        let Some(mut recovery_loop) = self.begin_recovery() else { return Ok(Some(self)) };
        let Some(begin) = recovery_loop.run(stop) else { return Ok(None) };
        self.finish_recovery(recovery_loop, begin)?;
        Ok(Some(self))
    }

    /// Starts to accept messages for a recovery. Returns `None` if the member needs none.
    #[must_use]
    pub fn begin_recovery(&self) -> Option<RecoveryLoop<V::Io>> {
        let DataCondition::NeedsRecovery(damaged) = &self.condition else { return None };
        let status = Arc::clone(&damaged.status);
        tracing::error!(
            target: "conclave",
            found = status.reason(),
            "synced data was lost; not voting or serving until it is recovered from the other members"
        );
        let host = self.config.host.clone();
        self.transport.set_running();
        Some(RecoveryLoop {
            protocol: Arc::new(Mutex::new(Recovering::new(damaged.surviving.clone(), host.random()))),
            applied: damaged.surviving.applied.map_or(LogIndex(0), |(index, _)| index),
            transport: self.transport.clone(),
            staging: Arc::clone(&self.staging),
            status,
            receiver_threads: Arc::default(),
            started: host.now(),
            logged: host.now(),
            host,
        })
    }

    /// Replaces the log, and the store if necessary, after [`RecoveryLoop::step`] has returned `begin`.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn finish_recovery(&mut self, recovery_loop: RecoveryLoop<V::Io>, begin: Begin) -> Result<(), StartError> {
        self.transport.pause();
        let (base_index, _) = begin.base;
        recovery_loop.status.set_phase(Phase::Installing(base_index));

        let options = self.dir.identity().log_options(self.config.log_segment_bytes);
        let quarantined = log::renew(self.dir.files(Area::Log, &self.config), options, begin.base, begin.term)?;
        let mut consistent = startup::open_log(&self.config, &self.dir, &mut self.state, &mut lock(&self.staging))?;
        self.transport.set_last_durable_index(consistent.opened_log.last);
        tracing::warn!(
            target: "conclave",
            index = base_index.0,
            own_state = !begin.staged,
            took_ms = recovery_loop.elapsed_ms(),
            data_dir = %self.config.data_dir.display(),
            aside = quarantined.join(","),
            "the member has recovered; its quarantined log files (*.aside-*) can be removed"
        );
        consistent.recovered_from_peers = true;
        self.condition = DataCondition::Intact(Box::new(consistent));
        Ok(())
    }
}

/// Builds the messages that notify the leader that this member's log is intact again.
#[must_use]
pub fn recovered_messages(members: &[Member], local_id: MemberId, opened_log: &log::Recovered) -> Vec<Message> {
    let others = members.iter().map(|member| member.id).filter(|id| *id != local_id);
    let term = opened_log.hard_state.term.max(conclave_storage::types::Term(1));
    others
        .map(|to| Message { index: opened_log.last, ..Message::new(MessageKind::Recovered, local_id, to, term) })
        .collect()
}

/// The event loop of a member that is recovering. Raft does not run meanwhile.
pub struct RecoveryLoop<Io: LogIo> {
    protocol: Arc<Mutex<Recovering>>,
    /// The applied index of the surviving state, or 0 if the state is lost.
    applied: LogIndex,
    transport: Transport,
    staging: Arc<Mutex<Staging<Io>>>,
    status: Arc<Recovery>,
    /// The number of threads that are receiving a snapshot.
    receiver_threads: Arc<AtomicUsize>,
    host: Host,
    started: Instant,
    /// When progress was last logged.
    logged: Instant,
}

impl<Io: LogIo> RecoveryLoop<Io> {
    /// Steps until the log can be replaced. Returns `None` if `stop` is set first.
    fn run(&mut self, stop: &AtomicBool) -> Option<Begin> {
        // Each *pipe* is an incoming snapshot connection. Their queue is handed back below, for the running member.
        let mut pipes = self.transport.accepted_pipes()?;
        let mut begin = None;
        while begin.is_none() && !stop.load(Acquire) {
            while let Ok(pipe) = pipes.try_recv() {
                self.spawn_receiver(pipe);
            }
            begin = self.step(POLL_INTERVAL);
        }
        self.transport.return_pipes(pipes);
        begin
    }

    /// Handles the messages that arrive within `timeout`, and sends the requests that are due. Returns where the new log
    /// begins, once the member has everything that it needs.
    pub fn step(&mut self, timeout: Duration) -> Option<Begin> {
        let mut events = Vec::new();
        let _ = self.transport.events().take(&mut events, Some(timeout));
        let now_ms = self.elapsed_ms();
        let progress = {
            let mut protocol = lock(&self.protocol);
            let responses = events.into_iter().filter_map(|event| match event {
                Event::Message(message) => protocol.handle_message(now_ms, &message),
                // The other events concern Raft.
                _ => None,
            });
            let mut outgoing: Vec<_> = responses.collect();
            outgoing.extend(protocol.due(now_ms));
            self.transport.send(outgoing);
            protocol.progress(now_ms)
        };

        let phase_changed = self.status.set_phase(Phase::Asking(progress));
        if phase_changed || self.host.now() - self.logged >= LOG_INTERVAL {
            self.logged = self.host.now();
            tracing::warn!(target: "conclave", "{}", self.status.text());
        }
        self.try_finish()
    }

    /// A handler for snapshot frames (see [`Incoming::handle_frame`]) that accepts only a snapshot which completes the recovery.
    pub fn frame_handler(
        &self,
    ) -> impl Fn(&mut Incoming, ToReceiver) -> Result<Option<ToSender>, StagingFailed> + Send + use<Io> {
        let staging = Arc::clone(&self.staging);
        let protocol = Arc::clone(&self.protocol);
        let applied = self.applied;
        move |incoming, frame| {
            incoming.handle_frame(&mut lock(&staging), frame, |staging, meta, term| {
                if lock(&protocol).wants(meta) {
                    staging.begin(meta, term, applied)
                } else {
                    Ok(staging.reject(Rejection::Busy))
                }
            })
        }
    }

    fn elapsed_ms(&self) -> u64 {
        u64::try_from((self.host.now() - self.started).as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns where the new log begins, once this member's own state or a staged snapshot is recent enough. In the
    /// second case, it also claims the snapshot.
    fn try_finish(&self) -> Option<Begin> {
        let mut staging = lock(&self.staging);
        let begin = lock(&self.protocol).begin(staging.staged())?;
        if begin.staged {
            // Prevent the staged snapshot from being replaced.
            staging.claim();
        }
        Some(begin)
    }

    /// Receives a snapshot on a new thread, since that blocks on the peer and the disk. Excess connections are dropped,
    /// and their senders retry.
    fn spawn_receiver(&self, mut pipe: ReceiverEnd) {
        if self.receiver_threads.load(Relaxed) >= MAX_INCOMING {
            return;
        }
        self.receiver_threads.fetch_add(1, Relaxed);
        let handle_frame = self.frame_handler();
        let receiver_threads = Arc::clone(&self.receiver_threads);
        let receiver_thread = spawn("archive-in", move || {
            let is_stopping = || false;
            if let Err(failed) = receive(&mut pipe, handle_frame, is_stopping) {
                stop_process(failed);
            }
            receiver_threads.fetch_sub(1, Relaxed);
        });
        if let Err(error) = receiver_thread {
            self.receiver_threads.fetch_sub(1, Relaxed);
            tracing::error!(target: "conclave", %error, "cannot start the snapshot receiver thread");
        }
    }
}

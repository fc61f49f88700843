//! Takes a member that has lost synced data to a normal start, with the help of its peers.
//!
//! [`Recovering`] is the protocol's state machine, [`RecoveryLoop`] runs it, and [`Recovery`] reports its progress.
//! The *state* is the applied data in the store. A snapshot is *staged* once it is complete on disk, ready to be
//! installed. To *quarantine* files is to rename them out of the way instead of deleting them.
//!
//! # Recoverable damage
//!
//! - The log is corrupt at or below its sync watermark, or lacks a segment.
//! - The log ends below the applied index or starts above it.
//! - The state is partly installed from a snapshot that is gone.
//! - The state is empty, cannot be opened, or was reported as corrupt at run time. Damaged files are quarantined as
//!   `kv.aside` until recovery completes.
//!
//! In each case the HardState must be intact and another voter must be known. The state's term must not exceed the
//! HardState's, which would show that the HardState is a stale copy. Otherwise start-up fails.
//!
//! # Unrecoverable damage
//!
//! - Both HardState slots are damaged, or the log directory is empty. The votes are lost, so only a new member ID is
//!   safe.
//! - The log and state disagree on an entry's term. They come from different members or times, and nothing shows which
//!   is right.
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
    log::{self, DamagedLog, OpenError},
    raft::message::{Message, MessageKind},
    snapshot::staging::{Staging, StagingFailed},
    startup::{
        reconcile::Mismatch,
        recovery::{Begin, Progress, Recovering, SurvivingState},
    },
};
use conclave_state::{
    members::{self, Member, Members},
    snapshot::{Rejection, ToReceiver, ToSender},
    state::State,
};
use conclave_storage::{
    engine::{self, Engine},
    fs::LogIo,
    sync::lock,
    types::{LogIndex, MemberId},
};

use super::{
    DataCondition, NodeConfig, Prepared,
    error::StartError,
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

/// Poll interval for timers and snapshots. Messages wake the loop immediately.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval between progress logs while nothing changes.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum incoming snapshot connections: the active one and its replacement.
const MAX_INCOMING: usize = 2;

/// A member that needs recovery before it can start.
pub(crate) struct DamagedMember {
    surviving: SurvivingState,
    pub(crate) members: Vec<Member>,
    pub(crate) recovery: Arc<Recovery>,
}

/// The externally visible status of a recovery.
#[derive(Debug)]
pub struct Recovery {
    reason: String,
    phase: Mutex<Phase>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Phase {
    Asking(Progress),
    /// The log, and the state if necessary, are being replaced.
    Installing(LogIndex),
}

impl Recovery {
    /// Returns the damage found at start-up.
    #[must_use]
    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Describes the progress and any action that would help.
    #[must_use]
    pub fn text(&self) -> String {
        let names = |members: &[MemberId]| {
            members.iter().map(|member| format!("{:x}", member.0)).collect::<Vec<_>>().join(", ")
        };
        let phase = lock(&self.phase).clone();
        let progress = match phase {
            Phase::Asking(Progress::NoPeers) => "no other member responds".to_owned(),
            Phase::Asking(Progress::NoLeader { recovering, responded, of }) if recovering.is_empty() => {
                format!("{responded} of {of} other members respond, but none is the leader")
            }
            Phase::Asking(Progress::NoLeader { recovering, responded, of }) => format!(
                "{responded} of {of} other members respond, none is the leader, and these are also recovering: {}. \
                 Recovery needs a majority of members with intact logs. Start the members that are down; if too many \
                 have lost their logs, restore their log directories, or restore a backup",
                names(&recovering)
            ),
            Phase::Asking(Progress::Confirming(leader)) => {
                format!("waiting for member {:x} to confirm its leadership with a majority", leader.0)
            }
            Phase::Asking(Progress::Awaiting { leader, index }) => {
                format!("waiting for a snapshot from member {:x} at index {index} or later", leader.0)
            }
            Phase::Installing(index) => format!("installing the snapshot at index {index}"),
        };
        format!("the member is recovering: {progress}")
    }

    /// Sets the phase and returns whether it changed.
    fn set_phase(&self, phase: Phase) -> bool {
        let mut current = lock(&self.phase);
        let changed = *current != phase;
        *current = phase;
        changed
    }
}

/// Checks whether the member can recover from `error` using its peers.
///
/// # Errors
/// Returns `error` if it cannot, or another error that explains why.
pub(crate) fn diagnose(
    error: StartError,
    config: &NodeConfig,
    dir: &impl Volume,
    state: &State,
    engine: &Engine,
) -> Result<DamagedMember, StartError> {
    let state_is_lost = matches!(error, StartError::Mismatch(Mismatch::StateLost));
    let recoverable = state_is_lost
        || matches!(
            error,
            StartError::Log(OpenError::Corrupt(_))
                | StartError::Mismatch(Mismatch::LogShort { .. } | Mismatch::Hole { .. })
        );
    let identity = dir.identity();
    if !recoverable || !identity.initialised {
        return Err(error);
    }

    // An empty store lists no members. They then come from the `members` file, or else from the command line.
    let store_is_empty = state.conf_state().is_empty();
    let members = if store_is_empty { startup::members_without_store(config, dir) } else { stored_members(engine) };
    let others: Vec<_> = members.iter().map(|member| member.id).filter(|id| *id != identity.member).collect();
    if !knows_another_voter(config, dir, &members) {
        return Err(error);
    }

    let damaged_log = DamagedLog::inspect(dir.files(Area::Log, config), identity.incarnation)?;
    let surviving = SurvivingState::of(identity.member, others, damaged_log.hard_state, state, state_is_lost)?;
    let recovery = Recovery { reason: error.to_string(), phase: Mutex::new(Phase::Asking(Progress::NoPeers)) };
    Ok(DamagedMember { surviving, members: members.into_list(), recovery: Arc::new(recovery) })
}

/// Opens the store. If it is damaged and peers have a copy, replaces it with an empty one, which start-up then treats
/// as a lost state.
///
/// 1. If the previous process reported corruption, quarantine the store without opening it.
/// 2. Inspect the store read-only, and fail if opening it for writing would delete the only copy of some data.
/// 3. Open it. If that finds corruption, quarantine the store and open an empty one.
pub(crate) fn open_state(config: &NodeConfig, dir: &impl Volume) -> Result<Engine, StartError> {
    let open = || dir.open_store(&config.engine);
    if config.integrity.heals {
        // The previous process leaves a report if it exits because of corruption.
        if let Some(found) = dir.damage_report() {
            // If there is no majority without this member, a damaged store that opens is better than waiting forever.
            let voters = startup::members_without_store(config, dir).voters();
            let others_have_quorum = voters.has_quorum(|voter| voter != dir.identity().member);
            if !others_have_quorum {
                tracing::error!(target: "conclave", found, "the store is corrupt and the other members cannot form a quorum to repair it: restore a backup");
            } else if !quarantine(config, dir, &found)? {
                tracing::error!(target: "conclave", found, "the store is corrupt and cannot be set aside for repair: replace this member");
            }
        }
        dir.reset_damage_report();
    }

    // Ignore errors here. The real open reports them.
    let inspected = dir.open_store_read_only(&config.engine).ok();
    let unlisted_tables = inspected.as_ref().map_or(Ok(0), Engine::unlisted_tables);
    // Opening for writing deletes the table files that RocksDB's manifest does not list.
    if let (Some(inspected), Ok(1..)) = (inspected, &unlisted_tables) {
        protect_sole_copy(config, dir, &inspected)?;
    }

    let error = match unlisted_tables.and_then(|_| open()) {
        Err(error @ engine::OpenError::Corrupt(_)) => error,
        opened => return Ok(opened?),
    };
    let can_recover = startup::members_without_store(config, dir).voters().has_other_than(dir.identity().member);
    if can_recover && config.integrity.heals && quarantine(config, dir, &error.to_string())? {
        Ok(open()?)
    } else {
        Err(error.into())
    }
}

/// Quarantines the store. Returns `false` and keeps it if that would not help, as when the member's votes are lost.
fn quarantine(config: &NodeConfig, dir: &impl Volume, found: &str) -> Result<bool, StartError> {
    let identity = dir.identity();
    if !identity.initialised || DamagedLog::inspect(dir.files(Area::Log, config), identity.incarnation).is_err() {
        return Ok(false);
    }
    let Some(quarantined) = dir.quarantine_store()? else { return Ok(false) };
    let quarantined = quarantined.display();
    tracing::error!(target: "conclave", found, %quarantined, "quarantined the corrupt store; recovering from another member's snapshot");
    Ok(true)
}

/// Stops a sole voter from opening its store for writing if that would destroy the remaining data.
///
/// If RocksDB's manifest has lost its last record, RocksDB assumes a crash during the last flush. It reverts to the
/// flush before, and deletes the newer table files. After a real crash that is safe, because the Raft log still has
/// their entries. But if the last flush had completed, the Raft log may have been truncated since, and those files are
/// the only copy. A gap between the store's applied index and the start of the Raft log reveals this case.
fn protect_sole_copy(config: &NodeConfig, dir: &impl Volume, engine: &Engine) -> Result<(), Mismatch> {
    let identity = dir.identity();
    let known = stored_members(engine);
    let members = if known.is_empty() { startup::members_without_store(config, dir) } else { known.clone() };
    // A snapshot that is not installed yet also leaves such a gap. A member that has received a snapshot has peers,
    // even if its store lists none.
    let received_snapshot = dir.files_read_only(Area::Snapshots).list().is_ok_and(|files| !files.is_empty());
    if !identity.initialised || received_snapshot || knows_another_voter(config, dir, &members) {
        return Ok(());
    }

    let (applied, _) = State::persisted(engine);
    match log::inspect(&Arc::new(dir.files_read_only(Area::Log)), identity.incarnation) {
        // The store has reverted so far that it lists no members.
        _ if known.is_empty() => Err(Mismatch::StateLost),
        // `base` is the index and term of the entry before the log's first. The entries between `applied` and it are
        // gone from the log, so they cannot be applied again.
        Ok(log) if log.base.0 > applied => Err(Mismatch::Hole { first: log.base.0.next(), applied }),
        _ => Ok(()),
    }
}

/// Whether a voter other than this member exists. Only a leader can repair a member, so peers without a vote are no
/// help.
///
/// If `members` lists only such peers, the `members` file is checked too. It may show a promotion that the store had
/// not flushed.
fn knows_another_voter(config: &NodeConfig, dir: &impl Volume, members: &Members) -> bool {
    let own = dir.identity().member;
    members.voters().has_other_than(own)
        || (members.has_other_than(own) && startup::members_without_store(config, dir).voters().has_other_than(own))
}

fn stored_members(engine: &Engine) -> Members {
    members::all(&engine.view())
}

impl<V: Volume> Prepared<V> {
    /// Returns the recovery status, if the member must recover before starting.
    #[must_use]
    pub fn recovery(&self) -> Option<Arc<Recovery>> {
        match &self.condition {
            DataCondition::NeedsRecovery(damaged) => Some(Arc::clone(&damaged.recovery)),
            DataCondition::Intact(_) => None,
        }
    }

    /// Fetches the lost data from peers, blocking until done. Returns `None` if `stop` is set first. The `peer` module
    /// must be running.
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
        let recovery = Arc::clone(&damaged.recovery);
        tracing::error!(
            target: "conclave",
            found = recovery.reason(),
            "synced data was lost; not voting or serving until it is recovered from the other members"
        );
        let host = self.config.host.clone();
        self.transport.set_running();
        Some(RecoveryLoop {
            recovering: Arc::new(Mutex::new(Recovering::new(damaged.surviving.clone(), host.random()))),
            applied: damaged.surviving.applied.map_or(LogIndex(0), |(index, _)| index),
            transport: self.transport.clone(),
            staging: Arc::clone(&self.staging),
            recovery,
            incoming: Arc::default(),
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
        recovery_loop.recovery.set_phase(Phase::Installing(base_index));

        let options = self.dir.identity().log_options(self.config.log_segment_bytes);
        let quarantined = log::renew(self.dir.files(Area::Log, &self.config), options, begin.base, begin.term)?;
        let mut consistent = startup::open_log(&self.config, &self.dir, &mut self.state, &mut lock(&self.staging))?;
        self.transport.set_last(consistent.recovered.last);
        tracing::warn!(
            target: "conclave",
            index = base_index.0,
            own_state = !begin.staged,
            took_ms = recovery_loop.elapsed_ms(),
            data_dir = %self.config.data_dir.display(),
            aside = quarantined.join(","),
            "the member has recovered; its quarantined log files (*.aside-*) can be removed"
        );
        consistent.healed = true;
        self.condition = DataCondition::Intact(Box::new(consistent));
        Ok(())
    }
}

/// Builds the messages that notify the leader that this member's log is intact again.
#[must_use]
pub fn recovered_messages(members: &[Member], local_id: MemberId, consistent: &log::Recovered) -> Vec<Message> {
    let others = members.iter().map(|member| member.id).filter(|id| *id != local_id);
    let term = consistent.hard_state.term.max(conclave_storage::types::Term(1));
    others
        .map(|to| Message { index: consistent.last, ..Message::new(MessageKind::Recovered, local_id, to, term) })
        .collect()
}

/// The event loop of a member that is recovering. Raft does not run meanwhile.
pub struct RecoveryLoop<Io: LogIo> {
    /// The protocol's state machine.
    recovering: Arc<Mutex<Recovering>>,
    applied: LogIndex,
    transport: Transport,
    staging: Arc<Mutex<Staging<Io>>>,
    recovery: Arc<Recovery>,
    /// The number of threads that are receiving a snapshot.
    incoming: Arc<AtomicUsize>,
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
            let mut recovering = lock(&self.recovering);
            let responses = events.into_iter().filter_map(|event| match event {
                Event::Message(message) => recovering.handle_message(now_ms, &message),
                // The other events concern Raft.
                _ => None,
            });
            let mut send: Vec<_> = responses.collect();
            send.extend(recovering.due(now_ms));
            self.transport.send(send);
            recovering.progress(now_ms)
        };

        let phase_changed = self.recovery.set_phase(Phase::Asking(progress));
        if phase_changed || self.host.now() - self.logged >= LOG_INTERVAL {
            self.logged = self.host.now();
            tracing::warn!(target: "conclave", "{}", self.recovery.text());
        }
        self.try_finish()
    }

    /// A handler for snapshot frames (see [`Incoming::handle_frame`]) that accepts only a snapshot which completes the recovery.
    pub fn frame_handler(
        &self,
    ) -> impl Fn(&mut Incoming, ToReceiver) -> Result<Option<ToSender>, StagingFailed> + Send + use<Io> {
        let staging = Arc::clone(&self.staging);
        let recovering = Arc::clone(&self.recovering);
        let applied = self.applied;
        move |incoming, frame| {
            incoming.handle_frame(&mut lock(&staging), frame, |staging, meta, term| {
                if lock(&recovering).wants(meta) {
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

    /// Returns where the new log begins, once this member's own state or a staged snapshot is recent enough.
    fn try_finish(&self) -> Option<Begin> {
        let mut staging = lock(&self.staging);
        let begin = lock(&self.recovering).begin(staging.staged())?;
        if begin.staged {
            // Prevent the staged snapshot from being replaced.
            staging.claim();
        }
        Some(begin)
    }

    /// Receives a snapshot on a new thread, since that blocks on the peer and the disk. Excess connections are dropped,
    /// and their senders retry.
    fn spawn_receiver(&self, mut pipe: ReceiverEnd) {
        if self.incoming.load(Relaxed) >= MAX_INCOMING {
            return;
        }
        self.incoming.fetch_add(1, Relaxed);
        let handle_frame = self.frame_handler();
        let incoming = Arc::clone(&self.incoming);
        let receiver_thread = spawn("archive-in", move || {
            let is_stopping = || false;
            if let Err(failed) = receive(&mut pipe, handle_frame, is_stopping) {
                stop_process(failed);
            }
            incoming.fetch_sub(1, Relaxed);
        });
        if let Err(error) = receiver_thread {
            self.incoming.fetch_sub(1, Relaxed);
            tracing::error!(target: "conclave", %error, "cannot start the snapshot receiver thread");
        }
    }
}

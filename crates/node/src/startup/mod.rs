//! Start-up: [`Opening`] (directory locked), [`Prepared`] (log and store open), [`Replica`] (ready to run).
//!
//! These steps are generic over the [`Volume`], so the simulator runs them too. [`Node`] adds the real data directory
//! and the threads.
//!
//! Two fields of the directory's stored identity guide the steps. `initialised` is set once the first start has created
//! the log and the store. `origin` is set if the cluster began with existing data, as after a restore.
//!
//! # Invariants
//!
//! - A member that lost synced data acknowledges nothing until it again has all that it may have acknowledged
//!   (`recovery`).
//! - Each ID is permanently bound to one data directory. A new member claims it through the log before starting Raft
//!   (`join`).

pub mod bootstrap;
pub(crate) mod config;
mod damage;
pub mod error;
pub mod initial_members;
pub mod join;
pub mod offline;
pub mod recovery;
mod recovery_status;
pub mod survivors;
pub mod volume;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use conclave_replica::{
    log::{LogStore, Recovered},
    raft::core,
    snapshot::{install::Install, staging::Staging},
    startup::reconcile::{self, StatePosition},
};
use conclave_state::{
    members::{self, Member},
    state::State,
    version,
};
use conclave_storage::{
    engine::{Engine, backend::Opener},
    fs::LogIo,
    types::{ClusterId, LogIndex, MemberId},
};

use self::{
    damage::DamagedMember,
    error::StartError,
    initial_members::first_members,
    join::{Claim, JoinGrant},
    volume::{Area, LocalVolume, Mounted, Volume},
};
use crate::{
    Status,
    datadir::{DataDir, Identity as StoredIdentity, KnownPeers, Opened},
    handle::Handle,
    peers::{membership::MemberList, transport::Transport},
    runtime::{
        identity::Identity,
        member::{self, Parts, Replica, Running},
        stats::Stats,
    },
};

pub use self::config::{InitialMember, Mode, NodeConfig};

/// A running member. Dropping it without [`Node::stop`] leaves its threads running until the process exits. That is
/// equivalent to a crash and loses nothing acknowledged.
pub struct Node {
    running: Running,
    /// Holds the data directory's lock.
    dir: LocalVolume,
}

/// A member whose storage is open but whose Raft has not started. It cannot vote or acknowledge, but provides the
/// identity with which `server::peer` asks the other members whether it may start.
pub struct Prepared<V: Volume = LocalVolume> {
    pub(super) config: NodeConfig,
    pub(super) dir: V,
    engine: Engine,
    pub(super) state: State,
    pub(super) staging: Arc<Mutex<Staging<V::Io>>>,
    pub(super) condition: DataCondition<V::Io>,
    pub(super) transport: Transport,
}

/// The condition of the data found on disk.
pub(super) enum DataCondition<Io: LogIo> {
    Intact(Box<ConsistentLog<Io>>),
    /// The member must first recover from its peers ([`Prepared::recover`]).
    NeedsRecovery(Box<DamagedMember>),
}

/// A log that is consistent with the state.
pub(super) struct ConsistentLog<Io: LogIo> {
    pub(super) log: LogStore<Io>,
    /// What was found when the log was opened.
    pub(super) opened_log: Recovered,
    /// The initial members to bootstrap with, or `None` if the store has been bootstrapped already.
    initial_members: Option<Vec<Member>>,
    /// The log was created by a recovery during this start. `assemble` then tells the leader that it is intact again.
    pub(super) recovered_from_peers: bool,
}

/// A locked data directory whose contents are not yet open.
pub struct Opening<V: Volume = LocalVolume> {
    config: NodeConfig,
    dir: Mounted<V>,
}

impl<V: Volume> Opening<V> {
    /// Checks the directory against the configured mode. An empty directory of an initial member gets its identity.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn new(config: NodeConfig, mounted: Mounted<V>) -> Result<Self, StartError> {
        match (&mounted, &config.mode) {
            (Mounted::Member(dir), _) => check_identity(&config, dir.identity())?,
            (Mounted::Empty(_), Mode::Join) => {}
            (Mounted::Empty(_), &Mode::Resume { missing_hint, .. }) => {
                return Err(StartError::Nothing { path: config.data_dir, found: "it is empty", missing_hint });
            }
            (Mounted::Empty(_), Mode::New | Mode::Bootstrap) => {
                let first = first_members(&config, None)?;
                return Self { config, dir: mounted }.initialize(first.cluster(), first.this);
            }
        }
        Ok(Self { config, dir: mounted })
    }

    /// Wraps a data directory that the caller has already locked.
    #[must_use]
    pub fn of(dir: V, config: NodeConfig) -> Self {
        Self { config, dir: Mounted::Member(dir) }
    }

    /// Returns the *claim* for a join request: the IDs that this directory already has, or `Unknown` if it is empty.
    /// Returns `None` if the member may start without asking to join.
    #[must_use]
    pub fn claim(&self) -> Option<Claim> {
        match &self.dir {
            _ if self.config.mode != Mode::Join => None,
            Mounted::Empty(_) => Some(Claim::Unknown),
            Mounted::Member(dir) => {
                let StoredIdentity { cluster, member, incarnation, initialised, ref origin, .. } = *dir.identity();
                // A restored member does not join. It starts together with the other restored members.
                (!initialised && origin.is_none()).then_some(Claim::Known { cluster, member, incarnation })
            }
        }
    }

    /// Initializes an empty directory with the given IDs.
    ///
    /// # Errors
    /// Fails if its files cannot be written.
    pub fn initialize(self, cluster: ClusterId, member: MemberId) -> Result<Self, StartError> {
        let Mounted::Empty(fresh) = self.dir else { return Ok(self) };
        let dir = V::create(fresh, StoredIdentity::new(cluster, member, self.config.host.random()))?;
        Ok(Self { dir: Mounted::Member(dir), ..self })
    }

    /// Records that the cluster admitted this member.
    #[must_use]
    pub fn record_admission(mut self, grant: JoinGrant) -> Self {
        self.config.join_grant = Some(grant);
        self
    }

    /// Opens the log and the store.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn prepare(self) -> Result<Prepared<V>, StartError> {
        let Self { config, dir: mounted } = self;
        let Mounted::Member(dir) = mounted else {
            let missing_hint = "This member has not requested to join a cluster";
            return Err(StartError::Nothing { path: config.data_dir, found: "it is empty", missing_hint });
        };

        // The ballast is disk space that was reserved so that a member can start on a full disk.
        dir.release_ballast_if_full();
        let engine = damage::open_store(&config, &dir)?;
        let mut state = State::open(engine.clone());
        check_level(&config, &state)?;
        let mut staging = Staging::open(dir.files(Area::Snapshots, &config), dir.identity().cluster, engine.clone())?
            .in_chunks_of(config.host.snapshot_chunk_bytes);
        let condition = match open_log(&config, &dir, &mut state, &mut staging) {
            Ok(consistent) => DataCondition::Intact(Box::new(consistent)),
            Err(error) => DataCondition::NeedsRecovery(Box::new(damage::check_recoverable(
                error, &config, &dir, &state, &engine,
            )?)),
        };

        // A recovering member reports an empty log, since it may have lost any entry.
        let (last, members_outside_store) = match &condition {
            DataCondition::Intact(consistent) => (consistent.opened_log.last, consistent.initial_members.as_ref()),
            DataCondition::NeedsRecovery(damaged) => (LogIndex(0), Some(&damaged.members)),
        };
        // Before a first start or a recovery, the store may list no members, so the condition carries them.
        let member_list = match members_outside_store {
            Some(all) => MemberList::from(members::Members::from(all.clone())),
            None => MemberList::of(&state.read_view()),
        };
        let transport = Transport::new(last, member_list);
        let staging = Arc::new(Mutex::new(staging));
        Ok(Prepared { config, dir, engine, state, staging, condition, transport })
    }
}

impl<V: Volume> Prepared<V> {
    /// Returns the identity stored on disk.
    #[must_use]
    pub fn identity(&self) -> &StoredIdentity {
        self.dir.identity()
    }

    /// All members, this one among them.
    #[must_use]
    pub fn members(&self) -> Vec<Member> {
        match &self.condition {
            DataCondition::NeedsRecovery(damaged) => damaged.members.clone(),
            DataCondition::Intact(consistent) => {
                consistent.initial_members.clone().unwrap_or_else(|| members::all(&self.engine.view()).into_list())
            }
        }
    }

    /// Returns whether a handshake with peers must precede Raft. That is so at an initial member's first start, unless
    /// it is the only member. An earlier directory with the same ID may have voted or acknowledged entries, and only
    /// the peers know.
    ///
    /// A member that was added later needs none, because it has claimed its ID through the log (`join`).
    #[must_use]
    pub fn needs_handshake(&self) -> bool {
        let StoredIdentity { member, initialised, .. } = *self.dir.identity();
        !initialised
            && self.config.join_grant.as_ref().is_none_or(|grant| grant.is_initial(member))
            && self.members().len() > 1
    }

    /// Returns the members listed in the join response, which is newer than this member's table.
    #[must_use]
    pub fn members_at_join(&self) -> BTreeMap<MemberId, Vec<String>> {
        self.config.join_grant.as_ref().map(|grant| grant.members.iter().cloned().collect()).unwrap_or_default()
    }

    /// Returns the queues between this member and the `peer` module.
    #[must_use]
    pub fn transport(&self) -> Transport {
        self.transport.clone()
    }

    /// Loads the recorded incarnations of peers.
    ///
    /// # Errors
    /// Fails if the file is unreadable or invalid.
    pub fn known_peers(&self) -> Result<KnownPeers<V::Io>, StartError> {
        let known = KnownPeers::open(self.dir.files(Area::Root, &self.config));
        Ok(known.map_err(|error| error.at(&self.config.data_dir))?)
    }

    /// The result of opening the log, or `None` if the member has to recover first.
    #[must_use]
    pub fn opened_log(&self) -> Option<&Recovered> {
        match &self.condition {
            DataCondition::Intact(consistent) => Some(&consistent.opened_log),
            DataCondition::NeedsRecovery(_) => None,
        }
    }

    /// Completes a first start on disk and builds the event loop. The volume must outlive the replica.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn assemble(self) -> Result<(Replica<V::Io>, V), StartError> {
        let members = self.members();
        let Self { config, mut dir, engine, mut state, staging, condition, transport } = self;
        let ConsistentLog { log, opened_log, initial_members, recovered_from_peers } = match condition {
            DataCondition::Intact(consistent) => *consistent,
            DataCondition::NeedsRecovery(damaged) => {
                return Err(StartError::Recovering(damaged.status.reason().to_owned()));
            }
        };

        if let Some(all) = initial_members {
            let voters: Vec<_> = all.iter().map(|member| member.id).collect();
            state.bootstrap(&all, core::first_conf_state(&voters));
        }
        dir.mark_initialised()?;
        // A recovery sets the damaged store aside. The member has a working store now, so that copy can go.
        dir.remove_quarantined_store()?;

        let stored = dir.identity();
        let reader = log.reader();
        // Check that the log and the store belong together, and derive Raft's starting state from them.
        let start = reconcile::fit(&opened_log, |index| reader.term(index), state_position(&state))?;
        let identity = Identity { cluster: stored.cluster, member: stored.member, boot: config.host.random() };
        // The observer reports the entry at which apply panics. The recipients limit full responses to this process's
        // own proposals. The simulator uses neither: it catches panics itself, and compares all members' responses.
        if config.host.simulator.is_none() {
            state.set_observer(crate::stages::poison::observer(opened_log.last));
            state.set_recipients(identity.recipients(config.max_reply_bytes));
        }
        tracing::info!(
            target: "conclave",
            member = format_args!("{:x}", identity.member.0),
            cluster = format_args!("{:x}", identity.cluster.0),
            applied = start.applied.0,
            commit = start.hard_state.commit.0,
            last = opened_log.last.0,
            "starting Raft node"
        );

        // Recovery may have replaced the member list.
        transport.member_lists().publish(&state.read_view());
        let is_upgraded = stored.is_upgraded();
        let root = dir.files(Area::Root, &config);
        let parts = Parts {
            identity,
            start,
            state,
            engine,
            log,
            staging,
            root,
            transport: transport.clone(),
            config,
            is_upgraded,
        };
        let replica = member::assemble(parts)?;
        if recovered_from_peers {
            // Tell the leader that this member's log is intact again.
            transport.send(recovery::recovered_messages(&members, identity.member, &opened_log));
        }
        Ok((replica, dir))
    }
}

impl Prepared {
    /// Starts the threads. Returns when the store is consistent; a leader may not be known yet.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(self) -> Result<Node, StartError> {
        let (replica, dir) = self.assemble()?;
        let running = member::run(replica).map_err(StartError::Thread)?;
        Ok(Node { running, dir })
    }
}

impl Node {
    /// Opens or bootstraps the member and starts it, without contacting peers first.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn start(config: NodeConfig, opener: &'static dyn Opener) -> Result<Self, StartError> {
        Self::prepare(config, opener)?.start()
    }

    /// Opens or bootstraps the member.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn prepare(config: NodeConfig, opener: &'static dyn Opener) -> Result<Prepared, StartError> {
        Self::open(config, opener)?.prepare()
    }

    /// Opens and locks the data directory.
    ///
    /// # Errors
    /// See [`StartError`].
    pub fn open(config: NodeConfig, opener: &'static dyn Opener) -> Result<Opening, StartError> {
        let mounted = open_dir(&config, opener)?;
        let opening = Opening::new(config, mounted)?;
        if let Mounted::Member(LocalVolume { dir, .. }) = &opening.dir
            && let Some(mode) = dir.loose_permissions()
        {
            tracing::warn!(target: "conclave", mode = format_args!("{mode:o}"), "the data directory is accessible to other users");
        }
        Ok(opening)
    }

    /// Creates a handle for the calling tokio runtime. Each runtime needs its own. Spawns a task that dispatches
    /// requests and responses for as long as the runtime lives.
    ///
    /// # Panics
    /// Panics outside a tokio runtime, or if 255 handles have already been created.
    #[must_use]
    pub fn handle(&self) -> Handle {
        let (handle, dispatcher) = self.running.handle().expect("there are fewer than 256 runtimes: one per core");
        tokio::spawn(dispatcher);
        handle
    }

    #[must_use]
    pub fn status(&self) -> Status {
        self.running.shared.status()
    }

    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.running.shared.stats
    }

    /// Returns the queues between this member and the `peer` module.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.running.transport
    }

    /// If this member leads other voters, transfers leadership to the most up-to-date one. Blocks for at most a second,
    /// or up to the request timeout on slow disks. Clients are still served meanwhile.
    pub fn transfer_leadership(&self) {
        self.running.transfer_leadership();
    }

    /// Rejects new requests, waits for those in flight (up to 7 s, or 1 s with other voters), makes everything durable
    /// and unlocks the data directory.
    pub fn stop(self) {
        self.running.stop();
        drop(self.dir);
    }
}

/// Opens the log, installs any pending snapshot, and checks that the log fits the store. On a first start, determines
/// the initial members instead of making that check.
pub(super) fn open_log<V: Volume>(
    config: &NodeConfig,
    dir: &V,
    state: &mut State,
    staging: &mut Staging<V::Io>,
) -> Result<ConsistentLog<V::Io>, StartError> {
    let stored = dir.identity();
    let options = stored.log_options(config.log_segment_bytes);
    let (log, opened_log) = LogStore::open(dir.files(Area::Log, config), options)?;
    if let Some(torn) = &opened_log.torn {
        tracing::info!(target: "conclave", ?torn, "truncated incomplete write at end of Raft log");
    }

    // A crash may have come after the log restarted for a snapshot, but before the store was replaced.
    if reconcile::install_due(&opened_log, &state_position(state), staging.staged()) {
        let snapshot = staging.staged().expect("a snapshot that is due for installation is staged").clone();
        tracing::info!(target: "conclave", index = snapshot.index.0, "installing staged snapshot");
        Install::new(staging, &snapshot).finish(staging, state)?;
        check_level(config, state)?;
    }
    staging.discard_applied(state.applied().0)?;

    let initial_members = if reconcile::may_bootstrap(stored.initialised, &opened_log, &state_position(state))? {
        Some(bootstrap_members(config, stored)?)
    } else {
        // Detect a mismatch now, while a recovery is still possible. `assemble` repeats the call for its result.
        let reader = log.reader();
        reconcile::fit(&opened_log, |index| reader.term(index), state_position(state))?;
        None
    };
    Ok(ConsistentLog { log, opened_log, initial_members, recovered_from_peers: false })
}

/// Locks the data directory.
fn open_dir(config: &NodeConfig, opener: &'static dyn Opener) -> Result<Mounted<LocalVolume>, StartError> {
    if let Mode::Resume { missing_hint, .. } = config.mode
        && std::fs::metadata(&config.data_dir).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound)
    {
        // Fail without creating the directory.
        return Err(StartError::Nothing { path: config.data_dir.clone(), found: "it does not exist", missing_hint });
    }
    Ok(match DataDir::open_with_log(&config.data_dir, config.log_dir.as_deref())? {
        Opened::Existing(dir) => Mounted::Member(LocalVolume { dir, opener }),
        Opened::Fresh(fresh) => Mounted::Empty((fresh, opener)),
    })
}

/// Returns the initial members for a first start. They appear in no log entry.
fn bootstrap_members(config: &NodeConfig, stored: &StoredIdentity) -> Result<Vec<Member>, StartError> {
    if let Some(grant) = &config.join_grant {
        return Ok(grant.initial_members.iter().map(|(id, urls)| Member::initial(*id, urls.clone())).collect());
    }
    let mut first = first_members(config, stored.origin.as_ref())?;
    // The flags give another ID than at the interrupted first start that wrote the identity.
    if first.this != stored.member {
        // No peer knows a sole initial member, so it keeps its stored IDs, like a member that has run.
        let [alone] = &mut first.all[..] else { return Err(StartError::OtherMember(config.name.clone())) };
        alone.id = stored.member;
    }
    Ok(first.all)
}

/// Checks that the configured mode allows the stored identity.
fn check_identity(config: &NodeConfig, found: &StoredIdentity) -> Result<(), StartError> {
    let (cluster, member) = match config.mode {
        Mode::New | Mode::Join => return Ok(()),
        Mode::Bootstrap => {
            let first = first_members(config, found.origin.as_ref())?;
            (Some(first.cluster()), Some(first.this))
        }
        Mode::Resume { missing_hint, .. } if !found.initialised && found.origin.is_none() => {
            let path = config.data_dir.clone();
            return Err(StartError::Nothing { path, found: "its member has never run", missing_hint });
        }
        Mode::Resume { cluster, member, .. } => (cluster, member),
    };
    let pairs = [
        ("cluster", found.cluster.0, cluster.map(|cluster| cluster.0)),
        ("member", found.member.0, member.map(|member| member.0)),
    ];
    for (description, found, expected) in pairs {
        if let Some(expected) = expected.filter(|expected| *expected != found) {
            return Err(StartError::Unexpected { path: config.data_dir.clone(), description, found, expected });
        }
    }
    Ok(())
}

/// Rejects a cluster feature level above this binary's. The member would otherwise stop at the first entry of that
/// level.
fn check_level(config: &NodeConfig, state: &State) -> Result<(), StartError> {
    let agreed = version::cluster(&state.read_view().view).level;
    let ours = config.host.level;
    if agreed > ours { Err(StartError::Level { agreed, ours }) } else { Ok(()) }
}

pub(super) fn state_position(state: &State) -> StatePosition {
    StatePosition { applied: state.applied(), unfinished: state.unfinished(), conf_state: state.conf_state().to_vec() }
}

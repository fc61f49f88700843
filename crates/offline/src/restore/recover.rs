//! Converts a cluster's last surviving member, in place, into the first member of a new cluster.
//!
//! 1. Check that the old cluster is dead.
//! 2. Record the *successor*, the new IDs, in a marker file. No member starts in the directory while that exists.
//! 3. Apply the whole log, and make this the only member in the state.
//! 4. Create an empty log, and put it in place of the old one.
//! 5. Write the new identity, and remove the marker.
//!
//! After a crash, the next attempt reads the successor from the marker and continues.
//!
//! `conclavectl recover` and the server's `--force-new-cluster` call [`Recovery::open`] and then [`Recovery::run`].
//!
//! The new IDs include an *incarnation*, the random number that identifies a data directory. The
//! [bump](conclave_state::bump) keeps clients of the old cluster from resuming at a revision that now means different
//! data.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use conclave_node::{
    datadir::{DataDir, DataDirError, Identity, Origin, OriginKind, Successor, diverged_marker},
    stages::apply::decode,
    startup::{
        NodeConfig, Opening,
        error::StartError,
        offline::OfflineMember,
        survivors::{self, OldPeer, PeerState},
        volume::LocalVolume,
    },
};
use conclave_replica::log::ReadError;
use conclave_state::{
    bump::{self, Bump},
    members::{self, Member},
    mvcc::Position,
    state::{BootstrapParams, State, Stop, starting_position},
    version,
};
use conclave_storage::{
    engine::EngineOptions,
    types::{ClusterId, LogIndex, MemberId, Revision, Term},
};

use super::data_dir::{RestoreFailed, amount_to_clock, create_log, unix_seconds_now};
use crate::owner::OwnerGuard;

/// Log bytes read and applied per batch.
const BATCH_BYTES: u64 = 4 << 20;

/// Why a recovery failed.
#[derive(Debug, thiserror::Error)]
pub enum RecoverFailed {
    #[error(transparent)]
    Directory(#[from] DataDirError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("the member never had any data: there is nothing to recover. Start a new cluster instead")]
    Empty,
    #[error(
        "this member is fenced because its data differed from the majority's. Recover another member or restore a \
         backup. To use this data anyway, delete {0} and try again"
    )]
    Fenced(PathBuf),
    #[error(transparent)]
    Alive(#[from] survivors::ClusterAlive),
    #[error("the raft log cannot be read: {0}")]
    Read(#[from] ReadError),
    #[error(transparent)]
    Stop(#[from] Stop),
    #[error(transparent)]
    Make(#[from] RestoreFailed),
}

/// The locked data directory of a stopped member whose cluster is being abandoned.
pub struct Recovery {
    progress: Progress,
    members: Vec<Member>,
    /// The identity found on disk. After a crash within step 5, this is already the new identity.
    old: Identity,
    /// [`Recovery::check_peers`] has passed, in this attempt or in the interrupted one that it resumes.
    peers_checked: bool,
    /// If root recovers another user's directory, dropping this gives the new files to that user. It must be the last
    /// field, so that the store is closed first.
    _owner: Option<OwnerGuard>,
}

enum Progress {
    /// Recovery has not started.
    NotStarted(Box<OfflineMember>),
    /// An attempt was interrupted before it moved the old log aside. Steps 3 to 5 are repeated.
    Interrupted(Box<OfflineMember>, Successor),
    /// An attempt was interrupted after it created the new log and moved the old one aside. Only [`finish`] remains.
    LogCreated(Box<DataDir>, Successor),
}

/// Where the state stands once it belongs to the new cluster.
struct FinalState {
    last_applied: (LogIndex, Term),
    /// The current and the compacted revision, after the bump.
    position: Position,
    level: u32,
}

impl FinalState {
    fn of(state: &State) -> Self {
        let view = state.read_view();
        Self { last_applied: state.applied(), position: view.position, level: version::cluster(&view.view).level }
    }
}

/// The result of a recovery.
#[derive(Clone, Debug)]
pub struct Recovered {
    pub cluster: ClusterId,
    pub member: MemberId,
    pub origin: Origin,
}

impl Recovery {
    /// Opens the data directory as start-up would: truncates an incomplete write, installs a pending snapshot, and
    /// applies committed entries to get the latest peer addresses. Changes nothing else. If an interrupted attempt has
    /// already moved the old log aside, this only locks the directory.
    ///
    /// # Errors
    /// Fails if the directory is in use, holds no member, or would be rejected at start-up.
    pub fn open(path: &Path) -> Result<Self, RecoverFailed> {
        let (dir, successor) = DataDir::open_to_recover(path)?;
        let owner = OwnerGuard::if_needed(path);
        let old = dir.identity().clone();
        // An interrupted attempt has completed the new log, or has even written the new identity.
        if let Some(successor) = successor
            && (!dir.needs_successor_log() || old.incarnation == successor.incarnation)
        {
            return Ok(Self {
                progress: Progress::LogCreated(Box::new(dir), successor),
                members: Vec::new(),
                old,
                peers_checked: true,
                _owner: owner,
            });
        }
        // A restored directory, which has an `origin`, holds data even if no member has started in it.
        if !old.initialised && old.origin.is_none() {
            return Err(RecoverFailed::Empty);
        }

        // The member is only opened and never runs, so it needs no name or URLs.
        let config = NodeConfig::sole(path.to_owned(), "", "", "", EngineOptions::default());
        let mut offline =
            Opening::of(LocalVolume { dir, opener: &conclave_disk::RocksDb }, config).prepare()?.into_offline()?;
        // There are no watchers, so apply need not collect events.
        offline.state.set_watched(false);
        let commit = offline.commit;
        apply_to(&mut offline, commit)?;
        let (last_index, _) = offline.last;
        if offline.state.conf_state().is_empty() || last_index == LogIndex(0) {
            return Err(RecoverFailed::Empty);
        }

        let members = members::all(&offline.state.read_view().view).into_list();
        let offline = Box::new(offline);
        let progress = match successor {
            None => Progress::NotStarted(offline),
            Some(successor) => Progress::Interrupted(offline, successor),
        };
        // An interrupted attempt checked the peers before it recorded its successor.
        Ok(Self { progress, members, old, peers_checked: successor.is_some(), _owner: owner })
    }

    /// Returns the identity found on disk. That is the old one, unless an interrupted attempt has already replaced it.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.old
    }

    /// Returns whether this resumes an interrupted attempt. That attempt's IDs and bump are then used again.
    #[must_use]
    pub fn is_resumed(&self) -> bool {
        !matches!(self.progress, Progress::NotStarted(_))
    }

    /// Returns the known members of the old cluster. Empty if only the final step remains.
    #[must_use]
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns the last log index and the applied index. `None` if only the final step remains.
    #[must_use]
    pub fn indexes(&self) -> Option<(LogIndex, LogIndex)> {
        match &self.progress {
            Progress::NotStarted(offline) | Progress::Interrupted(offline, _) => {
                let (last_index, _) = offline.last;
                let (applied_index, _) = offline.state.applied();
                Some((last_index, applied_index))
            }
            Progress::LogCreated(..) => None,
        }
    }

    /// Checks that the old cluster is dead, and returns its other members. `known` is what the caller has learned about
    /// them; the rest are probed at their peer URLs. [`Recovery::run`] makes this check unless it has passed before.
    ///
    /// # Errors
    /// If the cluster has a leader, or could elect one with this member.
    pub fn check_peers(&mut self, known: &BTreeMap<MemberId, PeerState>) -> Result<Vec<OldPeer>, RecoverFailed> {
        let peers = survivors::ensure_cluster_is_dead(self.old.cluster, &self.members, self.old.member, known)?;
        self.peers_checked = true;
        Ok(peers)
    }

    /// Makes this the only member of a new cluster. Applies the entire log, because entries not known to be committed
    /// may include acknowledged writes.
    ///
    /// # Errors
    /// Fails if the old cluster is alive, the member's data had diverged, or `bump` is too large. After a failure or
    /// crash beyond step 2, no member can start in the directory until the recovery is repeated.
    pub fn run(mut self, bump: Bump) -> Result<Recovered, RecoverFailed> {
        if !self.peers_checked {
            self.check_peers(&BTreeMap::new())?;
        }

        // Data below the level of the clock's bump cannot leave it to the first leader. But unlike a restore, a recovery
        // has only one member, and can read the clock itself.
        let bump = match &self.progress {
            Progress::NotStarted(offline) if bump == Bump::ToClock => {
                let FinalState { position, level, .. } = FinalState::of(&offline.state);
                if level < bump::LEVEL { Bump::By(amount_to_clock(position.revision)) } else { bump }
            }
            _ => bump,
        };

        // Record the new IDs before anything changes. A repeated attempt uses the recorded ones and ignores `new_ids`.
        let new_ids = self.random_successor(bump);
        let (mut offline, successor) = match self.progress {
            Progress::LogCreated(dir, successor) => return finish(*dir, successor, &self.old, None),
            Progress::Interrupted(offline, successor) => (*offline, successor),
            Progress::NotStarted(offline) => {
                let diverged_file = diverged_marker(offline.dir.path());
                if diverged_file.exists() {
                    return Err(RecoverFailed::Fenced(diverged_file));
                }
                let position = offline.state.read_view().position;
                if starting_position(position, bump).is_none() {
                    return Err(RestoreFailed::Revision { revision: position.revision, bump: bump.amount() }.into());
                }
                offline.dir.begin_recovery(new_ids)?;
                (*offline, new_ids)
            }
        };

        // Apply the whole log, and make this the only member in the state.
        let (last_index, _) = offline.last;
        apply_to(&mut offline, last_index)?;
        // If an interrupted attempt has converted the state, the member is already listed under its new ID.
        // `rebootstrap` then does nothing, so the bump is not added twice. Otherwise it also flushes the store, which
        // makes it safe to give up the old log below.
        let urls = peer_urls_of(&self.members, &[self.old.member, successor.member]);
        let params = BootstrapParams { members: vec![Member::initial(successor.member, urls)], bump: successor.bump };
        offline.state.rebootstrap(&params);
        let final_state = FinalState::of(&offline.state);

        // Close the old log, and start a new one after the applied index.
        let OfflineMember { dir, state, log, term, .. } = offline;
        drop((state, log));
        let log_dir = dir.make_successor_log()?;
        create_log(&log_dir, successor.incarnation, final_state.last_applied, term)?;
        finish(dir, successor, &self.old, Some(final_state))
    }

    /// Generates new random IDs.
    fn random_successor(&self, bump: Bump) -> Successor {
        let incarnation = rand::random();
        let urls = peer_urls_of(&self.members, &[self.old.member]);
        let member = members::member_id(&urls, &format!("recovered {incarnation:016x}"));
        Successor {
            cluster: members::cluster_id(&[member]),
            member,
            incarnation,
            bump,
            unix_seconds: unix_seconds_now(),
        }
    }
}

/// Returns the peer URLs of the member with one of these IDs, or none if it is not listed.
fn peer_urls_of(members: &[Member], ids: &[MemberId]) -> Vec<String> {
    members.iter().find(|member| ids.contains(&member.id)).map(|member| member.peer_urls.clone()).unwrap_or_default()
}

/// Applies unapplied log entries up to `last`.
fn apply_to(offline: &mut OfflineMember, last: LogIndex) -> Result<(), RecoverFailed> {
    let end = last.next();
    let mut next = offline.state.applied().0.next();
    while next < end {
        let entries = offline.log.read(next, end, BATCH_BYTES)?;
        let last_in_batch = entries.last().expect("the log contains its last entry").index;
        offline.state.apply(entries.into_iter().map(decode).collect())?;
        next = last_in_batch.next();
    }
    Ok(())
}

/// Switches the data directory to the new log and identity, and removes the marker. `final_state` is `None` if an
/// interrupted attempt converted the state, and is then read from the store.
fn finish(
    dir: DataDir,
    successor: Successor,
    old: &Identity,
    final_state: Option<FinalState>,
) -> Result<Recovered, RecoverFailed> {
    let mut identity =
        Identity { initialised: true, ..Identity::new(successor.cluster, successor.member, successor.incarnation) };
    if old.incarnation == successor.incarnation {
        // Only the marker file remains to be removed.
        identity.clone_from(old);
    } else {
        let FinalState { last_applied: (index, term), position, level } = match final_state {
            Some(known) => known,
            None => {
                let engine = conclave_disk::open(&dir.kv_dir(), &EngineOptions::default());
                FinalState::of(&State::open(engine.map_err(RestoreFailed::Store)?))
            }
        };
        // The state's revision already includes the bump.
        let bump = successor.bump.at_level(level);
        let old_revision = position.revision.0.saturating_sub_unsigned(bump.amount());
        identity.origin = Some(Origin {
            how: OriginKind::Recovered,
            cluster: old.cluster,
            index,
            term,
            revision: Revision(old_revision),
            began: position.revision,
            compacted: position.compacted,
            bumps_to_clock: bump == Bump::ToClock,
            unix_seconds: successor.unix_seconds,
            by: env!("CARGO_PKG_VERSION").to_owned(),
        });
    }

    dir.finish_recovery(&identity)?;
    let origin = identity.origin.expect("it was recovered");
    Ok(Recovered { cluster: successor.cluster, member: successor.member, origin })
}

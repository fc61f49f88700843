//! Decides when a data directory that never ran may start Raft as an initial member.
//!
//! The directories that create a cluster together are its *cohort*. Each member stores one cohort, and passes it on in
//! every handshake. A cohort is a majority of the initial members, so any two overlap. If they disagree about a member's
//! incarnation, the cluster was created twice. `docs/internals/peer-protocol.md` has the argument and its limits.
//!
//! An *incarnation* is the random ID of a data directory. An initial member is *late* if the cohort does not list it. A
//! *witness* of a directory is a member that has recorded its incarnation, and so would reject any other.
//!
//! For example, take the initial members A, B and C. If only A and B start, they wait for [`GRACE_PERIOD`] and become
//! the cohort. C starts an hour later, adopts their cohort in its first handshake, and is late. It runs Raft once both
//! A and B have accepted it. If B is down, A needs C for a quorum, so after [`LATE_GRACE_PERIOD`] C adds itself to the
//! cohort and starts with A as its only witness.
//!
//! `admission::Gate` runs the handshakes, and calls [`try_start`] with their results.
//!
//! The [`StartRole`] says what a member may do. `Initial` and `Restored` (with restored data) have never run, and may
//! create the cluster with a majority. `StrictInitial` waits for all initial members. `Established` has run and has
//! data.

use std::{collections::BTreeSet, io, time::Duration};

use conclave_storage::{fs::LogIo, types::MemberId};
use conclave_wire::conclave::peer::v1 as pb;

use super::handshake::{LocalIdentity, PeerIdentity, Rejection};
use crate::{
    datadir::{Cohort, KnownPeers},
    startup::bootstrap::StartRole,
};

/// How long a first start waits for all initial members. Covers one connect timeout and one redial, so that a member
/// with data has time to object.
pub const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How long a late member waits for a majority besides itself, before it completes a majority instead.
pub const LATE_GRACE_PERIOD: Duration = Duration::from_secs(6);

/// A refused handshake with a member that has data. It shows that the cluster exists, perhaps under other IDs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Objection {
    pub peer: PeerIdentity,
    pub peer_urls: Vec<String>,
    pub rejection: Rejection,
}

/// What one end of a handshake knows about the first start of its cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Bootstrap {
    /// The member may still create a cluster with a majority.
    pub undecided: bool,
    pub cohort: Cohort,
}

impl Bootstrap {
    pub(crate) fn of(role: StartRole, known: &KnownPeers<impl LogIo>) -> Self {
        Self { undecided: is_undecided(role, known), cohort: known.cohort().clone() }
    }

    pub(crate) fn decode(message: Option<&pb::Bootstrap>) -> Self {
        message.map_or_else(Self::default, |message| Self {
            undecided: message.undecided,
            cohort: message.cohort.iter().map(|peer| (MemberId(peer.member), peer.incarnation)).collect(),
        })
    }

    pub(crate) fn encode(self) -> pb::Bootstrap {
        let cohort =
            self.cohort.into_iter().map(|(member, incarnation)| pb::Directory { member: member.0, incarnation });
        pb::Bootstrap { undecided: self.undecided, cohort: cohort.collect() }
    }

    /// Returns whether the peer's cluster was created with a directory that this member's history excludes.
    pub(crate) fn conflicts(&self, local: &LocalIdentity, role: StartRole, known: &KnownPeers<impl LogIo>) -> bool {
        let our_incarnation_of = |member: MemberId| match known.cohort() {
            _ if member == local.member => Some(local.incarnation),
            // The oldest data directories store no cohort, but all their initial members have met.
            cohort if cohort.is_empty() && role == StartRole::Established => known.get(member),
            cohort => cohort.get(&member).copied(),
        };
        self.cohort.iter().any(|(member, theirs)| our_incarnation_of(*member).is_some_and(|ours| ours != *theirs))
    }
}

/// Returns whether this member may still create a cluster with a majority.
pub(crate) fn is_undecided(role: StartRole, known: &KnownPeers<impl LogIo>) -> bool {
    matches!(role, StartRole::Initial | StartRole::Restored) && known.cohort().is_empty() && !known.has_seen_cluster()
}

/// Returns whether the cluster was created without this member.
pub(crate) fn is_late(local: &LocalIdentity, known: &KnownPeers<impl LogIo>) -> bool {
    !known.cohort().is_empty() && !known.cohort().contains_key(&local.member)
}

/// Adds a late member that had to count itself to reach a majority.
///
/// It has too few witnesses to rule out that an earlier directory ran under its ID. If one did, and was added in the
/// same way, the two cohorts now list different incarnations, and a handshake detects the conflict.
pub(crate) fn add_to_cohort(known: &mut KnownPeers<impl LogIo>, member: MemberId, incarnation: u64) -> io::Result<()> {
    let mut cohort = known.cohort().clone();
    cohort.insert(member, incarnation);
    known.set_cohort(cohort)
}

/// Returns whether Raft may start, once the decision is durable. `accepted` holds the other initial members that have
/// recorded this directory, and `cluster_size` counts all initial members.
pub(crate) fn try_start(
    local: &LocalIdentity,
    role: StartRole,
    known: &mut KnownPeers<impl LogIo>,
    accepted: &BTreeSet<MemberId>,
    cluster_size: usize,
    waited: Duration,
) -> io::Result<bool> {
    match decide_start(local, role, known, accepted, cluster_size, waited) {
        StartDecision::Wait => return Ok(false),
        StartDecision::KeepCohort => {}
        StartDecision::JoinCohort => add_to_cohort(known, local.member, local.incarnation)?,
        StartDecision::CreateCohort => {
            let others = accepted.iter().filter_map(|member| Some((*member, known.get(*member)?)));
            let cohort = others.chain([(local.member, local.incarnation)]).collect();
            known.set_cohort(cohort)?;
        }
    }
    Ok(true)
}

/// Whether the member starts Raft, and with which cohort.
enum StartDecision {
    Wait,
    /// Start with the stored cohort.
    KeepCohort,
    /// Add this late member to the stored cohort, and start.
    JoinCohort,
    /// Start a new cluster, whose cohort is this member and those that accepted it.
    CreateCohort,
}

/// The member always starts once all the others have accepted it, and a `StrictInitial` one only then. Otherwise:
///
/// | Stored cohort | Earliest start | A majority must be formed by |
/// |---|---|---|
/// | None, and no sign of a cluster | [`GRACE_PERIOD`] | `accepted` and this member |
/// | Lists this member | [`GRACE_PERIOD`] | `accepted` and this member |
/// | Omits this member | [`GRACE_PERIOD`] | `accepted` alone |
/// | Omits this member | [`LATE_GRACE_PERIOD`] | The cohort's members in `accepted`, and this member |
///
/// The last row applies only to the roles `Initial` and `Restored`.
fn decide_start(
    local: &LocalIdentity,
    role: StartRole,
    known: &KnownPeers<impl LogIo>,
    accepted: &BTreeSet<MemberId>,
    cluster_size: usize,
    waited: Duration,
) -> StartDecision {
    let cohort = known.cohort();
    let all_accepted = accepted.len() + 1 == cluster_size;
    if all_accepted {
        return if cohort.is_empty() { StartDecision::CreateCohort } else { StartDecision::KeepCohort };
    }
    if role == StartRole::StrictInitial || waited < GRACE_PERIOD {
        return StartDecision::Wait;
    }

    let majority = cluster_size / 2 + 1;
    if cohort.is_empty() {
        let may_create = is_undecided(role, known) && accepted.len() + 1 >= majority;
        return if may_create { StartDecision::CreateCohort } else { StartDecision::Wait };
    }
    if cohort.contains_key(&local.member) {
        // Being listed is not enough: the other members of the stored cohort may have created the cluster with a
        // different cohort that omits this member.
        return if accepted.len() + 1 >= majority { StartDecision::KeepCohort } else { StartDecision::Wait };
    }

    // This member is late, and at first does not count itself. If an earlier directory ran under its ID with a majority
    // of witnesses, that majority overlaps this one, and the shared witness rejects the new directory.
    if accepted.len() >= majority {
        return StartDecision::KeepCohort;
    }
    let may_count_itself = matches!(role, StartRole::Initial | StartRole::Restored) && waited >= LATE_GRACE_PERIOD;
    let cohort_witnesses = accepted.iter().filter(|member| cohort.contains_key(member)).count();
    if may_count_itself && cohort_witnesses + 1 >= majority { StartDecision::JoinCohort } else { StartDecision::Wait }
}

//! Admits a newly added member on its first start.
//!
//! The new member starts with an empty directory and some peer addresses. It asks a peer for the ID of its own peer
//! URLs, initializes the directory with a random incarnation, and claims the ID through the log. Only then does it
//! start Raft. The first claim is permanent, so two directories never run under one ID, and a wiped one is rejected.
//!
//! A member added as a voter votes only after its claim, so the claim never needs its own vote.
//!
//! A crash is harmless: the directory exists before the claim, and claiming is idempotent. A repeated claim is answered
//! from local state, without a quorum. For example, B joins the sole member A. B's claim commits, but the response is
//! lost. The quorum now needs B, and B starts Raft only after a response, so A must answer the retry by itself.
//!
//! The response lists the initial members, on which the log builds ([`members::initial_members`]), and the current ones,
//! because the new member's table lags until it has replayed the log.

use bytes::Bytes;
use conclave_state::{
    error::Error,
    members::{self, BootstrapMember, Joined, Member},
};
use conclave_storage::{
    engine::View,
    types::{ClusterId, MemberId},
};
use conclave_wire::conclave::raft::v1::{MemberJoin, command::Kind};

use crate::handle::Handle;

/// The identity that a joining member's directory already has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The directory is empty.
    Unknown,
    /// The directory was initialized for this member, which has never run.
    Known { cluster: ClusterId, member: MemberId, incarnation: u64 },
}

/// A join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    pub peer_urls: Vec<String>,
    /// The ID and incarnation to claim, or `None` to only look up the ID.
    pub claim: Option<(MemberId, u64)>,
}

/// A response to a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinResponse {
    /// The requester is expected or has been admitted under this ID.
    Expected { member: MemberId, join_grant: JoinGrant },
    /// No member has these peer URLs.
    Unknown(Vec<BootstrapMember>),
    /// The member with these peer URLs has already run with another data directory.
    AlreadyClaimed(MemberId),
    /// The request cannot be decided now.
    Unavailable,
}

/// The membership with which a new member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinGrant {
    pub initial_members: Vec<BootstrapMember>,
    /// All members, with their peer URLs.
    pub members: Vec<BootstrapMember>,
}

impl JoinGrant {
    /// Returns whether `member` is one of several initial members. It claims nothing through the log: the others record
    /// its incarnation in the handshake.
    #[must_use]
    pub fn is_initial(&self, member: MemberId) -> bool {
        self.initial_members.len() > 1 && self.initial_members.iter().any(|(id, _)| *id == member)
    }
}

impl Handle {
    /// Handles a join request. The response is linearizable, except that a completed claim is permanent and is
    /// confirmed from local state.
    pub async fn handle_join(&self, request: JoinRequest) -> JoinResponse {
        match self.decide_join(request).await {
            Ok(response) => response,
            Err(error) => {
                tracing::info!(target: "conclave", %error, "cannot handle a join request now");
                JoinResponse::Unavailable
            }
        }
    }

    async fn decide_join(&self, request: JoinRequest) -> Result<JoinResponse, Error> {
        if let Some(response) = request.confirm_earlier_claim(&self.read_view().view) {
            return Ok(response);
        }
        let view = self.linearizable().await?;
        match request.decide(&view.view) {
            JoinDecision::Respond(response) => Ok(response),
            JoinDecision::Propose { command, pending } => {
                let outcome = self.propose(command, Bytes::new()).await.map(drop);
                pending.into_response(outcome)
            }
        }
    }
}

/// The decision on a join request.
#[derive(Clone, Debug, PartialEq)]
pub enum JoinDecision {
    Respond(JoinResponse),
    /// Propose `command`, and pass its result to [`PendingClaim::into_response`].
    Propose {
        command: Kind,
        pending: PendingClaim,
    },
}

/// The response to send if a claim succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingClaim {
    member: MemberId,
    join_grant: JoinGrant,
}

impl JoinRequest {
    /// Returns the response if this directory has already claimed the ID. The view may be stale: a member removed since
    /// then finds out in the handshake.
    #[must_use]
    pub fn confirm_earlier_claim(&self, view: &View) -> Option<JoinResponse> {
        let (claimed, incarnation) = self.claim?;
        let all = members::all(view);
        let is_claimant = |member: &&Member| member.id == claimed && member.joined == Joined::As(incarnation);
        let member = all.iter().find(is_claimant).filter(|member| same_urls(&member.peer_urls, &self.peer_urls))?.id;
        Some(JoinResponse::Expected { member, join_grant: join_grant(view, &all) })
    }

    /// Decides on the request. `view` must be linearizable.
    #[must_use]
    pub fn decide(&self, view: &View) -> JoinDecision {
        let all = members::all(view);
        let Some(member) = all.iter().find(|member| same_urls(&member.peer_urls, &self.peer_urls)) else {
            return JoinDecision::Respond(JoinResponse::Unknown(all.iter().map(Member::address).collect()));
        };
        let id = member.id;
        let grant = join_grant(view, &all);
        match (self.claim, member.joined) {
            // The first request only looks up the ID.
            (None, Joined::Unclaimed) => {
                JoinDecision::Respond(JoinResponse::Expected { member: id, join_grant: grant })
            }
            // Apply decides between two claims.
            (Some((claimed, incarnation)), Joined::Unclaimed | Joined::As(_)) if claimed == id => {
                JoinDecision::Propose {
                    command: Kind::MemberJoin(MemberJoin { id: id.0, incarnation, voter: !member.learner }),
                    pending: PendingClaim { member: id, join_grant: grant },
                }
            }
            // An initial member that starts late claims nothing through the log.
            (claim, Joined::Initial)
                if !member.has_started() && grant.is_initial(id) && claim.is_none_or(|(claimed, _)| claimed == id) =>
            {
                JoinDecision::Respond(JoinResponse::Expected { member: id, join_grant: grant })
            }
            _ => JoinDecision::Respond(JoinResponse::AlreadyClaimed(id)),
        }
    }
}

impl PendingClaim {
    /// # Errors
    /// Fails if the claim's outcome cannot be determined now.
    pub fn into_response(self, outcome: Result<(), Error>) -> Result<JoinResponse, Error> {
        let Self { member, join_grant } = self;
        match outcome {
            Ok(()) => Ok(JoinResponse::Expected { member, join_grant }),
            Err(Error::MemberExist | Error::MemberNotFound) => Ok(JoinResponse::AlreadyClaimed(member)),
            Err(other) => Err(other),
        }
    }
}

fn join_grant(view: &View, all: &members::Members) -> JoinGrant {
    JoinGrant { initial_members: members::initial_members(view), members: all.iter().map(Member::address).collect() }
}

fn same_urls(ours: &[String], theirs: &[String]) -> bool {
    let sorted = |urls: &[String]| {
        let mut urls = urls.to_vec();
        urls.sort_unstable();
        urls.dedup();
        urls
    };
    !theirs.is_empty() && sorted(ours) == sorted(theirs)
}

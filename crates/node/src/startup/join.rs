//! Admits a newly added member on its first start.
//!
//! The new member starts with an empty directory and some peer addresses. It asks a peer for the ID of its own peer
//! URLs, initializes the directory with a random incarnation, and claims the ID through the log. Only then does it
//! start Raft. The first claim is permanent, so two directories never run under one ID, and a wiped one is rejected.
//!
//! A member added as a voter votes only after its claim, so the claim never needs its own vote.
//!
//! A crash is harmless: the directory exists before the claim, and claiming is idempotent. A repeated claim is answered
//! from local state, because once a second voter has claimed, the quorum needs that member, which is waiting for this
//! response.
//!
//! The response lists the initial members, on which the log builds ([`members::founders`]), and the current ones,
//! because the new member's table lags until it has replayed the log.

use bytes::Bytes;
use conclave_proto::conclave::raft::v1::{MemberJoin, command::Kind};
use conclave_state::{
    error::Error,
    members::{self, Founder, Joined, Member},
};
use conclave_storage::{
    engine::View,
    types::{ClusterId, MemberId},
};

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
pub struct JoinAsk {
    pub peer_urls: Vec<String>,
    /// The ID and incarnation to claim, or `None` to only look up the ID.
    pub claim: Option<(MemberId, u64)>,
}

/// A response to a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinAnswer {
    /// The requester is expected or has been admitted under this ID.
    Expected { member: MemberId, let_in: LetIn },
    /// No member has these peer URLs.
    Unknown(Vec<Founder>),
    /// The member with these peer URLs has already run with another data directory.
    Taken(MemberId),
    /// The request cannot be decided now.
    Unavailable,
}

/// The membership with which a new member starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LetIn {
    pub founders: Vec<Founder>,
    /// All members, with their peer URLs.
    pub members: Vec<Founder>,
}

impl LetIn {
    /// Returns whether `member` is one of several initial members. It claims nothing through the log: the others record
    /// its incarnation in the handshake.
    #[must_use]
    pub fn is_initial(&self, member: MemberId) -> bool {
        self.founders.len() > 1 && self.founders.iter().any(|(id, _)| *id == member)
    }
}

impl Handle {
    /// Handles a join request. The response is linearizable, except that a completed claim is permanent and is
    /// confirmed from local state.
    pub async fn answer_newcomer(&self, ask: JoinAsk) -> JoinAnswer {
        match self.judge_newcomer(ask).await {
            Ok(answer) => answer,
            Err(error) => {
                tracing::info!(target: "conclave", %error, "cannot handle a join request now");
                JoinAnswer::Unavailable
            }
        }
    }

    async fn judge_newcomer(&self, ask: JoinAsk) -> Result<JoinAnswer, Error> {
        if let Some(answer) = ask.has_claimed(&self.read_view().view) {
            return Ok(answer);
        }
        let view = self.linearizable().await?;
        match ask.judge(&view.view) {
            Judged::Told(answer) => Ok(answer),
            Judged::Claims { command, let_in } => {
                let outcome = self.propose(command, Bytes::new()).await.map(drop);
                let_in.when_claimed(outcome)
            }
        }
    }
}

/// The decision on a join request.
#[derive(Clone, Debug, PartialEq)]
pub enum Judged {
    Told(JoinAnswer),
    /// Propose `command`, and pass its result to [`Claims::when_claimed`].
    Claims {
        command: Kind,
        let_in: Claims,
    },
}

/// The response to send if a claim succeeds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claims {
    member: MemberId,
    let_in: LetIn,
}

impl JoinAsk {
    /// Returns the response if this directory has already claimed the ID. The view may be stale: a member removed since
    /// then finds out in the handshake.
    #[must_use]
    pub fn has_claimed(&self, view: &View) -> Option<JoinAnswer> {
        let (claimed, incarnation) = self.claim?;
        let all = members::all(view);
        let is_it = |member: &&Member| member.id == claimed && member.joined == Joined::As(incarnation);
        let member = all.iter().find(is_it).filter(|member| same(&member.peer_urls, &self.peer_urls))?.id;
        Some(JoinAnswer::Expected { member, let_in: let_in(view, &all) })
    }

    /// Decides on the request. `view` must be linearizable.
    #[must_use]
    pub fn judge(&self, view: &View) -> Judged {
        let all = members::all(view);
        let Some(member) = all.iter().find(|member| same(&member.peer_urls, &self.peer_urls)) else {
            return Judged::Told(JoinAnswer::Unknown(all.iter().map(Member::address).collect()));
        };
        let id = member.id;
        let let_in = let_in(view, &all);
        match (self.claim, member.joined) {
            (None, Joined::Awaited) => Judged::Told(JoinAnswer::Expected { member: id, let_in }),
            (Some((claimed, incarnation)), Joined::Awaited | Joined::As(_)) if claimed == id => Judged::Claims {
                command: Kind::MemberJoin(MemberJoin { id: id.0, incarnation, voter: !member.learner }),
                let_in: Claims { member: id, let_in },
            },
            (claim, Joined::Founder)
                if !member.has_started() && let_in.is_initial(id) && claim.is_none_or(|(claimed, _)| claimed == id) =>
            {
                Judged::Told(JoinAnswer::Expected { member: id, let_in })
            }
            _ => Judged::Told(JoinAnswer::Taken(id)),
        }
    }
}

impl Claims {
    /// # Errors
    /// Fails if the claim's outcome cannot be determined now.
    pub fn when_claimed(self, outcome: Result<(), Error>) -> Result<JoinAnswer, Error> {
        let Self { member, let_in } = self;
        match outcome {
            Ok(()) => Ok(JoinAnswer::Expected { member, let_in }),
            Err(Error::MemberExist | Error::MemberNotFound) => Ok(JoinAnswer::Taken(member)),
            Err(other) => Err(other),
        }
    }
}

fn let_in(view: &View, all: &[Member]) -> LetIn {
    LetIn { founders: members::founders(view), members: all.iter().map(Member::address).collect() }
}

fn same(ours: &[String], theirs: &[String]) -> bool {
    let sorted = |urls: &[String]| {
        let mut urls = urls.to_vec();
        urls.sort_unstable();
        urls.dedup();
        urls
    };
    !theirs.is_empty() && sorted(ours) == sorted(theirs)
}

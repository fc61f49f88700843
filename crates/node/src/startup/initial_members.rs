//! Derives a cluster's initial members and their IDs from the configuration.

use conclave_state::members::{self, Member};
use conclave_storage::types::{ClusterId, MemberId};

use super::{InitialMember, NodeConfig, error::StartError};
use crate::datadir::Origin;

/// The initial members of a cluster.
#[derive(Clone, Debug)]
pub struct InitialMembers {
    pub all: Vec<Member>,
    pub this: MemberId,
}

impl InitialMembers {
    /// Derives the members' IDs for a cluster that starts from `origin`.
    ///
    /// # Errors
    /// Fails if `name` does not occur exactly once, or if two members have the same URLs.
    pub fn of(initial: &[InitialMember], name: &str, token: &str, origin: &Origin) -> Result<Self, StartError> {
        derive_members(initial, name, token, Some(origin), members::member_id)
    }

    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        let ids: Vec<_> = self.all.iter().map(|member| member.id).collect();
        members::cluster_id(&ids)
    }
}

/// The members that the configuration names, with the ids that etcd would give them. Names are published by the members
/// themselves.
pub(crate) fn first_members(config: &NodeConfig, origin: Option<&Origin>) -> Result<InitialMembers, StartError> {
    let initial = config.initial.as_ref().map_err(|error| StartError::Initial(error.clone()))?;
    derive_members(initial, &config.name, &config.token, origin, config.host.member_id)
}

fn derive_members(
    initial: &[InitialMember],
    name: &str,
    token: &str,
    origin: Option<&Origin>,
    member_id: fn(&[String], &str) -> MemberId,
) -> Result<InitialMembers, StartError> {
    let token = origin.map_or_else(|| token.to_owned(), |origin| origin.token(token));
    let mut named = initial.iter().filter(|member| member.name == name);
    let (Some(this), None) = (named.next(), named.next()) else {
        return Err(StartError::NotInitial(name.to_owned()));
    };

    let id = |member: &InitialMember| member_id(&member.peer_urls, &token);
    let member = |member: &InitialMember| Member::initial(id(member), member.peer_urls.clone());
    let all: Vec<_> = initial.iter().map(member).collect();

    // An ID is a hash of the peer URLs, so equal IDs mean equal URLs.
    let mut ids: Vec<_> = all.iter().map(|member| member.id).collect();
    ids.sort_unstable();
    ids.dedup();
    if ids.len() < all.len() {
        return Err(StartError::SameUrls);
    }
    Ok(InitialMembers { all, this: id(this) })
}

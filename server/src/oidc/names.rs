//! Decides whose keys count for an issuer's name.
//!
//! Bindings refer to an issuer by name, and unrelated issuers can have the same one, as Kubernetes clusters do. So adding
//! an issuer must not give it the bindings of another.
//!
//! A *claim* is an `--oidc-issuer` flag or an entry of the issuers file. Some claims to a name are its *owners*. A key is
//! trusted only if every owner has it, so any other claim adds at most an audience. Sharing some keys proves nothing about
//! the rest, because anyone can publish a copy of a public key.
//!
//! | Situation | Owners |
//! |---|---|
//! | The member starts, and cannot know which claim came first | All claims, so two issuers lock each other out |
//! | A claim appears while the member trusts another | Unchanged |
//! | Some owners state the name explicitly | Only those count |
//! | The last owner disappears | The remaining claims |

use conclave_api::Issuer;

use super::Source;

pub(super) struct Claim {
    pub(super) name: String,
    /// `None` for a flag whose keys have not arrived yet.
    pub(super) issuer: Option<Issuer>,
    /// The administrator chose the name, rather than leaving it to the issuer's URL.
    states_name: bool,
    is_owner: bool,
}

impl Claim {
    pub(super) fn new(mut issuer: Issuer, stated_name: Option<&str>) -> Self {
        if let Some(name) = stated_name {
            name.clone_into(&mut issuer.name);
        }
        Self { name: issuer.name.clone(), issuer: Some(issuer), states_name: stated_name.is_some(), is_owner: false }
    }

    fn has_same_keys(&self, other: &Self) -> bool {
        let (Some(own), Some(others)) = (&self.issuer, &other.issuer) else { return false };
        let mut shared = own.clone();
        shared.retain_keys_of(others);
        self.name == other.name && shared.key_count() == own.key_count() && own.key_count() == others.key_count()
    }
}

/// Why keys of a claim are ignored. Each variant has the label of the other source.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Conflict {
    /// An owner lacks the keys.
    NameShared(String),
    /// A source that has not answered yet has the name, or may have it.
    NameUndecided(String),
}

/// The claims of all sources. A source is identified by its position in the configuration.
#[derive(Default)]
pub(super) struct Names {
    sources: Vec<Claimant>,
    /// The member has read its sources for the first time, and serves clients.
    pub(super) is_running: bool,
}

struct Claimant {
    source: Source,
    claims: Vec<Claim>,
    /// The source, or its saved copy, has been read.
    has_answered: bool,
}

impl Names {
    pub(super) fn new(sources: &[Source]) -> Self {
        let unread = |source: &Source| {
            let states_name = matches!(source, Source::Flag { name: Some(_), .. });
            let claim = |name: &str| Claim { name: name.to_owned(), issuer: None, states_name, is_owner: true };
            Claimant {
                source: source.clone(),
                claims: source.configured_name().map(claim).into_iter().collect(),
                // The issuers file is read before the member serves clients, and lists nothing until it first appears.
                has_answered: matches!(source, Source::IssuersFile(_)),
            }
        };
        Self { sources: sources.iter().map(unread).collect(), is_running: false }
    }

    pub(super) fn has_answered(&self, source: usize) -> bool {
        self.sources[source].has_answered
    }

    /// Returns each claim after the number of its source.
    pub(super) fn claims(&self) -> impl Iterator<Item = (usize, &Claim)> {
        self.sources
            .iter()
            .enumerate()
            .flat_map(|(number, source)| source.claims.iter().map(move |claim| (number, claim)))
    }

    /// Replaces the claims of a source.
    pub(super) fn set(&mut self, source: usize, mut claims: Vec<Claim>) {
        let former = &self.sources[source].claims;
        let owns =
            |claim: &Claim| !self.is_running || !self.is_in_use(&claim.name) || succeeds_owner(claim, &claims, former);
        let ownership: Vec<_> = claims.iter().map(owns).collect();
        claims.iter_mut().zip(ownership).for_each(|(claim, is_owner)| claim.is_owner = is_owner);
        self.sources[source].claims = claims;
        self.sources[source].has_answered = true;

        let owned: Vec<_> =
            self.claims().filter(|(_, claim)| claim.is_owner).map(|(_, claim)| claim.name.clone()).collect();
        for claim in self.sources.iter_mut().flat_map(|source| &mut source.claims) {
            claim.is_owner |= !owned.contains(&claim.name);
        }
    }

    /// Returns the trusted part of a claim's issuer, and the reason for which keys are missing from it.
    pub(super) fn admit(&self, source: usize, claim: &Claim) -> (Option<Issuer>, Option<Conflict>) {
        let Some(mut issuer) = claim.issuer.clone() else { return (None, None) };
        let label = |other: usize| self.sources[other].source.label();
        if let Some(silent) = self.awaited_source(source, claim) {
            return (None, Some(Conflict::NameUndecided(label(silent))));
        }

        let is_stated = self.owners(&claim.name).any(|(_, owner)| owner.states_name);
        let mut conflict = None;
        for (other, owner) in self.owners(&claim.name) {
            if owner.states_name != is_stated || self.share_location(source, other) {
                continue;
            }
            let Some(owners_issuer) = &owner.issuer else { return (None, Some(Conflict::NameUndecided(label(other)))) };
            let key_count = issuer.key_count();
            issuer.retain_keys_of(owners_issuer);
            if issuer.key_count() < key_count {
                conflict.get_or_insert_with(|| Conflict::NameShared(label(other)));
            }
        }
        (Some(issuer), conflict)
    }

    fn owners(&self, name: &str) -> impl Iterator<Item = (usize, &Claim)> {
        self.claims().filter(move |(_, claim)| claim.is_owner && claim.name == name)
    }

    fn is_in_use(&self, name: &str) -> bool {
        self.owners(name).any(|(source, owner)| owner.issuer.is_some() && self.awaited_source(source, owner).is_none())
    }

    /// Finds an API server that has never answered, and so may turn out to have the claim's name.
    ///
    /// A flag does not wait for later ones, so that appending an unreachable API server locks nobody out.
    fn awaited_source(&self, source: usize, claim: &Claim) -> Option<usize> {
        let is_file = matches!(self.sources[source].source, Source::IssuersFile(_));
        let mut candidates = 0..if is_file { self.sources.len() } else { source };
        let has_unknown_name = |other: &Claimant| !other.has_answered && other.source.configured_name().is_none();
        candidates.find(|&other| {
            !claim.states_name && has_unknown_name(&self.sources[other]) && !self.share_location(source, other)
        })
    }

    /// Two flags that read one location have the same keys, although one may see a new key a moment earlier.
    fn share_location(&self, first: usize, second: usize) -> bool {
        let location = self.sources[first].source.location();
        location.is_some() && location == self.sources[second].source.location()
    }
}

/// Returns whether `claim`, which is one of a source's `current` claims, continues an owner among its `former` ones.
///
/// The entries of a file have no identity but their keys. If no entry had these keys, they may be the new keys of any
/// owner whose old keys have gone.
fn succeeds_owner(claim: &Claim, current: &[Claim], former: &[Claim]) -> bool {
    let mut former_owners = former.iter().filter(|old| old.is_owner && old.name == claim.name);
    if former.iter().any(|old| old.has_same_keys(claim)) {
        former_owners.any(|owner| owner.has_same_keys(claim))
    } else {
        former_owners.any(|owner| !current.iter().any(|new| new.has_same_keys(owner)))
    }
}

//! Chooses the next Secret to write. The first rule that applies wins.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;

use super::{
    Unusable,
    authority::{Authority, Pair, SKEW_S, Subject},
    hosts::hosts,
    kept::Kept,
    request,
    shown::{Facts, Shown, data, text},
};
use crate::{
    manifest::{self, CERTIFICATE, Names},
    members::Loaded,
    observe::Objects,
    plan::{self, Papers, Rotation, Serial, Trust, rotate},
    resource::TlsMode,
};

pub enum Next {
    /// Write this Secret. The write fails if the Secret was changed or created since it was read.
    Write { secret: Box<Secret>, why: &'static str },
    /// Query all members for the certificates they have loaded.
    Ask,
    /// No write is needed.
    Rest(Standing),
}

/// The status of a cluster's certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    Valid {
        until_s: u64,
    },
    /// A CA rotation is waiting for the described event.
    Rotating(String),
}

/// Returns the next action. `loaded` holds the members' responses, if they were queried since the last write.
///
/// # Errors
/// Fails if a Secret needs manual intervention.
pub fn next(
    objects: &Objects,
    domain: &str,
    now_s: u64,
    loaded: Option<&BTreeMap<Serial, Option<Loaded>>>,
) -> Result<Next, Unusable> {
    let (cluster, names) = (&objects.cluster, Names::of(&objects.cluster));
    if cluster.spec.tls.mode == TlsMode::Secrets {
        let secret = objects.secret(&names.client_secret());
        let shown = secret.and_then(|secret| Facts::read(&text(secret, CERTIFICATE)?));
        let missing = || Unusable::Missing { secret: names.client_secret(), cluster: cluster.name_any() };
        if shown.as_ref().is_some_and(|facts| facts.ends_s <= now_s) {
            return Err(Unusable::Expired(names.client_secret()));
        }
        return shown.map(|facts| valid(&facts)).ok_or_else(missing);
    }
    let Some(secret) = objects.secret(&names.authority()) else {
        let kept = Kept { wanted: Authority::new(&cluster.name_any(), now_s)?, former: None, request: None };
        return Ok(keep(objects, &kept, "created the cluster's CA"));
    };
    let look = Look { objects, now_s, kept: Kept::read(secret)?, hosts: hosts(cluster, domain) };
    let members = objects.secret(&names.members_secret()).and_then(|secret| Shown::read(secret, now_s));
    let Some(members) = members else {
        let pair = look.for_members(None)?;
        return Ok(look.show(look.members(), &look.kept.trusted(), &pair, "issued the member certificate"));
    };
    if let Some(renewed) = look.renew(&members)? {
        return Ok(renewed);
    }
    if let Some(followed) = look.follow(&members)? {
        return Ok(followed);
    }
    look.rotate(&members, loaded)
}

struct Look<'a> {
    objects: &'a Objects,
    now_s: u64,
    kept: Kept,
    hosts: BTreeSet<String>,
}

impl Look<'_> {
    /// Returns an empty member Secret.
    fn members(&self) -> Secret {
        manifest::secret(&self.objects.cluster, Names::of(&self.objects.cluster).members_secret())
    }

    fn for_members(&self, like: Option<&Facts>) -> Result<Pair, rcgen::Error> {
        self.kept.sign(Subject::members(self.hosts.clone()), like, self.now_s)
    }

    fn renew(&self, members: &Shown) -> Result<Option<Next>, Unusable> {
        let is_right = !members.facts.is_due(self.now_s) && members.is_for(&self.hosts);
        // If the CA key is gone, the rotation to a new CA reissues the certificate anyway.
        if is_right || !self.kept.has_signed(&members.facts) {
            return Ok(None);
        }
        let pair = self.for_members(Some(&members.facts))?;
        Ok(Some(self.show(self.members(), &members.trusted, &pair, "renewed the member certificate")))
    }

    /// Updates the shared client Secret and the per-user Secrets to use the members' CA bundle and issuer.
    fn follow(&self, members: &Shown) -> Result<Option<Next>, Unusable> {
        let cluster = &self.objects.cluster;
        let everybody = ("client".to_owned(), manifest::secret(cluster, Names::of(cluster).client_secret()));
        let users = self.objects.users.iter().filter(|user| user.metadata.deletion_timestamp.is_none());
        let alone = users.map(|user| (user.name_any(), manifest::secret_of(cluster, user)));
        for (name, empty) in std::iter::once(everybody).chain(alone) {
            let client = self.objects.secret(&empty.name_any()).and_then(|secret| Shown::read(secret, self.now_s));
            let is_old = |client: &Shown| {
                let is_behind = client.facts.issuer != members.facts.issuer || client.facts.is_due(self.now_s);
                is_behind && self.kept.has_signed(&members.facts)
            };
            let pair = match client.filter(|client| !is_old(client)) {
                Some(client) if client.trusted == members.trusted => continue,
                Some(client) => client.pair,
                None => self.kept.sign(Subject::client(&name), Some(&members.facts), self.now_s)?,
            };
            return Ok(Some(self.show(empty, &members.trusted, &pair, "updated the client certificate and CA bundle")));
        }
        Ok(None)
    }

    fn rotate(self, members: &Shown, loaded: Option<&BTreeMap<Serial, Option<Loaded>>>) -> Result<Next, Unusable> {
        let (given, wanted) = (members.papers(), plan::Authority(self.kept.wanted.facts.fingerprint));
        if self.kept.former.is_none() && given == (Papers { trusted: BTreeSet::from([wanted]), signed_by: wanted }) {
            return self.begin(members);
        }
        let Some(loaded) = loaded else { return Ok(Next::Ask) };
        let papers = |loaded: &Loaded| {
            let is_given = loaded.shown == members.facts.fingerprint;
            is_given.then(|| Papers { trusted: loaded.trusted.clone(), signed_by: given.signed_by })
        };
        let loaded = loaded.iter().map(|(serial, loaded)| (*serial, loaded.as_ref().and_then(papers))).collect();
        let mut trusted = members.trusted.clone();
        Ok(match rotate(&Trust { wanted, given, loaded }) {
            Rotation::Trust(_) => {
                trusted.insert(wanted, self.kept.wanted.pair.certificate.clone());
                self.show(self.members(), &trusted, &members.pair, "added the new CA to the bundle")
            }
            Rotation::Await(serial) => wait(format!("{serial} to load its new certificates")),
            Rotation::Sign(_) => self.show(
                self.members(),
                &trusted,
                &self.for_members(None)?,
                "issued the member certificate from the new CA",
            ),
            Rotation::Forget(_) if !self.clients_had_time(members) => {
                wait("the grace period in which clients load their new certificates")
            }
            Rotation::Forget(old) => {
                trusted.remove(&old);
                self.show(self.members(), &trusted, &members.pair, "removed the old CA from the bundle")
            }
            Rotation::Done => {
                let kept = Kept { former: None, ..self.kept };
                keep(self.objects, &kept, "deleted the old CA")
            }
        })
    }

    /// Starts a CA rotation if one is due or requested.
    fn begin(self, members: &Shown) -> Result<Next, Unusable> {
        let Kept { wanted: former, request: last, .. } = self.kept;
        let request = request::next(&self.objects.operations, last.as_deref());
        if request.is_none() && !former.facts.is_due(self.now_s) {
            return Ok(valid(&members.facts));
        }
        let wanted = Authority::new(&self.objects.cluster.name_any(), self.now_s)?;
        let kept = Kept { wanted, former: Some(former), request: request.or(last) };
        Ok(keep(self.objects, &kept, "created a new CA"))
    }

    fn clients_had_time(&self, members: &Shown) -> bool {
        let signed_s = members.facts.begins_s + SKEW_S;
        self.now_s >= signed_s + request::client_s(&self.objects.operations, self.kept.request.as_deref())
    }

    fn show(&self, empty: Secret, trusted: &BTreeMap<plan::Authority, String>, pair: &Pair, why: &'static str) -> Next {
        write(self.objects, empty, why, |secret| secret.data = Some(data(trusted, pair)))
    }
}

fn valid(facts: &Facts) -> Next {
    Next::Rest(Standing::Valid { until_s: facts.ends_s })
}

fn wait(what: impl Into<String>) -> Next {
    Next::Rest(Standing::Rotating(what.into()))
}

fn keep(objects: &Objects, kept: &Kept, why: &'static str) -> Next {
    let empty = manifest::secret(&objects.cluster, Names::of(&objects.cluster).authority());
    write(objects, empty, why, |secret| kept.write(secret))
}

/// Updates the Secret, starting from `empty` if it does not exist. Preserves other metadata, such as labels.
fn write(objects: &Objects, empty: Secret, why: &'static str, fill: impl FnOnce(&mut Secret)) -> Next {
    let mut secret = objects.secret(&empty.name_any()).cloned().unwrap_or(empty);
    fill(&mut secret);
    Next::Write { secret: Box::new(secret), why }
}

//! Chooses the next Secret to write. The first rule that applies wins.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Secret;
use kube::ResourceExt;

use super::{
    Unusable,
    authority::{CertificateAuthority, Pair, SKEW_S, Subject},
    hosts::hosts,
    identity::{CertificateInfo, TlsIdentity, data, text},
    request,
    stored::StoredCas,
};
use crate::{
    manifest::{self, CERTIFICATE, Names},
    members::Loaded,
    observe::Objects,
    plan::{self, CertificateSet, Rotation, Serial, Trust, rotate},
    resource::{TlsMode, declared_users},
};

pub enum Next {
    /// Write this Secret. The write fails if the Secret was changed or created since it was read.
    Write { secret: Box<Secret>, reason: &'static str },
    /// Query all members for the certificates they have loaded.
    QueryMembers,
    /// No write is needed.
    Idle(CertificateState),
}

/// The status of a cluster's certificates.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateState {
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
        let cert = secret.and_then(|secret| CertificateInfo::read(&text(secret, CERTIFICATE)?));
        let missing = || Unusable::Missing { secret: names.client_secret(), cluster: cluster.name_any() };
        if cert.as_ref().is_some_and(|info| info.ends_s <= now_s) {
            return Err(Unusable::Expired(names.client_secret()));
        }
        return cert.map(|info| valid(&info)).ok_or_else(missing);
    }
    let Some(secret) = objects.secret(&names.ca_secret()) else {
        let kept =
            StoredCas { desired: CertificateAuthority::new(&cluster.name_any(), now_s)?, former: None, request: None };
        return Ok(keep(objects, &kept, "created the cluster's CA"));
    };
    let observation =
        RotationInputs { objects, now_s, stored_cas: StoredCas::read(secret)?, hosts: hosts(cluster, domain) };
    let members = objects.secret(&names.members_secret()).and_then(|secret| TlsIdentity::read(secret, now_s));
    let Some(members) = members else {
        let pair = observation.for_members(None)?;
        return Ok(observation.show(
            observation.members(),
            &observation.stored_cas.trusted(),
            &pair,
            "issued the member certificate",
        ));
    };
    if let Some(renewed) = observation.renew(&members)? {
        return Ok(renewed);
    }
    if let Some(followed) = observation.follow(&members)? {
        return Ok(followed);
    }
    observation.rotate(&members, loaded)
}

struct RotationInputs<'a> {
    objects: &'a Objects,
    now_s: u64,
    stored_cas: StoredCas,
    hosts: BTreeSet<String>,
}

impl RotationInputs<'_> {
    /// Returns an empty member Secret.
    fn members(&self) -> Secret {
        manifest::secret(&self.objects.cluster, Names::of(&self.objects.cluster).members_secret())
    }

    fn for_members(&self, like: Option<&CertificateInfo>) -> Result<Pair, rcgen::Error> {
        self.stored_cas.sign(Subject::members(self.hosts.clone()), like, self.now_s)
    }

    fn renew(&self, members: &TlsIdentity) -> Result<Option<Next>, Unusable> {
        let is_right = !members.info.is_due(self.now_s) && members.is_for(&self.hosts);
        // If the CA key is gone, the rotation to a new CA reissues the certificate anyway.
        if is_right || !self.stored_cas.has_signed(&members.info) {
            return Ok(None);
        }
        let pair = self.for_members(Some(&members.info))?;
        Ok(Some(self.show(self.members(), &members.trusted, &pair, "renewed the member certificate")))
    }

    /// Updates the shared client Secret and the per-user Secrets to use the members' CA bundle and issuer.
    fn follow(&self, members: &TlsIdentity) -> Result<Option<Next>, Unusable> {
        let cluster = &self.objects.cluster;
        let all_clients = ("client".to_owned(), manifest::secret(cluster, Names::of(cluster).client_secret()));
        let users = declared_users(&self.objects.users);
        let alone = users.into_iter().map(|(name, user)| (name, manifest::secret_of(cluster, user)));
        for (name, empty) in std::iter::once(all_clients).chain(alone) {
            let client =
                self.objects.secret(&empty.name_any()).and_then(|secret| TlsIdentity::read(secret, self.now_s));
            let is_old = |client: &TlsIdentity| {
                let is_behind = client.info.issuer != members.info.issuer || client.info.is_due(self.now_s);
                is_behind && self.stored_cas.has_signed(&members.info)
            };
            let pair = match client.filter(|client| !is_old(client)) {
                Some(client) if client.trusted == members.trusted => continue,
                Some(client) => client.pair,
                None => self.stored_cas.sign(Subject::client(&name), Some(&members.info), self.now_s)?,
            };
            return Ok(Some(self.show(empty, &members.trusted, &pair, "updated the client certificate and CA bundle")));
        }
        Ok(None)
    }

    fn rotate(
        self,
        members: &TlsIdentity,
        loaded: Option<&BTreeMap<Serial, Option<Loaded>>>,
    ) -> Result<Next, Unusable> {
        let (provided, desired) =
            (members.certificate_set(), plan::CaFingerprint(self.stored_cas.desired.info.fingerprint));
        if self.stored_cas.former.is_none()
            && provided == (CertificateSet { trusted: BTreeSet::from([desired]), signed_by: desired })
        {
            return self.begin(members);
        }
        let Some(loaded) = loaded else { return Ok(Next::QueryMembers) };
        let certs = |loaded: &Loaded| {
            let is_given = loaded.presented == members.info.fingerprint;
            is_given.then(|| CertificateSet { trusted: loaded.trusted.clone(), signed_by: provided.signed_by })
        };
        let loaded = loaded.iter().map(|(serial, loaded)| (*serial, loaded.as_ref().and_then(certs))).collect();
        let mut trusted = members.trusted.clone();
        Ok(match rotate(&Trust { desired, provided, loaded }) {
            Rotation::Trust(_) => {
                trusted.insert(desired, self.stored_cas.desired.pair.certificate.clone());
                self.show(self.members(), &trusted, &members.pair, "added the new CA to the bundle")
            }
            Rotation::Await(serial) => wait(format!("{serial} to load its new certificates")),
            Rotation::Sign(_) => self.show(
                self.members(),
                &trusted,
                &self.for_members(None)?,
                "issued the member certificate from the new CA",
            ),
            Rotation::Forget(_) if !self.client_grace_elapsed(members) => {
                wait("the grace period in which clients load their new certificates")
            }
            Rotation::Forget(old) => {
                trusted.remove(&old);
                self.show(self.members(), &trusted, &members.pair, "removed the old CA from the bundle")
            }
            Rotation::Done => {
                let kept = StoredCas { former: None, ..self.stored_cas };
                keep(self.objects, &kept, "deleted the old CA")
            }
        })
    }

    /// Starts a CA rotation if one is due or requested.
    fn begin(self, members: &TlsIdentity) -> Result<Next, Unusable> {
        let StoredCas { desired: former, request: last, .. } = self.stored_cas;
        let request = request::next(&self.objects.operations, last.as_deref());
        if request.is_none() && !former.info.is_due(self.now_s) {
            return Ok(valid(&members.info));
        }
        let desired = CertificateAuthority::new(&self.objects.cluster.name_any(), self.now_s)?;
        let kept = StoredCas { desired, former: Some(former), request: request.or(last) };
        Ok(keep(self.objects, &kept, "created a new CA"))
    }

    fn client_grace_elapsed(&self, members: &TlsIdentity) -> bool {
        let signed_s = members.info.begins_s + SKEW_S;
        self.now_s >= signed_s + request::client_s(&self.objects.operations, self.stored_cas.request.as_deref())
    }

    fn show(
        &self,
        empty: Secret,
        trusted: &BTreeMap<plan::CaFingerprint, String>,
        pair: &Pair,
        reason: &'static str,
    ) -> Next {
        write(self.objects, empty, reason, |secret| secret.data = Some(data(trusted, pair)))
    }
}

fn valid(info: &CertificateInfo) -> Next {
    Next::Idle(CertificateState::Valid { until_s: info.ends_s })
}

fn wait(description: impl Into<String>) -> Next {
    Next::Idle(CertificateState::Rotating(description.into()))
}

fn keep(objects: &Objects, kept: &StoredCas, reason: &'static str) -> Next {
    let empty = manifest::secret(&objects.cluster, Names::of(&objects.cluster).ca_secret());
    write(objects, empty, reason, |secret| kept.write(secret))
}

/// Updates the Secret, starting from `empty` if it does not exist. Preserves other metadata, such as labels.
fn write(objects: &Objects, empty: Secret, reason: &'static str, fill: impl FnOnce(&mut Secret)) -> Next {
    let mut secret = objects.secret(&empty.name_any()).cloned().unwrap_or(empty);
    fill(&mut secret);
    Next::Write { secret: Box::new(secret), reason }
}

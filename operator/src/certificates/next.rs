//! Chooses the next write that creates, renews or rotates a cluster's certificates, one Secret at a time.
//!
//! The CA Secret holds the *desired* CA, which should sign everything, and during a rotation also the *former* one.
//! All members share one Secret. It and each client Secret hold an *identity*: a certificate with its key (a [`Pair`]),
//! and a *bundle* of trusted CAs (`trusted`).
//!
//! A rotation creates a CA, adds it to the bundles, reissues the certificates from it, removes the former CA from the
//! bundles, and deletes that CA. Each change goes to the members' Secret first, and then to the client Secrets.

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
    plan::{self, CertificateSet, Rotation, Serial, Trust},
    resource::{SecretKey, TlsMode, declared_users},
};

/// How long a delivered copy that cannot be renewed holds up each of two steps of a rotation.
const COPY_WAIT_S: u64 = 15 * 60;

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
/// A member that did not respond maps to `None`. `outdated_copy` names a delivered copy that lags behind its original.
/// The users in `withheld` get no certificate.
///
/// # Errors
/// Fails if a Secret needs manual intervention.
pub fn next(
    objects: &Objects,
    domain: &str,
    now_s: u64,
    loaded: Option<&BTreeMap<Serial, Option<Loaded>>>,
    outdated_copy: Option<&str>,
    withheld: &BTreeSet<String>,
) -> Result<Next, Unusable> {
    let cluster = &objects.cluster;
    let names = Names::of(cluster);
    if cluster.spec.tls.mode == TlsMode::Secrets {
        return check_provided(objects, now_s);
    }

    // Create whatever is missing: first the CA, then the members' certificate.
    let Some(secret) = objects.secret(&names.ca_secret()) else {
        let cas =
            StoredCas { desired: CertificateAuthority::new(&cluster.name_any(), now_s)?, former: None, request: None };
        return Ok(write_cas(objects, &cas, "created the cluster's CA"));
    };

    let inputs = Inputs { objects, now_s, stored_cas: StoredCas::read(secret)?, hosts: hosts(cluster, domain) };
    let members = objects.secret(&names.members_secret()).and_then(|secret| TlsIdentity::read(secret, now_s));
    let Some(members) = members else {
        let pair = inputs.sign_for_members(None)?;
        return Ok(inputs.write_member_identity(&inputs.stored_cas.trusted(), &pair, "issued the member certificate"));
    };

    // A rotation advances only when all Secrets are up to date.
    if let Some(renewed) = inputs.renew(&members)? {
        return Ok(renewed);
    }
    if let Some(update) = inputs.update_clients(&members, withheld)? {
        return Ok(update);
    }
    inputs.rotate(&members, loaded, outdated_copy)
}

/// Checks those of the user's Secrets that the operator connects with.
fn check_provided(objects: &Objects, now_s: u64) -> Result<Next, Unusable> {
    let names = Names::of(&objects.cluster);
    let cluster = objects.cluster.name_any();
    let read = |secret: &str, key: &str| CertificateInfo::read(&text(objects.secret(secret)?, key)?);

    let secret = names.client_secret();
    let Some(info) = read(&secret, CERTIFICATE) else { return Err(Unusable::Missing { secret, cluster }) };
    if info.ends_s <= now_s {
        return Err(Unusable::Expired(secret));
    }

    let SecretKey { name: secret, key } = names.trust_source(secret);
    if read(&secret, &key).is_none() {
        return Err(Unusable::NoTrust { secret, key, cluster });
    }
    Ok(valid(&info))
}

struct Inputs<'a> {
    objects: &'a Objects,
    now_s: u64,
    stored_cas: StoredCas,
    /// The host names that the members' certificate must cover.
    hosts: BTreeSet<String>,
}

impl Inputs<'_> {
    /// Issues the members' certificate from the CA of `same_issuer_as`, or from the desired CA if that is `None`.
    fn sign_for_members(&self, same_issuer_as: Option<&CertificateInfo>) -> Result<Pair, rcgen::Error> {
        self.stored_cas.sign(Subject::members(self.hosts.clone()), same_issuer_as, self.now_s)
    }

    /// Reissues the members' certificate if it expires soon or has the wrong host names. It keeps its issuer, because
    /// only `rotate` checks that every member trusts the desired CA.
    fn renew(&self, members: &TlsIdentity) -> Result<Option<Next>, Unusable> {
        let is_current = !members.info.needs_renewal(self.now_s) && members.has_hosts(&self.hosts);
        // If the CA key is gone, the rotation to a new CA reissues the certificate anyway.
        if is_current || !self.stored_cas.has_issuer_of(&members.info) {
            return Ok(None);
        }
        let pair = self.sign_for_members(Some(&members.info))?;
        Ok(Some(self.write_member_identity(&members.trusted, &pair, "renewed the member certificate")))
    }

    /// Updates the shared client Secret and the per-user Secrets to use the members' CA bundle and issuer.
    fn update_clients(&self, members: &TlsIdentity, withheld: &BTreeSet<String>) -> Result<Option<Next>, Unusable> {
        let cluster = &self.objects.cluster;
        let shared = ("client".to_owned(), manifest::secret(cluster, Names::of(cluster).client_secret()));
        let users = declared_users(&self.objects.users).into_iter().filter(|(name, _)| !withheld.contains(name));
        let per_user = users.map(|(name, user)| (name, manifest::secret_of(cluster, user)));
        for (user_name, empty) in std::iter::once(shared).chain(per_user) {
            let client =
                self.objects.secret(&empty.name_any()).and_then(|secret| TlsIdentity::read(secret, self.now_s));
            let needs_reissue = |client: &TlsIdentity| {
                let is_behind = client.info.issuer != members.info.issuer || client.info.needs_renewal(self.now_s);
                is_behind && self.stored_cas.has_issuer_of(&members.info)
            };
            let pair = match client.filter(|client| !needs_reissue(client)) {
                Some(client) if client.trusted == members.trusted => continue,
                // Only the bundle is outdated.
                Some(client) => client.pair,
                // The certificate is missing, unusable or due to be reissued.
                None => self.stored_cas.sign(Subject::client(&user_name), Some(&members.info), self.now_s)?,
            };
            return Ok(Some(self.write_identity(
                empty,
                &members.trusted,
                &pair,
                "updated the client certificate and CA bundle",
            )));
        }
        Ok(None)
    }

    /// Takes the next step of a CA rotation. [`plan::rotate`] chooses it by comparing the desired CA, the certificates
    /// *provided* in the members' Secret, and those that each member has *loaded* from it so far.
    fn rotate(
        self,
        members: &TlsIdentity,
        loaded: Option<&BTreeMap<Serial, Option<Loaded>>>,
        outdated_copy: Option<&str>,
    ) -> Result<Next, Unusable> {
        let provided = members.certificate_set();
        let desired = plan::CaFingerprint(self.stored_cas.desired.info.fingerprint);
        let uses_only_desired_ca =
            provided == CertificateSet { trusted: BTreeSet::from([desired]), signed_by: desired };
        if self.stored_cas.former.is_none() && uses_only_desired_ca {
            return self.begin_rotation_if_due(members);
        }

        let Some(responses) = loaded else { return Ok(Next::QueryMembers) };
        // A member that presents the certificate in the Secret has that certificate's issuer, `provided.signed_by`. One
        // that presents an older certificate maps to `None`, like one that did not respond. The rotation waits for any
        // member that maps to `None`.
        let loaded_set = |response: &Loaded| {
            let presents_current = response.presented == members.info.fingerprint;
            presents_current
                .then(|| CertificateSet { trusted: response.trusted.clone(), signed_by: provided.signed_by })
        };
        let loaded =
            responses.iter().map(|(serial, response)| (*serial, response.as_ref().and_then(loaded_set))).collect();

        let step = plan::rotate(&Trust { desired, provided, loaded });
        if let Some(copy) = outdated_copy.filter(|_| self.waits_for_copies(step, members)) {
            return Ok(wait(format!("{copy} to be renewed; see the status of its ConclaveUser")));
        }

        let mut trusted = members.trusted.clone();
        Ok(match step {
            Rotation::Trust(_) => {
                trusted.insert(desired, self.stored_cas.desired.pair.certificate.clone());
                self.write_member_identity(&trusted, &members.pair, "added the new CA to the bundle")
            }
            Rotation::Await(serial) => wait(format!("{serial} to load its new certificates")),
            Rotation::Sign(_) => self.write_member_identity(
                &trusted,
                &self.sign_for_members(None)?,
                "issued the member certificate from the new CA",
            ),
            Rotation::Forget(_) if self.now_s < self.client_grace_end_s(members) => {
                wait("the grace period in which clients load their new certificates")
            }
            Rotation::Forget(old) => {
                trusted.remove(&old);
                self.write_member_identity(&trusted, &members.pair, "removed the old CA from the bundle")
            }
            Rotation::Done => {
                let cas = StoredCas { former: None, ..self.stored_cas };
                write_cas(self.objects, &cas, "deleted the old CA")
            }
        })
    }

    /// Starts a CA rotation if one is due or requested.
    fn begin_rotation_if_due(self, members: &TlsIdentity) -> Result<Next, Unusable> {
        // A request is the UID of a `rotateAuthority` operation. The CA Secret records it, so that it runs once.
        let StoredCas { desired: current, request: last_request, .. } = self.stored_cas;
        let request = request::next(&self.objects.operations, last_request.as_deref());
        if request.is_none() && !current.info.needs_renewal(self.now_s) {
            return Ok(valid(&members.info));
        }
        let desired = CertificateAuthority::new(&self.objects.cluster.name_any(), self.now_s)?;
        let cas = StoredCas { desired, former: Some(current), request: request.or(last_request) };
        Ok(write_cas(self.objects, &cas, "created a new CA"))
    }

    /// Copies need the new CA before it signs, and its certificates before the old CA goes. The wait is bounded, because
    /// no receiving namespace may keep an exposed CA in use.
    fn waits_for_copies(&self, step: Rotation, members: &TlsIdentity) -> bool {
        let since_s = match step {
            Rotation::Sign(_) => self.stored_cas.desired.info.begins_s + SKEW_S,
            Rotation::Forget(_) => self.client_grace_end_s(members),
            Rotation::Trust(_) | Rotation::Await(_) | Rotation::Done => return false,
        };
        self.now_s < since_s + COPY_WAIT_S
    }

    /// Returns when clients have had time to load their new certificates. The operator cannot ask them, so it waits
    /// for a fixed time after the members' certificate was issued.
    fn client_grace_end_s(&self, members: &TlsIdentity) -> u64 {
        // Certificates are backdated by `SKEW_S`.
        let signed_s = members.info.begins_s + SKEW_S;
        signed_s + request::client_grace_s(&self.objects.operations, self.stored_cas.request.as_deref())
    }

    fn write_member_identity(
        &self,
        trusted: &BTreeMap<plan::CaFingerprint, String>,
        pair: &Pair,
        reason: &'static str,
    ) -> Next {
        let cluster = &self.objects.cluster;
        let empty = manifest::secret(cluster, Names::of(cluster).members_secret());
        self.write_identity(empty, trusted, pair, reason)
    }

    /// `empty` is the Secret to write, without its data.
    fn write_identity(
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

fn write_cas(objects: &Objects, cas: &StoredCas, reason: &'static str) -> Next {
    let empty = manifest::secret(&objects.cluster, Names::of(&objects.cluster).ca_secret());
    write(objects, manifest::with_lifetime_of_disks(&objects.cluster, empty), reason, |secret| cas.write(secret))
}

/// Updates the Secret, starting from `empty` if it does not exist. Preserves other metadata, such as labels.
fn write(objects: &Objects, empty: Secret, reason: &'static str, fill: impl FnOnce(&mut Secret)) -> Next {
    let mut secret = objects.secret(&empty.name_any()).cloned().unwrap_or(empty);
    fill(&mut secret);
    Next::Write { secret: Box::new(secret), reason }
}

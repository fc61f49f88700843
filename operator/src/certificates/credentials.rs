//! The operator's client certificate and trusted CAs.

use super::{
    authority::{Pair, Subject},
    identity::{CertificateInfo, TlsIdentity, text},
    stored::StoredCas,
};
use crate::{
    manifest::{CERTIFICATE, KEY, Names},
    members::Credentials,
    observe::Objects,
    resource::TlsMode,
};

/// Returns `None` if TLS is disabled, or if no certificate exists yet, in which case no member is running.
#[must_use]
pub fn credentials(objects: &Objects, now_s: u64) -> Option<Credentials> {
    let (trusted, Pair { certificate, key }) = match objects.cluster.spec.tls.mode {
        TlsMode::Disabled => return None,
        TlsMode::Secrets => from_client_secret(objects)?,
        // Without access to the CA, use the client certificate.
        TlsMode::Auto => issue_for_operator(objects, now_s).or_else(|| from_client_secret(objects))?,
    };
    Some(Credentials { trusted, certificate, key, host: Names::of(&objects.cluster).shared_member_host() })
}

/// Returns the user that the operator's certificate names.
pub(crate) fn login_name(objects: &Objects, now_s: u64) -> Option<String> {
    Some(CertificateInfo::read(&credentials(objects, now_s)?.certificate)?.name)
}

/// Returns the trusted CAs in PEM format, and the certificate and key that clients share.
fn from_client_secret(objects: &Objects) -> Option<(String, Pair)> {
    let names = Names::of(&objects.cluster);
    let secret = objects.secret(&names.client_secret())?;
    let trust = names.trust_source(names.client_secret());
    Some((
        text(objects.secret(&trust.name)?, &trust.key)?,
        Pair { certificate: text(secret, CERTIFICATE)?, key: text(secret, KEY)? },
    ))
}

/// Returns the CAs that members trust, in PEM format, and a new certificate for the operator.
///
/// During a rotation, some members may not trust the new CA yet. All of them trust the CA that issued their own
/// certificate, so that CA issues the operator's too.
fn issue_for_operator(objects: &Objects, now_s: u64) -> Option<(String, Pair)> {
    let names = Names::of(&objects.cluster);
    let cas = StoredCas::read(objects.secret(&names.ca_secret())?).ok()?;
    let members = TlsIdentity::read(objects.secret(&names.members_secret())?, now_s)?;
    let pair = cas.sign(Subject::operator(), Some(&members.info), now_s).ok()?;
    Some((members.trusted.into_values().collect(), pair))
}

//! The operator's client certificate and trusted CAs.

use super::{
    authority::{Pair, Subject},
    identity::{TlsIdentity, text},
    stored::StoredCas,
};
use crate::{
    manifest::{CERTIFICATE, KEY, Names, TRUSTED},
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

fn from_client_secret(objects: &Objects) -> Option<(String, Pair)> {
    let secret = objects.secret(&Names::of(&objects.cluster).client_secret())?;
    Some((text(secret, TRUSTED)?, Pair { certificate: text(secret, CERTIFICATE)?, key: text(secret, KEY)? }))
}

/// Issues a certificate from the CA that all members trust, whichever bundle they have loaded.
fn issue_for_operator(objects: &Objects, now_s: u64) -> Option<(String, Pair)> {
    let names = Names::of(&objects.cluster);
    let cas = StoredCas::read(objects.secret(&names.ca_secret())?).ok()?;
    let members = TlsIdentity::read(objects.secret(&names.members_secret())?, now_s)?;
    let pair = cas.sign(Subject::operator(), Some(&members.info), now_s).ok()?;
    Some((members.trusted.into_values().collect(), pair))
}

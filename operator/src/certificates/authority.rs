//! Creates CAs and issues certificates.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Error, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose,
};

use super::identity::CertificateInfo;
use crate::access::{MEMBERS, ROOT};

const DAY_S: u64 = 24 * 60 * 60;
/// Certificates are backdated by this much to allow for clock skew.
pub(super) const SKEW_S: u64 = 60 * 60;
/// CA lifetime. It is long because clients may keep the CA in files that are never updated.
const CA_LIFETIME_S: u64 = 10 * 365 * DAY_S;

/// A certificate chain and its private key, in PEM format.
#[derive(Clone)]
pub(super) struct Pair {
    pub(super) certificate: String,
    pub(super) key: String,
}

/// The subject of a certificate.
pub(super) struct Subject<'n> {
    /// The user that a request without a password runs as, if auth is enabled.
    pub(super) name: &'n str,
    /// `None` for a client-only certificate.
    pub(super) hosts: Option<BTreeSet<String>>,
    pub(super) lifetime_s: u64,
}

impl<'n> Subject<'n> {
    pub(super) fn members(hosts: BTreeSet<String>) -> Self {
        Self { name: MEMBERS, hosts: Some(hosts), lifetime_s: 90 * DAY_S }
    }

    pub(super) fn client(name: &'n str) -> Self {
        Self { name, hosts: None, lifetime_s: 90 * DAY_S }
    }

    /// The user `root`, with a certificate that is issued for a single reconciliation.
    /// It is used at once, so it only has to be valid on a member whose clock is ahead.
    pub(super) fn operator() -> Self {
        Self { name: ROOT, hosts: None, lifetime_s: SKEW_S }
    }
}

pub(super) struct CertificateAuthority {
    pub(super) pair: Pair,
    pub(super) info: CertificateInfo,
    issuer: Issuer<'static, KeyPair>,
}

impl CertificateAuthority {
    /// Creates a CA with a unique name, so that a certificate's issuer name identifies its CA.
    pub(super) fn new(cluster: &str, now_s: u64) -> Result<Self, Error> {
        let params = ca_params(&format!("{cluster} {:016x}", rand::random::<u64>()), now_s);
        let key = KeyPair::generate()?;
        let certificate = params.self_signed(&key)?.pem();
        Self::read(Pair { certificate, key: key.serialize_pem() }).ok_or(Error::CouldNotParseCertificate)
    }

    pub(super) fn read(pair: Pair) -> Option<Self> {
        let info = CertificateInfo::read(&pair.certificate)?;
        let key = KeyPair::from_pem(&pair.key).ok()?;
        // The issuer's parameters can be rebuilt from the name, the only one that appears in issued certificates.
        let issuer = Issuer::new(ca_params(&info.name, info.begins_s), key);
        Some(Self { info, issuer, pair })
    }

    /// Issues a certificate. If `former` is given, it cross-signs this CA in the chain, for peers that trust only
    /// `former`.
    pub(super) fn sign(&self, subject: Subject<'_>, former: Option<&Self>, now_s: u64) -> Result<Pair, Error> {
        let mut usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if subject.hosts.is_some() {
            usages.push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        let hosts: Vec<_> = subject.hosts.into_iter().flatten().collect();
        let mut params = CertificateParams::new(hosts)?;
        set_common(&mut params, subject.name, now_s, subject.lifetime_s);
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages;

        let key = KeyPair::generate()?;
        let mut certificate = params.signed_by(&key, &self.issuer)?.pem();
        if let Some(former) = former {
            let cross_signed = ca_params(&self.info.name, now_s).signed_by(self.issuer.key(), &former.issuer)?;
            certificate += &cross_signed.pem();
        }
        Ok(Pair { certificate, key: key.serialize_pem() })
    }
}

/// Returns the parameters of a CA certificate.
fn ca_params(name: &str, now_s: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    set_common(&mut params, name, now_s, CA_LIFETIME_S);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn set_common(params: &mut CertificateParams, name: &str, now_s: u64, lifetime_s: u64) {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    params.not_before = at(now_s.saturating_sub(SKEW_S)).into();
    params.not_after = at(now_s + lifetime_s).into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
}

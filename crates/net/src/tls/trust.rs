//! Verifies certificate chains as Go does.
//!
//! etcd operators rely on two differences from rustls's defaults: an expired CA certifies nothing, and a certificate
//! that is itself trusted needs no issuer, whether or not it is a CA.
//!
//! webpki also rejects some leaf certificates that Go accepts, so it is always given a rewritten copy: a [`Leaf`].

use std::{collections::BTreeSet, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, OtherError, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, TrustAnchor, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use webpki::{EndEntityCert, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage, anchor_from_trusted_cert};

use super::{
    certificate::CertificateInfo,
    error::{InvalidCertificate, TlsError},
    files::File,
    leaf::{Leaf, OverOriginal},
    loaded::BuiltConfig,
    verify::CertificateRules,
};
use crate::reload::Live;

/// The CAs of a trusted file. They reload on their own, so that a broken certificate or key cannot keep a CA trusted.
pub(super) type TrustedCas = Arc<Live<BuiltConfig<Trust>>>;

/// A set of trusted certificates.
#[derive(Debug)]
pub(super) struct Trust {
    anchors: Vec<(TrustAnchor<'static>, CertificateInfo)>,
    /// The same certificates in DER. A peer that presents one of them needs no issuer.
    pinned: BTreeSet<Vec<u8>>,
    /// Their subjects, which tell a client which certificate to present.
    names: Vec<DistinguishedName>,
    provider: Arc<CryptoProvider>,
}

/// The role in which a certificate is presented.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CertificateRole {
    ByServer,
    ByClient,
}

impl ExtendedKeyUsageValidator for CertificateRole {
    fn validate(&self, usages: KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        // The object identifier of `anyExtendedKeyUsage`, which permits both roles.
        const ANY_USAGE: [usize; 5] = [2, 5, 29, 37, 0];
        let required = if *self == Self::ByServer { KeyUsage::server_auth() } else { KeyUsage::client_auth() };
        match required.validate(usages) {
            Err(webpki::Error::RequiredEkuNotFoundContext(found))
                if found.present.iter().any(|id| *id == ANY_USAGE) =>
            {
                Ok(())
            }
            result => result,
        }
    }
}

impl Trust {
    /// Loads the CAs from `file`, or else from the system.
    pub(super) fn load(file: Option<&File>, provider: Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let certificates = match file {
            Some(file) => file.ca_certificates()?,
            None => rustls_native_certs::load_native_certs().certs,
        };
        Self::of(&certificates, file, provider)
    }

    /// Like [`Self::load`], and loads `file` again whenever it changes.
    pub(super) fn follow(file: Option<File>, provider: Arc<CryptoProvider>) -> Result<TrustedCas, TlsError> {
        let paths = file.iter().map(|file| file.path.clone()).collect();
        let load = move || -> Result<_, TlsError> {
            let provider = Arc::clone(&provider);
            let Some(file) = &file else {
                return Ok(BuiltConfig { config: Arc::new(Self::load(None, provider)?), certificates: Vec::new() });
            };
            let cas = file.ca_certificates()?;
            let config = Arc::new(Self::of(&cas, Some(file), provider)?);
            Ok(BuiltConfig { config, certificates: file.describe(&cas, /* is_ca */ true)? })
        };
        Live::new("TLS", paths, load).map(Arc::new)
    }

    /// Trusts `certificates`. An unusable one is an error in `file`, or is skipped if that is `None`.
    pub(super) fn of(
        certificates: &[CertificateDer<'_>],
        file: Option<&File>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, TlsError> {
        let mut anchors = Vec::new();
        for certificate in certificates {
            let reason = match (anchor_from_trusted_cert(certificate), CertificateInfo::read(certificate)) {
                (Ok(anchor), Ok(info)) => {
                    anchors.push((anchor.to_owned(), info));
                    continue;
                }
                (Err(error), _) => error.to_string(),
                (_, Err(error)) => error.to_string(),
            };
            // An invalid certificate in the user's file is an error. One from the system is skipped, as is customary.
            if let Some(file) = file {
                return Err(file.fail(reason));
            }
        }

        let names = anchors.iter().map(|(anchor, _)| DistinguishedName::in_sequence(&anchor.subject)).collect();
        let pinned = certificates.iter().map(|certificate| certificate.to_vec()).collect();
        Ok(Self { anchors, pinned, names, provider })
    }

    /// Whether every certificate that `other` trusts is trusted here too.
    pub(super) fn includes(&self, other: &Self) -> bool {
        self.pinned.is_superset(&other.pinned)
    }

    /// Whether the chain of an earlier handshake is trusted, as of that handshake.
    pub(super) fn still_accepts(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        handshake_time: UnixTime,
        role: CertificateRole,
    ) -> bool {
        // A CA may have been renewed with the same key since, so its validity may begin later.
        let had_not_expired =
            |ca: &CertificateInfo| !matches!(ca.check_time(handshake_time), Err(InvalidCertificate::Expired { .. }));
        self.check_with(had_not_expired, certificate, intermediates, handshake_time, role).is_ok()
    }

    fn check(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        role: CertificateRole,
    ) -> Result<(), rustls::Error> {
        self.check_with(|ca| ca.check_time(now).is_ok(), certificate, intermediates, now, role)
    }

    /// Uses only the CAs for which `is_valid` holds.
    fn check_with(
        &self,
        is_valid: impl Fn(&CertificateInfo) -> bool,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        role: CertificateRole,
    ) -> Result<(), rustls::Error> {
        if self.pinned.contains(&certificate[..]) {
            let info = CertificateInfo::read(certificate).map_err(rejection)?;
            info.check_time(now).map_err(rejection)?;
            let fits = if role == CertificateRole::ByServer { info.for_servers } else { info.for_clients };
            return if fits { Ok(()) } else { Err(CertificateError::InvalidPurpose.into()) };
        }

        // A trusted certificate that is not a CA stands only for itself.
        let valid = self.anchors.iter().filter(|(_, info)| info.is_ca && is_valid(info));
        let anchors: Vec<_> = valid.map(|(anchor, _)| anchor.clone()).collect();
        let leaf = Leaf::new(certificate)?;
        // The issuer signed the original certificate, so each algorithm is wrapped to verify that instead of the copy.
        let algorithms = self.provider.signature_verification_algorithms.all.iter();
        let algorithms: Vec<_> = algorithms.map(|algorithm| OverOriginal(&leaf, *algorithm)).collect();
        let algorithms: Vec<_> = algorithms.iter().map(|algorithm| algorithm as _).collect();
        let end_entity = EndEntityCert::try_from(&leaf.der).map_err(to_rustls_error)?;
        end_entity
            .verify_for_usage(&algorithms, &anchors, intermediates, now, role, None, None)
            .map_err(to_rustls_error)?;
        Ok(())
    }
}

/// rustls prints the inner error with `Debug`, so it gets only the text.
fn rejection(error: InvalidCertificate) -> rustls::Error {
    let reason = error.to_string();
    CertificateError::Other(OtherError(Arc::from(Box::<dyn std::error::Error + Send + Sync>::from(reason)))).into()
}

/// Maps the error so that the peer receives a specific alert.
fn to_rustls_error(error: webpki::Error) -> rustls::Error {
    use webpki::Error;
    match error {
        Error::CertExpired { .. } => CertificateError::Expired.into(),
        Error::CertNotValidYet { .. } => CertificateError::NotValidYet.into(),
        Error::UnknownIssuer => CertificateError::UnknownIssuer.into(),
        Error::CertNotValidForName(_) => CertificateError::NotValidForName.into(),
        Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose.into(),
        error => CertificateError::Other(OtherError(Arc::new(error))).into(),
    }
}

/// Verifies clients. The name and revocation rules run inside the handshake, so that a rejected client receives an alert.
pub(super) struct Clients {
    pub(super) trust: Arc<Trust>,
    pub(super) rules: Arc<CertificateRules>,
    pub(super) mandatory: bool,
}

impl std::fmt::Debug for Clients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.trust.fmt(f)
    }
}

impl ClientCertVerifier for Clients {
    fn client_auth_mandatory(&self) -> bool {
        self.mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trust.names
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        self.trust.check(certificate, intermediates, now, CertificateRole::ByClient)?;
        self.rules.check(&[std::slice::from_ref(certificate), intermediates].concat()).map_err(rejection)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            &Leaf::new(certificate)?.der,
            signed,
            &self.trust.provider.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            &Leaf::new(certificate)?.der,
            signed,
            &self.trust.provider.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Verifies server certificates.
#[derive(Debug)]
pub(super) enum Servers {
    Trusted(Arc<Trust>),
    /// Accepts any certificate, but still verifies that the server holds its key.
    Any(Arc<CryptoProvider>),
}

impl Servers {
    fn provider(&self) -> &CryptoProvider {
        match self {
            Self::Trusted(trust) => &trust.provider,
            Self::Any(provider) => provider,
        }
    }
}

impl ServerCertVerifier for Servers {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if let Self::Trusted(trust) = self {
            trust.check(certificate, intermediates, now, CertificateRole::ByServer)?;
            let leaf = Leaf::new(certificate)?;
            let end_entity = EndEntityCert::try_from(&leaf.der).map_err(to_rustls_error)?;
            end_entity.verify_is_valid_for_subject_name(name).map_err(to_rustls_error)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(
            message,
            &Leaf::new(certificate)?.der,
            signed,
            &self.provider().signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(
            message,
            &Leaf::new(certificate)?.der,
            signed,
            &self.provider().signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::time::{Duration, SystemTime};

    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 60 * 60);

    /// The validity is given in days since 1970.
    fn params(is_ca: bool, (first, last): (u32, u32)) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.not_before = (SystemTime::UNIX_EPOCH + DAY * first).into();
        params.not_after = (SystemTime::UNIX_EPOCH + DAY * last).into();
        params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
        params
    }

    #[test]
    fn an_open_connection_outlives_the_expiry_and_the_renewal_of_its_certificates() {
        let [ca_key, other_key, leaf_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
        let issuer = Issuer::new(params(true, (1, 20)), &ca_key);
        let leaf = params(false, (5, 15)).signed_by(&leaf_key, &issuer).unwrap();
        let handshake_time = UnixTime::since_unix_epoch(DAY * 10);

        for (case, key, validity, expected) in [
            ("both have expired since", &ca_key, (1, 20), true),
            ("the CA was renewed since", &ca_key, (18, 40), true),
            ("the CA had expired", &ca_key, (1, 9), false),
            ("another CA has the same name", &other_key, (1, 20), false),
        ] {
            let ca = params(true, validity).self_signed(key).unwrap();
            let trust = Trust::of(&[ca.der().clone()], None, Arc::new(crate::tls::crypto_provider())).unwrap();
            assert_eq!(
                trust.still_accepts(leaf.der(), &[], handshake_time, CertificateRole::ByClient),
                expected,
                "{case}"
            );
        }
    }
}

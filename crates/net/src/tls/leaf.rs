//! Presents to webpki the end-entity certificates that Go accepts and webpki does not.
//!
//! webpki rejects a leaf of X.509 version 1 or 2, with `CA:TRUE`, or with critical policies. None of these affects what a leaf
//! identifies. So webpki gets a copy without them, and still builds the path and checks times, usages and name constraints. The
//! issuer's signature is verified over the original bytes.

use rustls::{
    CertificateError,
    pki_types::{AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm},
};

use super::der::{self, SEQUENCE};

const VERSION_3: &[u8] = &[der::INTEGER, 1, 2];
const EXTENSIONS: u8 = 0xa3;
/// Encoded identifiers of `basicConstraints` and `certificatePolicies`.
const DROPPED_EXTENSIONS: [&[u8]; 2] = [&[6, 3, 0x55, 0x1d, 19], &[6, 3, 0x55, 0x1d, 32]];

#[derive(Debug)]
pub(super) struct Leaf<'a> {
    /// The rewritten certificate.
    pub(super) der: CertificateDer<'static>,
    rewritten_body: Vec<u8>,
    signed_body: &'a [u8],
}

impl<'a> Leaf<'a> {
    pub(super) fn new(certificate: &'a [u8]) -> Result<Self, rustls::Error> {
        Self::rewrite(certificate).ok_or(CertificateError::BadEncoding.into())
    }

    /// Copies the certificate as version 3, without the unique identifiers and [`DROPPED_EXTENSIONS`]. Returns `None`
    /// if it is malformed. The layout is this (RFC 5280, 4.1), where `?` marks an optional field:
    ///
    /// ```text
    /// certificate = SEQUENCE { body, signature algorithm, signature }
    /// body        = SEQUENCE { version?, six required fields, issuer's ID?, subject's ID?, extensions? }
    /// ```
    ///
    /// Versions 1 to 3 are encoded as 0 to 2. A body without a version has version 1.
    fn rewrite(mut certificate: &'a [u8]) -> Option<Self> {
        // Each `take` consumes its input, so only the signature remains after the body.
        let mut signature = der::take(&mut certificate, SEQUENCE)?;
        let signed_body = der::take_encoded(&mut signature)?;
        let mut fields = der::take(&mut &*signed_body, SEQUENCE)?;
        let version = der::take(&mut fields, der::FIELD_0).unwrap_or(&[der::INTEGER, 1, 0]);

        let mut body = der::encode(der::FIELD_0, VERSION_3);
        // Serial number, algorithm, issuer, validity, subject and public key.
        for _ in 0..6 {
            body.extend(der::take_encoded(&mut fields)?);
        }
        // Skip the issuer's and the subject's unique ID, which have these tags, if they are present.
        for unique_identifier in [0x81, 0x82] {
            der::take(&mut fields, unique_identifier);
        }

        if version == VERSION_3
            && let Some(mut field) = der::take(&mut fields, EXTENSIONS)
        {
            let mut extensions = der::take(&mut field, SEQUENCE)?;
            let mut kept = Vec::new();
            while !extensions.is_empty() {
                let extension = der::take(&mut extensions, SEQUENCE)?;
                if !DROPPED_EXTENSIONS.iter().any(|id| extension.starts_with(id)) {
                    kept.extend(der::encode(SEQUENCE, extension));
                }
            }
            body.extend(der::encode(EXTENSIONS, &der::encode(SEQUENCE, &kept)));
        }

        let rewritten_body = der::encode(SEQUENCE, &body);
        let der = der::encode(SEQUENCE, &[&rewritten_body, signature].concat()).into();
        let is_valid = certificate.is_empty() && fields.is_empty() && matches!(version, [der::INTEGER, 1, 0..=2]);
        is_valid.then_some(Self { der, rewritten_body, signed_body })
    }
}

/// An algorithm that verifies the leaf's original bytes when it is given the rewritten ones.
///
/// The rewritten body has no `basicConstraints`, so it can never pass as an intermediate certificate.
#[derive(Debug)]
pub(super) struct OverOriginal<'a>(pub(super) &'a Leaf<'a>, pub(super) &'a dyn SignatureVerificationAlgorithm);

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let Self(leaf, algorithm) = self;
        let message = if message == leaf.rewritten_body { leaf.signed_body } else { message };
        algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.1.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.1.signature_alg_id()
    }
}

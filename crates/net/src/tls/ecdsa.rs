//! The ECDSA cases that the `ring` crate lacks: P-521, SHA-512, and private keys stored without their public half.

use std::fmt;

use p521::ecdsa::signature::{Signer as _, hazmat::PrehashVerifier as _};
use rustls::{
    SignatureAlgorithm, SignatureScheme,
    pki_types::{AlgorithmIdentifier, SubjectPublicKeyInfoDer, alg_id},
    sign::{Signer, SigningKey, public_key_to_spki},
};

use super::der;

#[derive(Clone, Copy, Debug)]
pub(super) enum Curve {
    P256,
    P384,
    P521,
}

/// Evaluates `$body` with `$module` naming the `ecdsa` module of the curve's crate.
macro_rules! with_curve {
    ($curve:expr, $module:ident => $body:expr) => {
        match $curve {
            Curve::P256 => {
                use p256::ecdsa as $module;
                $body
            }
            Curve::P384 => {
                use p384::ecdsa as $module;
                $body
            }
            Curve::P521 => {
                use p521::ecdsa as $module;
                $body
            }
        }
    };
}

impl Curve {
    pub(super) fn id(self) -> AlgorithmIdentifier {
        match self {
            Self::P256 => alg_id::ECDSA_P256,
            Self::P384 => alg_id::ECDSA_P384,
            Self::P521 => alg_id::ECDSA_P521,
        }
    }

    /// Extends a big-endian number to the size of the curve's scalars.
    fn pad(self, number: &[u8]) -> Vec<u8> {
        [&vec![0; self.scalar_bytes().saturating_sub(number.len())], number].concat()
    }

    fn scalar_bytes(self) -> usize {
        match self {
            Self::P256 => 32,
            Self::P384 => 48,
            Self::P521 => 66,
        }
    }

    /// Verifies a DER signature over `hash`.
    pub(super) fn verify(self, public_key: &[u8], hash: &[u8], signature: &[u8]) -> Option<()> {
        let signature = der::integer_pair(signature)?.map(|number| self.pad(number)).concat();
        with_curve!(self, curve => {
            let key = curve::VerifyingKey::from_sec1_bytes(public_key).ok()?;
            key.verify_prehash(hash, &curve::Signature::from_slice(&signature).ok()?).ok()
        })
    }
}

#[derive(Clone)]
pub(super) struct PrivateKey {
    curve: Curve,
    scalar: Vec<u8>,
    public_point: Vec<u8>,
}

impl PrivateKey {
    /// Reads SEC 1 or PKCS #8. The curve follows from the key's size; the caller compares the result with the certificate.
    pub(super) fn from_der(der: &[u8]) -> Option<Self> {
        let (scalar, _) = der::ec_pair(der)?;
        let curve =
            [Curve::P256, Curve::P384, Curve::P521].into_iter().find(|curve| scalar.len() <= curve.scalar_bytes())?;
        let scalar = curve.pad(&scalar);
        let compress = false;
        let public_point = with_curve!(curve, module => {
            module::SigningKey::from_slice(&scalar).ok()?.verifying_key().to_sec1_point(compress).as_bytes().to_vec()
        });
        Some(Self { curve, scalar, public_point })
    }
}

impl fmt::Debug for PrivateKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PrivateKey").field("curve", &self.curve).finish_non_exhaustive()
    }
}

impl SigningKey for PrivateKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        offered.contains(&self.scheme()).then(|| Box::new(self.clone()) as _)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(public_key_to_spki(&self.curve.id(), &self.public_point))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl Signer for PrivateKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let signature = with_curve!(self.curve, curve => {
            let signed = curve::SigningKey::from_slice(&self.scalar).and_then(|key| key.try_sign(message));
            signed.map(|signature: curve::Signature| signature.to_bytes().to_vec())
        });
        let signature = signature.map_err(|error| rustls::Error::General(error.to_string()))?;
        let numbers: Vec<_> = signature.chunks(self.curve.scalar_bytes()).flat_map(der::encode_integer).collect();
        Ok(der::encode(der::SEQUENCE, &numbers))
    }

    fn scheme(&self) -> SignatureScheme {
        match self.curve {
            Curve::P256 => SignatureScheme::ECDSA_NISTP256_SHA256,
            Curve::P384 => SignatureScheme::ECDSA_NISTP384_SHA384,
            Curve::P521 => SignatureScheme::ECDSA_NISTP521_SHA512,
        }
    }
}

//! All of etcd's JWT signing methods, and their keys.

use std::{
    fmt, fs, io,
    path::{Path, PathBuf},
};

use conclave_net::tls::der;
use p521::ecdsa::{
    Signature as P521Signature, SigningKey as P521Key, VerifyingKey as P521Public,
    signature::{Signer as _, Verifier as _},
};
use ring::{
    digest::{SHA256, digest},
    hmac,
    rand::SystemRandom,
    signature::{
        self, EcdsaKeyPair, Ed25519KeyPair, KeyPair as _, RsaKeyPair, UnparsedPublicKey, VerificationAlgorithm,
    },
};

use crate::JwtConfig;

/// Why the keys cannot be loaded. The messages that start with `auth:` are etcd's.
#[derive(Debug)]
pub(super) enum KeyError {
    UnknownMethod,
    Missing,
    Mismatch,
    Read { path: PathBuf, error: io::Error },
    PrivateNotPem,
    InvalidPrivate { method: Method, reason: String },
    UnreadablePublic,
    InvalidPublic { reason: String },
}

impl fmt::Display for KeyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownMethod => write!(f, "auth: invalid auth signature method"),
            Self::Missing => write!(f, "auth: missing key data"),
            Self::Mismatch => write!(f, "auth: public and private keys don't match"),
            Self::Read { path, error } => write!(f, "{}: {error}", path.display()),
            Self::PrivateNotPem => write!(f, "the private key is not in a PEM file"),
            Self::InvalidPrivate { method, reason } => {
                write!(f, "the private key is not valid for {}: {reason}", method.name())
            }
            Self::UnreadablePublic => write!(f, "the public key cannot be read"),
            Self::InvalidPublic { reason } => write!(f, "invalid public key: {reason}"),
        }
    }
}

impl std::error::Error for KeyError {}

/// Length of a P-521 private key.
const P521_BYTES: usize = 66;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Hs256,
    Hs384,
    Hs512,
    Rs256,
    Rs384,
    Rs512,
    Ps256,
    Ps384,
    Ps512,
    Es256,
    Es384,
    Es512,
    EdDsa,
}

impl Method {
    pub(super) const ALL: [Self; 13] = [
        Self::Hs256,
        Self::Hs384,
        Self::Hs512,
        Self::Rs256,
        Self::Rs384,
        Self::Rs512,
        Self::Ps256,
        Self::Ps384,
        Self::Ps512,
        Self::Es256,
        Self::Es384,
        Self::Es512,
        Self::EdDsa,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Hs256 => "HS256",
            Self::Hs384 => "HS384",
            Self::Hs512 => "HS512",
            Self::Rs256 => "RS256",
            Self::Rs384 => "RS384",
            Self::Rs512 => "RS512",
            Self::Ps256 => "PS256",
            Self::Ps384 => "PS384",
            Self::Ps512 => "PS512",
            Self::Es256 => "ES256",
            Self::Es384 => "ES384",
            Self::Es512 => "ES512",
            Self::EdDsa => "EdDSA",
        }
    }

    /// Whether an `alg` field means this method. Newer issuers call EdDSA by its curve.
    pub(crate) fn is_named(self, name: &str) -> bool {
        name == self.name() || (self == Self::EdDsa && name == "Ed25519")
    }
}

type RsaPadding = &'static dyn signature::RsaEncoding;
type Verification = &'static dyn VerificationAlgorithm;

pub(crate) struct Keys {
    method: Method,
    private: Option<Private>,
    public: Public,
    id: KeyId,
}

/// Tells apart the keys that verify tokens. It stays the same when a file is rewritten with the same key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeyId([u8; 8]);

impl KeyId {
    fn of(key: &[u8]) -> Self {
        Self(*digest(&SHA256, key).as_ref().first_chunk().expect("SHA-256 has 32 bytes"))
    }
}

/// Omits the digest, against which a secret could be guessed.
impl fmt::Debug for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyId")
    }
}

enum Private {
    Secret(hmac::Key),
    Rsa(RsaKeyPair, RsaPadding),
    Ec(EcdsaKeyPair),
    /// `ring` lacks this curve.
    P521(Box<P521Key>),
    Ed(Ed25519KeyPair),
}

enum Public {
    /// HMAC verifies with the signing secret, whose bytes follow.
    Secret(hmac::Key, Vec<u8>),
    Ring(Verification, Vec<u8>),
    P521(Box<P521Public>),
}

impl Keys {
    pub(super) fn load(config: &JwtConfig) -> Result<Self, KeyError> {
        let method = Method::ALL.into_iter().find(|method| method.name() == config.sign_method);
        let method = method.ok_or(KeyError::UnknownMethod)?;
        let file = |path: &Path| fs::read(path).map_err(|error| KeyError::Read { path: path.to_owned(), error });
        let private = config.private_key.as_deref().map(file).transpose()?.filter(|file| !file.is_empty());
        let public = config.public_key.as_deref().map(file).transpose()?.filter(|file| !file.is_empty());
        Self::new(method, private.as_deref(), public.as_deref())
    }

    /// Parses the contents of the key files.
    pub(super) fn new(method: Method, private: Option<&[u8]>, public: Option<&[u8]>) -> Result<Self, KeyError> {
        let secret = |algorithm| {
            let bytes = private.ok_or(KeyError::Missing)?;
            let key = hmac::Key::new(algorithm, bytes);
            let public = Public::Secret(key.clone(), bytes.to_vec());
            Ok(Self { method, private: Some(Private::Secret(key)), public, id: KeyId::of(bytes) })
        };
        match method {
            Method::Hs256 => return secret(hmac::HMAC_SHA256),
            Method::Hs384 => return secret(hmac::HMAC_SHA384),
            Method::Hs512 => return secret(hmac::HMAC_SHA512),
            _ => {}
        }

        // The public key comes from its own file or from the private key. If there are both, they must agree.
        let private = private.map(|file| read_private(method, file)).transpose()?;
        let configured = public.map(|file| read_public(file).ok_or(KeyError::UnreadablePublic)).transpose()?;
        let derived = private.as_ref().map(|(_, public)| public.clone());
        if let (Some(configured), Some(derived)) = (&configured, &derived)
            && configured != derived
        {
            return Err(KeyError::Mismatch);
        }
        let public = derived.or(configured).ok_or(KeyError::Missing)?;
        let id = KeyId::of(&public);
        Ok(Self { method, private: private.map(|(private, _)| private), public: verifying_key(method, public)?, id })
    }

    /// Takes a public key in the format of [`read_public`]. Returns `None` for a method with a shared secret.
    pub(crate) fn verifying(method: Method, public: Vec<u8>) -> Option<Self> {
        let id = KeyId::of(&public);
        Some(Self { method, private: None, public: verifying_key(method, public).ok()?, id })
    }

    pub(super) fn id(&self) -> KeyId {
        self.id
    }

    /// Whether a half-written copy of the file of `whole` could give these keys. Any text is a valid secret, whereas half
    /// of a PEM file is no key.
    pub(super) fn may_be_part_of(&self, whole: &Self) -> bool {
        matches!((&self.public, &whole.public), (Public::Secret(_, part), Public::Secret(_, all)) if all.starts_with(part))
    }

    pub(super) fn method(&self) -> Method {
        self.method
    }

    /// Returns `None` if there is no private key.
    pub(super) fn sign(&self, message: &[u8]) -> Option<Vec<u8>> {
        let rng = SystemRandom::new();
        match self.private.as_ref()? {
            Private::Secret(key) => Some(hmac::sign(key, message).as_ref().to_vec()),
            Private::Rsa(key, padding) => {
                let mut signature = vec![0; key.public().modulus_len()];
                key.sign(*padding, &rng, message, &mut signature).ok()?;
                Some(signature)
            }
            Private::Ec(key) => Some(key.sign(&rng, message).ok()?.as_ref().to_vec()),
            Private::P521(key) => {
                let signature: P521Signature = key.sign(message);
                Some(signature.to_bytes().to_vec())
            }
            Private::Ed(key) => Some(key.sign(message).as_ref().to_vec()),
        }
    }

    pub(super) fn verify(&self, message: &[u8], signature: &[u8]) -> bool {
        match &self.public {
            Public::Secret(key, _) => hmac::verify(key, message, signature).is_ok(),
            Public::Ring(algorithm, key) => UnparsedPublicKey::new(*algorithm, key).verify(message, signature).is_ok(),
            Public::P521(key) => {
                P521Signature::from_slice(signature).is_ok_and(|signature| key.verify(message, &signature).is_ok())
            }
        }
    }
}

/// Parses an asymmetric private key. Also returns its public key, in the format of [`read_public`].
fn read_private(method: Method, file: &[u8]) -> Result<(Private, Vec<u8>), KeyError> {
    let invalid = |reason: &dyn fmt::Display| KeyError::InvalidPrivate { method, reason: reason.to_string() };
    let text = std::str::from_utf8(file).map_err(|error| invalid(&error))?;
    let (label, der) = der::pem(text, "PRIVATE KEY").ok_or(KeyError::PrivateNotPem)?;

    let rsa = |padding: RsaPadding| {
        let key = if label == "RSA PRIVATE KEY" { RsaKeyPair::from_der(&der) } else { RsaKeyPair::from_pkcs8(&der) };
        let key = key.map_err(|error| invalid(&error))?;
        let public = key.public().as_ref().to_vec();
        Ok((Private::Rsa(key, padding), public))
    };
    let ec = |algorithm| {
        let (private, public) = der::ec_pair(&der).ok_or_else(|| invalid(&"not an EC key"))?;
        let public = public.ok_or_else(|| invalid(&"the file does not include the public key"))?;
        let rng = SystemRandom::new();
        let key = EcdsaKeyPair::from_private_key_and_public_key(algorithm, &private, &public, &rng);
        Ok((Private::Ec(key.map_err(|error| invalid(&error))?), public))
    };

    match method {
        Method::Hs256 | Method::Hs384 | Method::Hs512 => Err(invalid(&"this method uses a shared secret")),
        Method::Rs256 => rsa(&signature::RSA_PKCS1_SHA256),
        Method::Rs384 => rsa(&signature::RSA_PKCS1_SHA384),
        Method::Rs512 => rsa(&signature::RSA_PKCS1_SHA512),
        Method::Ps256 => rsa(&signature::RSA_PSS_SHA256),
        Method::Ps384 => rsa(&signature::RSA_PSS_SHA384),
        Method::Ps512 => rsa(&signature::RSA_PSS_SHA512),
        Method::Es256 => ec(&signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        Method::Es384 => ec(&signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        Method::Es512 => {
            let (private, _) = der::ec_pair(&der).ok_or_else(|| invalid(&"not an EC key"))?;
            // A shorter key from another curve would otherwise be zero-padded and accepted.
            if private.len() != P521_BYTES {
                return Err(invalid(&"wrong elliptic curve"));
            }
            let key = P521Key::from_slice(&private).map_err(|error| invalid(&error))?;
            let public = key.verifying_key().to_sec1_point(/* compress */ false).as_bytes().to_vec();
            Ok((Private::P521(Box::new(key)), public))
        }
        Method::EdDsa => {
            let key = Ed25519KeyPair::from_pkcs8_maybe_unchecked(&der).map_err(|error| invalid(&error))?;
            let public = key.public_key().as_ref().to_vec();
            Ok((Private::Ed(key), public))
        }
    }
}

/// Extracts the raw key from a public key or certificate file.
fn read_public(file: &[u8]) -> Option<Vec<u8>> {
    let text = std::str::from_utf8(file).ok()?;
    if let Some((_, der)) = der::pem(text, "CERTIFICATE") {
        return der::certified_key(&der);
    }
    let (label, der) = der::pem(text, "PUBLIC KEY")?;
    if label == "RSA PUBLIC KEY" { Some(der) } else { der::subject_key(&der) }
}

fn verifying_key(method: Method, key: Vec<u8>) -> Result<Public, KeyError> {
    let algorithm: Verification = match method {
        Method::Hs256 | Method::Hs384 | Method::Hs512 => return Err(KeyError::Missing),
        Method::Rs256 => &signature::RSA_PKCS1_2048_8192_SHA256,
        Method::Rs384 => &signature::RSA_PKCS1_2048_8192_SHA384,
        Method::Rs512 => &signature::RSA_PKCS1_2048_8192_SHA512,
        Method::Ps256 => &signature::RSA_PSS_2048_8192_SHA256,
        Method::Ps384 => &signature::RSA_PSS_2048_8192_SHA384,
        Method::Ps512 => &signature::RSA_PSS_2048_8192_SHA512,
        Method::Es256 => &signature::ECDSA_P256_SHA256_FIXED,
        Method::Es384 => &signature::ECDSA_P384_SHA384_FIXED,
        Method::Es512 => {
            let key = P521Public::from_sec1_bytes(&key)
                .map_err(|error| KeyError::InvalidPublic { reason: error.to_string() })?;
            return Ok(Public::P521(Box::new(key)));
        }
        Method::EdDsa => &signature::ED25519,
    };
    Ok(Public::Ring(algorithm, key))
}

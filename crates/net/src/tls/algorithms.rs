//! The signature algorithms accepted in certificates and TLS handshakes.
//!
//! Certificates that work with etcd must work here, but Go verifies more algorithms than the `ring` crate does. So
//! [`SUPPORTED`], which is given to rustls, lists ring's algorithms (`stock`) and adds two implementations:
//!
//! - [`Ecdsa`], for the curve P-521, and for SHA-512 with any curve.
//! - [`Rsa`], for keys of at least 1024 bits that are too short for ring, which needs 2048.

use ring::digest::{self, SHA256, SHA384, SHA512, digest};
use rustls::{
    SignatureScheme as Scheme,
    crypto::WebPkiSupportedAlgorithms,
    pki_types::{AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id},
};
use webpki::ring as stock;
use x509_parser::num_bigint::BigUint;

use super::{der, ecdsa::Curve};

type Algorithm = &'static dyn SignatureVerificationAlgorithm;
type Hash = &'static digest::Algorithm;

const MIN_RSA_MODULUS_BITS: u64 = 1024;
const MIN_STOCK_RSA_MODULUS_BYTES: usize = 2048 / 8;
/// The last byte of every PSS encoding.
const PSS_TRAILER: u8 = 0xbc;

static P256_SHA512: Algorithm = &Ecdsa { curve: Curve::P256, hash_function: &SHA512, id: alg_id::ECDSA_SHA512 };
static P384_SHA512: Algorithm = &Ecdsa { curve: Curve::P384, hash_function: &SHA512, id: alg_id::ECDSA_SHA512 };
static P521_SHA256: Algorithm = &Ecdsa { curve: Curve::P521, hash_function: &SHA256, id: alg_id::ECDSA_SHA256 };
static P521_SHA384: Algorithm = &Ecdsa { curve: Curve::P521, hash_function: &SHA384, id: alg_id::ECDSA_SHA384 };
static P521_SHA512: Algorithm = &Ecdsa { curve: Curve::P521, hash_function: &SHA512, id: alg_id::ECDSA_SHA512 };
static PKCS1_SHA256: Algorithm =
    &Rsa { stock: stock::RSA_PKCS1_2048_8192_SHA256, hash_function: &SHA256, padding: Padding::Pkcs1 { hash_arc: 1 } };
static PKCS1_SHA384: Algorithm =
    &Rsa { stock: stock::RSA_PKCS1_2048_8192_SHA384, hash_function: &SHA384, padding: Padding::Pkcs1 { hash_arc: 2 } };
static PKCS1_SHA512: Algorithm =
    &Rsa { stock: stock::RSA_PKCS1_2048_8192_SHA512, hash_function: &SHA512, padding: Padding::Pkcs1 { hash_arc: 3 } };
static PSS_SHA256: Algorithm =
    &Rsa { stock: stock::RSA_PSS_2048_8192_SHA256_LEGACY_KEY, hash_function: &SHA256, padding: Padding::Pss };
static PSS_SHA384: Algorithm =
    &Rsa { stock: stock::RSA_PSS_2048_8192_SHA384_LEGACY_KEY, hash_function: &SHA384, padding: Padding::Pss };
static PSS_SHA512: Algorithm =
    &Rsa { stock: stock::RSA_PSS_2048_8192_SHA512_LEGACY_KEY, hash_function: &SHA512, padding: Padding::Pss };

pub(super) static SUPPORTED: WebPkiSupportedAlgorithms = WebPkiSupportedAlgorithms {
    all: &[
        stock::ECDSA_P256_SHA256,
        stock::ECDSA_P256_SHA384,
        P256_SHA512,
        stock::ECDSA_P384_SHA256,
        stock::ECDSA_P384_SHA384,
        P384_SHA512,
        P521_SHA256,
        P521_SHA384,
        P521_SHA512,
        stock::ED25519,
        PSS_SHA256,
        PSS_SHA384,
        PSS_SHA512,
        PKCS1_SHA256,
        PKCS1_SHA384,
        PKCS1_SHA512,
        stock::RSA_PKCS1_2048_8192_SHA256_ABSENT_PARAMS,
        stock::RSA_PKCS1_2048_8192_SHA384_ABSENT_PARAMS,
        stock::RSA_PKCS1_2048_8192_SHA512_ABSENT_PARAMS,
    ],
    // TLS 1.3 uses the first algorithm of a scheme. In TLS 1.2 a scheme does not fix the curve.
    mapping: &[
        (Scheme::ECDSA_NISTP384_SHA384, &[stock::ECDSA_P384_SHA384, stock::ECDSA_P256_SHA384, P521_SHA384]),
        (Scheme::ECDSA_NISTP256_SHA256, &[stock::ECDSA_P256_SHA256, stock::ECDSA_P384_SHA256, P521_SHA256]),
        (Scheme::ECDSA_NISTP521_SHA512, &[P521_SHA512, P256_SHA512, P384_SHA512]),
        (Scheme::ED25519, &[stock::ED25519]),
        (Scheme::RSA_PSS_SHA512, &[PSS_SHA512]),
        (Scheme::RSA_PSS_SHA384, &[PSS_SHA384]),
        (Scheme::RSA_PSS_SHA256, &[PSS_SHA256]),
        (Scheme::RSA_PKCS1_SHA512, &[PKCS1_SHA512]),
        (Scheme::RSA_PKCS1_SHA384, &[PKCS1_SHA384]),
        (Scheme::RSA_PKCS1_SHA256, &[PKCS1_SHA256]),
    ],
};

#[derive(Debug)]
struct Ecdsa {
    curve: Curve,
    hash_function: Hash,
    id: AlgorithmIdentifier,
}

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        self.curve.verify(key, digest(self.hash_function, message).as_ref(), signature).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.curve.id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.id
    }
}

/// Uses ring's algorithm, except for keys that are too short for it.
#[derive(Debug)]
struct Rsa {
    stock: Algorithm,
    hash_function: Hash,
    padding: Padding,
}

#[derive(Debug)]
enum Padding {
    /// `hash_arc` is the last number of the hash function's object identifier.
    Pkcs1 {
        hash_arc: u8,
    },
    Pss,
}

impl SignatureVerificationAlgorithm for Rsa {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let [modulus, exponent] = der::integer_pair(key).ok_or(InvalidSignature)?;
        if modulus.len() >= MIN_STOCK_RSA_MODULUS_BYTES {
            return self.stock.verify_signature(key, message, signature);
        }

        // RFC 8017, sections 8.1.2 and 8.2.2. All values are public, so timing does not matter.
        let [n, e, s] = [modulus, exponent, signature].map(BigUint::from_bytes_be);
        let are_both_odd = n.bit(0) && e.bit(0);
        // As in Go, the exponent must be above 1 and fit an `i32`.
        let is_exponent_in_range = (2..=31).contains(&e.bits());
        let key_is_valid = n.bits() >= MIN_RSA_MODULUS_BITS && are_both_odd && is_exponent_in_range;
        if !key_is_valid || signature.len() != modulus.len() || s >= n {
            return Err(InvalidSignature);
        }

        let encoded = s.modpow(&e, &n);
        let hash = digest(self.hash_function, message);
        let is_valid = match self.padding {
            Padding::Pkcs1 { hash_arc } => encoded == pkcs1_encoding(hash_arc, hash.as_ref(), modulus.len()),
            // A PSS encoding has one bit less than the modulus.
            Padding::Pss => is_pss_encoding(&encoded, n.bits() as usize - 1, &hash),
        };
        is_valid.then_some(()).ok_or(InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.stock.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.stock.signature_alg_id()
    }
}

/// Returns the `length` bytes, as a number, that a valid PKCS #1 v1.5 signature of `hash` decodes to (RFC 8017, section
/// 9.2): `00 01`, `ff` as padding, `00`, and then the hash with its algorithm in DER.
fn pkcs1_encoding(hash_arc: u8, hash: &[u8], length: usize) -> BigUint {
    // The object identifier 2.16.840.1.101.3.4.2.`hash_arc`, followed by NULL parameters.
    let algorithm = der::encode(der::SEQUENCE, &[6, 9, 0x60, 0x86, 0x48, 1, 0x65, 3, 4, 2, hash_arc, 5, 0]);
    let info = der::encode(der::SEQUENCE, &[algorithm, der::encode(der::BYTES, hash)].concat());

    let header = vec![0, 1];
    let separator = vec![0];
    let padding = vec![0xff; length - header.len() - separator.len() - info.len()];
    BigUint::from_bytes_be(&[header, padding, separator, info].concat())
}

/// Returns whether `encoded` is a PSS encoding of `hash` in `bits` bits, with a salt as long as the hash (RFC 8017,
/// section 9.1.2). The RFC calls the block `DB` and the seed `H`:
///
/// ```text
/// encoding = (block XOR mask) | seed | trailer
/// block    = zeros | 01 | salt
/// seed     = digest(eight zeros | hash | salt)
/// ```
fn is_pss_encoding(encoded: &BigUint, bits: usize, hash: &digest::Digest) -> bool {
    let algorithm = hash.algorithm();
    let length = bits.div_ceil(8);
    let hash_length = hash.as_ref().len();
    // The salt and the seed, plus the `01` and the trailer.
    let min_length = 2 * hash_length + 2;
    if encoded.bits() > bits as u64 || length < min_length {
        return false;
    }

    // Convert to big-endian bytes, with leading zeros up to `length`.
    let mut bytes = encoded.to_bytes_le();
    bytes.resize(length, 0);
    bytes.reverse();
    let trailer = bytes.pop();
    let (block, seed) = bytes.split_at_mut(length - hash_length - 1);

    // Remove the mask, which consists of the digests of the seed with a counter (MGF1).
    for (counter, chunk) in (0_u32..).zip(block.chunks_mut(hash_length)) {
        let mask = digest(algorithm, &[&*seed, &counter.to_be_bytes()].concat());
        chunk.iter_mut().zip(mask.as_ref()).for_each(|(byte, mask)| *byte ^= mask);
    }
    // Clear the leading bits that are not part of the encoding.
    block[0] &= 0xff >> (8 * length - bits);

    let (padding, salt) = block.split_at(block.len() - hash_length);
    let is_padding_valid = matches!(padding, [zeros @ .., 1] if zeros.iter().all(|byte| *byte == 0));
    trailer == Some(PSS_TRAILER)
        && is_padding_valid
        && digest(algorithm, &[&[0; 8], hash.as_ref(), salt].concat()).as_ref() == seed
}

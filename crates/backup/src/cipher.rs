//! Authenticated encryption of backup objects: AES-256-GCM over segments, using the STREAM construction (Hoang,
//! Reyhanitabar, Rogaway and Vizár, CRYPTO 2015, section 7).
//!
//! ```text
//! header    `CNCLVENC`, u32 version, 8-byte key ID, 32 random bytes
//! segment   64 KiB (the last may be shorter), 16-byte tag
//! nonce     3 zeros, u64 segment number (big-endian), 1 for the last segment and otherwise 0
//! ```
//!
//! Each object's key is derived with HKDF-SHA256, salted with its header, so no nonce is used twice with one key. The
//! nonces are not stored. As in `ring`, to *seal* is to encrypt, and to *open* is to verify and decrypt.

use std::{fmt, path::Path, sync::Arc};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::{Bytes, BytesMut};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, Nonce},
    hkdf::{HKDF_SHA256, Salt},
    hmac,
};

use crate::BackupError;

/// The magic string and the format version, 1.
const MAGIC: &[u8; 12] = b"CNCLVENC\x01\0\0\0";
const KEY_ID_BYTES: usize = 8;
const SALT_BYTES: usize = 32;
const HEADER_BYTES: usize = MAGIC.len() + KEY_ID_BYTES + SALT_BYTES;
const SEGMENT_BYTES: usize = 64 << 10;

type Key = [u8; 32];

/// The first key encrypts, and any key decrypts. With no keys, data is unchanged.
#[derive(Clone, Default)]
pub struct Keys(Arc<[Key]>);

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys", self.0.len())
    }
}

/// A decryption error.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum DecryptError {
    #[error("this version does not support its encryption format")]
    Format,
    #[error("it was encrypted with a key that --encryption-key-file does not have")]
    Key,
    #[error("it was altered or truncated after it was encrypted")]
    Altered,
}

impl Keys {
    /// Reads one base64 key per line.
    pub fn read(file: &Path) -> Result<Self, BackupError> {
        let invalid = |reason: &dyn fmt::Display| {
            BackupError::invalid_option(format!("--encryption-key-file {}: {reason}", file.display()))
                .hint("`head -c 32 /dev/urandom | base64` makes a key. Keep a copy away from the cluster.")
        };
        let text = conclave_wire::text::read(file).map_err(|error| invalid(&error))?;
        let keys: Option<Arc<[Key]>> =
            text.split_whitespace().map(|key| STANDARD.decode(key).ok()?.try_into().ok()).collect();
        keys.filter(|keys| !keys.is_empty()).map(Self).ok_or_else(|| invalid(&"each line must be 32 bytes in base64"))
    }

    pub(super) fn are_set(&self) -> bool {
        !self.0.is_empty()
    }

    pub(super) fn sealer(&self) -> Sealer {
        self.sealer_with_salt(rand::random())
    }

    fn sealer_with_salt(&self, salt: [u8; SALT_BYTES]) -> Sealer {
        let head = self.0.first().map_or_else(Vec::new, |key| [&MAGIC[..], &key_id(key), &salt].concat());
        Sealer { segments: self.0.first().map(|key| Segments::new(key, &head)), head, pending: BytesMut::new() }
    }

    pub(super) fn opener(&self) -> Opener {
        Opener { keys: self.clone(), segments: None, pending: BytesMut::new() }
    }
}

/// Identifies a key in the header without revealing it.
fn key_id(key: &Key) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), MAGIC).as_ref()[..KEY_ID_BYTES].to_vec()
}

/// One object's derived key, and the number of its next segment.
struct Segments {
    key: LessSafeKey,
    number: u64,
}

impl Segments {
    fn new(key: &Key, head: &[u8]) -> Self {
        let secret = Salt::new(HKDF_SHA256, head).extract(key);
        let object_key = secret.expand(&[], &AES_256_GCM).expect("a key is no longer than one digest");
        Self { key: LessSafeKey::new(object_key.into()), number: 0 }
    }

    /// Removes segments of `size` bytes from `pending`, and returns each with its nonce.
    ///
    /// The nonce says whether a segment is the object's last, which is known only in the call with `is_last`. Earlier
    /// calls therefore leave the final segment in `pending`, even if it is full.
    fn split(&mut self, pending: &mut BytesMut, size: usize, is_last: bool) -> Vec<(Nonce, BytesMut)> {
        let segments_followed_by_data = pending.len().saturating_sub(1) / size;
        let count = segments_followed_by_data + usize::from(is_last);
        let segment = |_| {
            let segment = pending.split_to(size.min(pending.len()));
            let is_last_segment = pending.is_empty();
            let nonce = segment_nonce(self.number, is_last_segment);
            self.number += 1;
            (nonce, segment)
        };
        (0..count).map(segment).collect()
    }
}

/// Binds a segment to its position, so that reordering or truncating the segments makes decryption fail.
fn segment_nonce(number: u64, is_last: bool) -> Nonce {
    let mut nonce = [0_u8; 12];
    let [_, _, _, number_bytes @ .., last_flag] = &mut nonce;
    *number_bytes = number.to_be_bytes();
    *last_flag = u8::from(is_last);
    Nonce::assume_unique_for_key(nonce)
}

/// Encrypts one object.
pub(super) struct Sealer {
    /// `None` without keys, in which case the data passes through unchanged.
    segments: Option<Segments>,
    /// The header. It is empty once the first call has emitted it.
    head: Vec<u8>,
    pending: BytesMut,
}

impl Sealer {
    /// Encrypts a whole object.
    pub(super) fn seal_whole(mut self, bytes: Bytes) -> Bytes {
        self.seal(bytes, true)
    }

    /// Encrypts the next bytes. `is_last` marks the last call.
    pub(super) fn seal(&mut self, bytes: Bytes, is_last: bool) -> Bytes {
        let Some(segments) = &mut self.segments else { return bytes };
        self.pending.extend_from_slice(&bytes);
        let mut out = std::mem::take(&mut self.head);
        for (nonce, mut segment) in segments.split(&mut self.pending, SEGMENT_BYTES, is_last) {
            let tag = segments.key.seal_in_place_separate_tag(nonce, Aad::empty(), &mut segment);
            out.extend_from_slice(&segment);
            out.extend_from_slice(tag.expect("a segment is not too long").as_ref());
        }
        out.into()
    }
}

/// Decrypts one object. Truncation is detected only at the end.
pub(super) struct Opener {
    keys: Keys,
    /// Set once the header has been read. It stays `None` without keys.
    segments: Option<Segments>,
    pending: BytesMut,
}

impl Opener {
    /// Decrypts a whole object.
    pub(super) fn open_whole(mut self, bytes: Bytes) -> Result<Bytes, DecryptError> {
        self.open(bytes, true)
    }

    /// Decrypts the next bytes. The first call must include the whole header.
    pub(super) fn open(&mut self, mut bytes: Bytes, is_last: bool) -> Result<Bytes, DecryptError> {
        let segments = match &mut self.segments {
            Some(segments) => segments,
            None if !self.keys.are_set() => return Ok(bytes),
            None => {
                let head = bytes.split_to(HEADER_BYTES.min(bytes.len()));
                let after_magic = head.strip_prefix(MAGIC).ok_or(DecryptError::Format)?;
                let key =
                    self.keys.0.iter().find(|key| after_magic.starts_with(&key_id(key))).ok_or(DecryptError::Key)?;
                self.segments.insert(Segments::new(key, &head))
            }
        };

        self.pending.extend_from_slice(&bytes);
        let mut out = Vec::with_capacity(self.pending.len());
        for (nonce, mut segment) in segments.split(&mut self.pending, SEGMENT_BYTES + MAX_TAG_LEN, is_last) {
            out.extend_from_slice(
                segments.key.open_in_place(nonce, Aad::empty(), &mut segment).map_err(|_| DecryptError::Altered)?,
            );
        }
        Ok(out.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(keys: &[Key], sealed: &[u8]) -> Result<Vec<u8>, DecryptError> {
        let (mut opener, mut all) = (Keys(keys.into()).opener(), Vec::new());
        // Chunks do not line up with segments. An empty chunk marks the end.
        for chunk in sealed.chunks(50_000).chain([&[][..]]) {
            all.extend(opener.open(Bytes::copy_from_slice(chunk), chunk.is_empty())?);
        }
        Ok(all)
    }

    /// An independent implementation of the documented format produced the golden file.
    #[test]
    fn the_format_is_the_documented_one() {
        let sealed = Keys([[1; 32]].into()).sealer_with_salt([2; 32]).seal("hello".into(), true);
        assert_eq!(STANDARD.encode(sealed), include_str!("golden/encrypted").trim());
    }

    #[test]
    fn decryption_needs_the_complete_object_and_the_right_key() {
        let (key, other, whole) = ([1; 32], [2; 32], SEGMENT_BYTES + MAX_TAG_LEN);
        for length in [0, 1, SEGMENT_BYTES, SEGMENT_BYTES + 1, 3 * SEGMENT_BYTES] {
            let (plain, mut sealer) = (vec![7; length], Keys([key, other].into()).sealer());
            let sealed = [sealer.seal(plain.clone().into(), false), sealer.seal(Bytes::new(), true)].concat();
            assert_eq!(open(&[other, key], &sealed), Ok(plain));
            assert_eq!(open(&[other], &sealed), Err(DecryptError::Key));

            // Flip a bit, or cut the object off, at every byte of the header and twice per segment.
            for at in (0..HEADER_BYTES).chain((HEADER_BYTES..sealed.len()).step_by(whole / 2)) {
                let mut altered = sealed.clone();
                altered[at] ^= 1;
                assert!(open(&[key], &altered).is_err() && open(&[key], &sealed[..at]).is_err(), "{at} of {length}");
            }

            // Swap the first two segments, if both are full.
            let mut swapped = sealed;
            if let Some(two) = swapped.get_mut(HEADER_BYTES..HEADER_BYTES + 2 * whole) {
                two.rotate_left(whole);
                assert_eq!(open(&[key], &swapped), Err(DecryptError::Altered));
            }
        }
    }
}

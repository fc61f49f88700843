//! Simple tokens: random letters, a dot, and the index of the log entry that issued the token.
//!
//! The format is etcd's with more letters: 24 from an alphabet of 52 give 136 bits. Only their hash is proposed and
//! stored.

use conclave_state::auth::TokenHash;
use conclave_storage::types::LogIndex;
use rand::seq::IndexedRandom;
use ring::digest::{SHA256, digest};

const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
const LENGTH: usize = 24;

/// The random part of a new token, and its hash.
pub(crate) fn draw() -> (String, TokenHash) {
    let mut rng = rand::rng();
    let letter = |_| char::from(*LETTERS.choose(&mut rng).expect("the alphabet is not empty"));
    let random: String = (0..LENGTH).map(letter).collect();
    let hash = hash(random.as_bytes());
    (random, hash)
}

/// Formats the token for the entry at `index`.
pub(crate) fn format_token(random: &str, index: LogIndex) -> String {
    format!("{random}.{}", index.0)
}

/// Returns a token's hash and index, or `None` if it is malformed.
pub(crate) fn parse(token: &[u8]) -> Option<(TokenHash, LogIndex)> {
    let (random, index) = std::str::from_utf8(token).ok()?.split_once('.')?;
    // `parse` would accept a sign.
    if !index.bytes().all(|digit| digit.is_ascii_digit()) {
        return None;
    }
    let index = index.parse().ok()?;
    Some((hash(random.as_bytes()), LogIndex(index)))
}

fn hash(random: &[u8]) -> TokenHash {
    digest(&SHA256, random).as_ref().try_into().expect("SHA-256 has 32 bytes")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_parses_to_its_hash_and_index() {
        let (random, hash) = draw();
        assert_eq!((random.len(), random == draw().0), (LENGTH, false));
        assert_eq!(parse(format_token(&random, LogIndex(17)).as_bytes()), Some((hash, LogIndex(17))));
        for bad in ["", ".", "abc", "abc.", "abc.x", "abc.+1", "abc.1.2", "abc.99999999999999999999", "abc. 1"] {
            assert_eq!(parse(bad.as_bytes()), None, "{bad}");
        }
        assert_eq!(parse(b"\xff.1"), None);
    }
}

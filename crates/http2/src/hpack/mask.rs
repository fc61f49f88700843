//! Rewrites an invalid `:authority` in an encoded header block.

use http::uri::Authority;

use super::{decode, encode};

/// Index of `:authority` in the static table.
const AUTHORITY: usize = 1;

/// Returns `block` with an invalid literal `:authority` replaced by dashes, or `None` if it has none.
///
/// The replacement has the same decoded length, so both ends keep evicting the same dynamic table entries.
pub(crate) fn mask_authority(block: &[u8]) -> Option<Vec<u8>> {
    let mut rest = block;
    loop {
        // The first bits give the kind of entry (RFC 7541, 6). In the order of the arms: an indexed field, a literal
        // that enters the table, a table size update, and any other literal.
        let (prefix_bits, is_literal) = match rest.first()? {
            0x80.. => (7, false),
            0x40..0x80 => (6, true),
            0x20..0x40 => (5, false),
            ..0x20 => (4, true),
        };
        let index = decode::integer(&mut rest, prefix_bits)?;
        if !is_literal {
            continue;
        }

        // A literal's name is a table index, or a string if that index is 0. Its value follows.
        let is_authority = match index {
            0 => decode::string(&mut rest)? == ":authority",
            index => index == AUTHORITY,
        };
        let before = &block[..block.len() - rest.len()];
        let value = decode::string(&mut rest)?;
        if is_authority {
            if Authority::try_from(&value[..]).is_ok() {
                return None;
            }
            let mut masked = before.to_vec();
            encode::integer(0, 7, value.len(), &mut masked);
            masked.resize(masked.len() + value.len(), b'-');
            masked.extend_from_slice(rest);
            return Some(masked);
        }
    }
}

//! Header compression (RFC 7541).
//!
//! # Invariants
//!
//! - Each direction has a dynamic table, of which both ends keep a copy. The copies stay equal only if every header
//!   block is processed, in the order in which it is sent.

mod decode;
mod encode;
mod field;
mod huffman;
mod mask;

pub(crate) use decode::Decoder;
pub(crate) use encode::Encoder;
pub(crate) use field::{Field, FieldKind};
pub(crate) use mask::mask_authority;

/// Default dynamic table size, in bytes as defined in section 4.1.
const TABLE_BYTES: usize = 4_096;
/// Index of the newest entry of a dynamic table.
const FIRST_DYNAMIC: usize = field::STATIC_ENTRIES + 1;

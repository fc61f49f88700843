//! The Huffman code of RFC 7541, appendix B. It is canonical (ordered by length, then symbol), so the code lengths
//! define it.
//!
//! The codes of one length are consecutive numbers. To get the first code of the next length, add 1 to the last code
//! and append a zero bit. For example, the 5-bit codes are `00000` to `01001`, so the 6-bit codes start at `010100`.

use std::sync::LazyLock;

/// Code length in bits for each byte and for EOS.
const LENGTHS: [u8; 257] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28,
    28, 28, 28, 6, 10, 10, 12, 13, 6, 8, 11, 10, 10, 8, 11, 8, 6, 6, 6, 5, 5, 5, 6, 6, 6, 6, 6, 6, 6, 7, 8, 15, 6, 12,
    10, 13, 6, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 7, 8, 7, 8, 13, 19, 13, 14, 6, 15, 5, 6,
    5, 6, 5, 6, 6, 6, 5, 7, 7, 6, 6, 6, 5, 6, 7, 6, 5, 5, 6, 7, 7, 7, 7, 7, 15, 11, 14, 13, 28, 20, 22, 20, 20, 22, 22,
    22, 23, 22, 23, 23, 23, 23, 23, 24, 23, 24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24, 22, 21, 20,
    22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23, 21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25, 19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28,
    27, 27, 27, 20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23, 26, 27, 26, 26, 27, 27, 27, 27, 27, 28,
    27, 27, 27, 27, 27, 26, 30,
];

/// The codes of one length.
struct CodeGroup {
    bits: u32,
    first_code: u32,
    /// `symbols[i]` has the code `first_code + i`. A symbol is a byte, or 256 for EOS (end of string).
    symbols: Vec<usize>,
}

/// Shortest first.
static CODE_GROUPS: LazyLock<Vec<CodeGroup>> = LazyLock::new(|| {
    let mut next_code = 0;
    let group = |bits: u32| {
        let symbols: Vec<_> = (0..LENGTHS.len()).filter(|symbol| u32::from(LENGTHS[*symbol]) == bits).collect();
        let first_code = next_code << 1;
        next_code = first_code + symbols.len() as u32;
        (!symbols.is_empty()).then_some(CodeGroup { bits, first_code, symbols })
    };
    (1..=30).filter_map(group).collect()
});

/// Returns `None` if the input contains EOS, or its padding is not at most seven one bits (section 5.2).
pub(super) fn decode(mut coded: &[u8]) -> Option<Vec<u8>> {
    let mut out = Vec::with_capacity(coded.len() * 8 / 5);
    // Left-aligned bit buffer and its length.
    let mut buffer = 0_u64;
    let mut buffered_bits = 0;
    loop {
        while buffered_bits <= 56
            && let Some(byte) = coded.split_off_first()
        {
            buffer |= u64::from(*byte) << (56 - buffered_bits);
            buffered_bits += 8;
        }

        // Try each length, shortest first, until the leading bits of the buffer are one of that length's codes.
        let found = CODE_GROUPS.iter().take_while(|group| group.bits <= buffered_bits).find_map(|group| {
            let code = (buffer >> (64 - group.bits)) as u32;
            Some((group.bits, *group.symbols.get((code - group.first_code) as usize)?))
        });
        let Some((bits, symbol)) = found else {
            // No whole code is left, so the remaining bits must be padding.
            return (buffered_bits < 8 && buffer.leading_ones() == buffered_bits).then_some(out);
        };
        out.push(u8::try_from(symbol).ok()?);
        buffer <<= bits;
        buffered_bits -= bits;
    }
}

//! Line-oriented input, which reads the same with CRLF or a byte order mark as without.
//!
//! Lines from the standard input and edited values can hold any bytes, so they are not decoded as text.

pub(crate) const BOM: &[u8] = "\u{feff}".as_bytes();

/// Returns a line without its ending and without a leading byte order mark, which concatenated files have on any line.
pub(crate) fn content(line: &[u8]) -> &[u8] {
    let line = line.strip_prefix(BOM).unwrap_or(line);
    line.strip_suffix(b"\r\n").or_else(|| line.strip_suffix(b"\n")).unwrap_or(line)
}

/// Removes the byte order mark and the CRLF endings that an editor added. Those of the `original` are kept.
pub(crate) fn without_editor_additions(original: &[u8], edited: &[u8]) -> Vec<u8> {
    let edited = if original.starts_with(BOM) { edited } else { edited.strip_prefix(BOM).unwrap_or(edited) };
    if original.windows(2).any(|pair| pair == b"\r\n") {
        return edited.to_vec();
    }
    (0..edited.len()).filter(|at| !edited[*at..].starts_with(b"\r\n")).map(|at| edited[at]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_framing_is_removed() {
        for line in [" a\rb ", " a\rb \n", " a\rb \r\n", "\u{feff} a\rb \r\n"] {
            assert_eq!(content(line.as_bytes()), b" a\rb ");
        }
        let windows = "\u{feff}a\r\nb\r\n".as_bytes();
        assert_eq!(without_editor_additions(b"a\n", windows), b"a\nb\n");
        assert_eq!(without_editor_additions("\u{feff}a\r\n".as_bytes(), windows), windows);
    }
}

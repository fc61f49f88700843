//! Turns the bytes of a file that a person wrote into text.
//!
//! This is here because every program, and the client library, depends on this crate.

use std::{fs, io, path::Path};

/// Decodes UTF-8, or UTF-16 if a byte order mark selects that. The text keeps its line ends, but not the mark.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] if the bytes are malformed.
pub fn decode(bytes: &[u8]) -> io::Result<String> {
    let (text, _, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    if is_malformed {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "the file is not UTF-8 or UTF-16 text"));
    }
    Ok(text.into_owned())
}

/// Reads a whole file, and [decodes](decode) it.
///
/// # Errors
/// Fails if the file cannot be read or is malformed. The error does not name the path.
pub fn read(path: impl AsRef<Path>) -> io::Result<String> {
    decode(&fs::read(path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_encoding_that_editors_save_gives_the_same_text() -> io::Result<()> {
        let text = "name: é\r\n";
        let marked = format!("\u{feff}{text}");
        let little_endian: Vec<_> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big_endian: Vec<_> = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();

        for bytes in [text.as_bytes(), marked.as_bytes(), &little_endian, &big_endian] {
            assert_eq!(decode(bytes)?, text);
        }
        Ok(())
    }

    #[test]
    fn malformed_bytes_are_refused() {
        // Latin-1, a truncated UTF-16 unit, and half of a surrogate pair.
        for bytes in [&b"caf\xe9"[..], b"\xff\xfea", b"\xff\xfe\x00\xd8"] {
            assert_eq!(decode(bytes).map_err(|error| error.kind()), Err(io::ErrorKind::InvalidData));
        }
    }
}

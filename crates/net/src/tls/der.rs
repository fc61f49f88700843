//! A minimal reader and writer of DER and PEM, for loading keys and rewriting certificates.
//!
//! A DER value is a tag byte, a length and the content. A length below 128 takes one byte. A longer one is written as
//! `0x80 + n`, followed by `n` big-endian bytes. The content of a `SEQUENCE` is further values, so a parser calls
//! `take` once for each field. The readers return `None` for malformed input.

pub(crate) const INTEGER: u8 = 0x02;
/// ASN.1's `BIT STRING`.
pub(crate) const BITS: u8 = 0x03;
/// ASN.1's `OCTET STRING`.
pub(crate) const BYTES: u8 = 0x04;
pub(crate) const SEQUENCE: u8 = 0x30;
/// The context-specific tags `[0]` and `[1]`, which mark optional fields.
pub(crate) const FIELD_0: u8 = 0xa0;
pub(crate) const FIELD_1: u8 = 0xa1;

/// Returns the full label and content of the first PEM block whose label ends in `label`.
pub fn pem(file: &str, label: &str) -> Option<(String, Vec<u8>)> {
    // The parser would mistake the text before a blank line for headers.
    let text = file.lines().filter(|line| !line.trim().is_empty()).collect::<Vec<_>>().join("\n");
    let mut blocks = text.match_indices("-----BEGIN ").filter_map(|(at, _)| pem::parse(&text[at..]).ok());
    let block = blocks.find(|block| block.tag().ends_with(label))?;
    Some((block.tag().to_owned(), block.into_contents()))
}

/// Returns the content of the next value and advances `rest` past it. If the value has another tag, returns `None` and
/// leaves `rest` unchanged, so a caller can skip an optional field by ignoring the result.
pub(crate) fn take<'a>(rest: &mut &'a [u8], tag: u8) -> Option<&'a [u8]> {
    let (&found, after) = rest.split_first()?;
    let (&first, after) = after.split_first()?;
    let (length, after) = match first {
        0..=0x7f => (usize::from(first), after),
        // In the long form, the low bits count the length bytes that follow. Three suffice for any key.
        0x81..=0x83 => {
            let (bytes, after) = after.split_at_checked(usize::from(first & 0x0f))?;
            (bytes.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)), after)
        }
        _ => return None,
    };
    let (value, after) = after.split_at_checked(length)?;
    if found != tag {
        return None;
    }
    *rest = after;
    Some(value)
}

/// Takes the next value off `rest`, including its tag and length.
pub(super) fn take_encoded<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let before = *rest;
    take(rest, *before.first()?)?;
    Some(&before[..before.len() - rest.len()])
}

/// Encodes a value with its tag and length.
#[must_use]
pub fn encode(tag: u8, value: &[u8]) -> Vec<u8> {
    let length = value.len().to_be_bytes();
    let leading_zero_bytes = value.len().leading_zeros() as usize / 8;
    match &length[leading_zero_bytes..] {
        [] => vec![tag, 0],
        &[short @ ..0x80] => [&[tag, short], value].concat(),
        long => [&[tag, 0x80 | long.len() as u8], long, value].concat(),
    }
}

/// Encodes an unsigned big-endian number.
#[must_use]
pub fn encode_integer(number: &[u8]) -> Vec<u8> {
    let mut value: Vec<_> = number.iter().copied().skip_while(|byte| *byte == 0).collect();
    // DER integers are signed and never empty.
    if value.first().is_none_or(|first| *first >= 0x80) {
        value.insert(0, 0);
    }
    encode(INTEGER, &value)
}

/// Decodes a sequence of two unsigned numbers: an ECDSA signature or an RSA public key. Only canonical DER is accepted.
pub(super) fn integer_pair(der: &[u8]) -> Option<[&[u8]; 2]> {
    let mut rest = take(&mut &*der, SEQUENCE)?;
    let pair = [take(&mut rest, INTEGER)?, take(&mut rest, INTEGER)?];
    let is_canonical = encode(SEQUENCE, &pair.map(encode_integer).concat()) == der;
    is_canonical.then(|| pair.map(|number| number.strip_prefix(&[0]).unwrap_or(number)))
}

/// Extracts the key from a SubjectPublicKeyInfo.
pub fn subject_key(der: &[u8]) -> Option<Vec<u8>> {
    let mut rest = der;
    let mut info = take(&mut rest, SEQUENCE)?;
    let _algorithm = take(&mut info, SEQUENCE)?;
    // The first byte counts unused bits and must be 0.
    take(&mut info, BITS)?.strip_prefix(&[0]).map(<[u8]>::to_vec)
}

/// Extracts a certificate's public key. As in etcd, nothing else is checked.
pub fn certified_key(der: &[u8]) -> Option<Vec<u8>> {
    let mut rest = der;
    let mut certificate = take(&mut rest, SEQUENCE)?;
    let mut body = take(&mut certificate, SEQUENCE)?;
    let _version = take(&mut body, FIELD_0);
    let _serial_number = take(&mut body, INTEGER)?;
    for _algorithm_issuer_validity_subject in 0..4 {
        take(&mut body, SEQUENCE)?;
    }
    subject_key(body)
}

/// Extracts the private and public parts of an RFC 5915 EC key, optionally wrapped in PKCS #8.
pub fn ec_pair(der: &[u8]) -> Option<(Vec<u8>, Option<Vec<u8>>)> {
    let mut rest = der;
    let mut key = take(&mut rest, SEQUENCE)?;
    let _version = take(&mut key, INTEGER)?;
    if take(&mut key, SEQUENCE).is_some() {
        // Only PKCS #8 has an algorithm identifier here. The EC key follows it.
        return ec_pair(take(&mut key, BYTES)?);
    }
    let private = take(&mut key, BYTES)?.to_vec();
    let _curve = take(&mut key, FIELD_0);
    let public = take(&mut key, FIELD_1).and_then(|mut field| take(&mut field, BITS)?.strip_prefix(&[0]));
    Some((private, public.map(<[u8]>::to_vec)))
}

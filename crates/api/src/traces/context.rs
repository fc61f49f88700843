//! Parses the caller's W3C Trace Context from request metadata.

use http::HeaderMap;

/// The caller's trace is being recorded.
pub(super) const SAMPLED: u32 = 1;
/// OTLP's additional flags: whether the parent is remote is known, and the parent is remote.
pub(super) const HAS_IS_REMOTE: u32 = 1 << 8;
pub(super) const IS_REMOTE: u32 = 1 << 9;

/// The longest `tracestate` that every participant has to pass on.
const MAX_TRACESTATE_BYTES: usize = 512;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Context {
    pub(super) trace_id: [u8; 16],
    /// The caller's span ID.
    pub(super) span_id: Vec<u8>,
    pub(super) sampled: bool,
    /// Vendor data, propagated unparsed.
    pub(super) state: String,
}

impl Context {
    /// Returns `None` if the context is missing or invalid. A new trace may then start here.
    pub(super) fn read(headers: &HeaderMap) -> Option<Self> {
        let parent = headers.get("traceparent")?.as_bytes();
        let mut parts = parent.splitn(5, |byte| *byte == b'-');
        let [version] = hexadecimal(parts.next()?)?;
        let trace_id = hexadecimal::<16>(parts.next()?).filter(|id| *id != [0; 16])?;
        let span_id = hexadecimal::<8>(parts.next()?).filter(|id| *id != [0; 8])?;
        let [flags] = hexadecimal(parts.next()?)?;
        // Only versions after 0 may have extra parts, and version 0xff is invalid.
        if version == 0xff || version == 0 && parts.next().is_some() {
            return None;
        }
        let state =
            headers.get("tracestate").and_then(|state| state.to_str().ok()).filter(|s| s.len() <= MAX_TRACESTATE_BYTES);
        Some(Self {
            trace_id,
            span_id: span_id.to_vec(),
            sampled: flags & 1 == 1,
            state: state.unwrap_or_default().to_owned(),
        })
    }
}

/// Decodes hexadecimal, in lowercase only as the standard requires.
fn hexadecimal<const N: usize>(text: &[u8]) -> Option<[u8; N]> {
    let digit = |letter: u8| match letter {
        b'0'..=b'9' => Some(letter - b'0'),
        b'a'..=b'f' => Some(letter - b'a' + 10),
        _ => None,
    };
    let mut bytes = [0; N];
    if text.len() != 2 * N {
        return None;
    }
    for (byte, &[high, low]) in bytes.iter_mut().zip(text.as_chunks().0) {
        *byte = digit(high)? << 4 | digit(low)?;
    }
    Some(bytes)
}

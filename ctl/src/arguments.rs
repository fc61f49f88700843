//! Interprets the arguments that many commands share: keys, ranges and `--consistency`.

use std::{ffi::OsString, os::unix::ffi::OsStringExt};

use bytes::Bytes;
use conclave_state::state;

use crate::failure::{Failure, code};

/// The smallest key. As a range's end, it means no upper bound.
pub(crate) const ZERO_BYTE: &[u8] = b"\0";

pub(crate) fn bytes(word: OsString) -> Bytes {
    Bytes::from(word.into_vec())
}

/// How a key argument expands to a range.
#[derive(Clone, Copy)]
pub(crate) enum Span {
    /// The key alone, or the range up to an explicit end.
    Given,
    Prefix,
    FromKey,
}

impl Span {
    /// Validates the two range flags, as etcdctl does.
    pub(crate) fn of(prefix: bool, from_key: bool) -> Result<Self, Failure> {
        match (prefix, from_key) {
            (true, true) => {
                Err(Failure::bad_args("`--prefix` and `--from-key` cannot be set at the same time, choose one"))
            }
            (true, false) => Ok(Self::Prefix),
            (false, true) => Ok(Self::FromKey),
            (false, false) => Ok(Self::Given),
        }
    }

    /// # Errors
    /// Fails if `end` is combined with `--prefix` or `--from-key`.
    pub(crate) fn range(self, key: OsString, end: Option<OsString>) -> Result<(Bytes, Bytes), Failure> {
        let key = bytes(key);
        if end.is_some() && !matches!(self, Self::Given) {
            return Err(Failure::bad_args(
                "too many arguments, only accept one argument when `--prefix` or `--from-key` is set",
            ));
        }
        Ok(match self {
            Self::Given => (key, end.map(bytes).unwrap_or_default()),
            Self::FromKey if !key.is_empty() => (key, ZERO_BYTE.into()),
            Self::Prefix | Self::FromKey => Self::prefix_range(key),
        })
    }

    pub(crate) fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
        if prefix.is_empty() {
            (ZERO_BYTE.into(), ZERO_BYTE.into())
        } else {
            (prefix.clone(), state::prefix_end(&prefix))
        }
    }
}

/// Parses `--consistency`, returning true for serializable reads.
pub(crate) fn serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => Err(Failure::new(
            code::BAD_FEATURE,
            format!("unknown consistency flag {}", crate::print::quote(other.as_bytes())),
        )
        .hint("--consistency is l (linearizable) or s (serializable).")),
    }
}

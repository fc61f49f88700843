//! Fuzzes the parsing of DNS responses and `resolv.conf`.

use super::dns::{Answer, MOST_RECORDS, Resolver, parse};

pub(crate) fn dns(input: &[u8]) {
    // Take the query ID from the input, so that it matches.
    let id = input.first_chunk().map_or(0, |id| u16::from_be_bytes(*id));
    if let Some(Answer::Records(records)) = parse(input, id) {
        assert!(records.len() <= MOST_RECORDS && records.iter().all(|record| record.target.len() <= 255));
    }
    if let Ok(text) = std::str::from_utf8(input) {
        assert!(!Resolver::parse(text).servers.is_empty());
    }
}

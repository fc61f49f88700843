//! Checks that every decodable MVCC value survives a round trip.

use super::value::{Record, Stored};

pub fn values(input: &[u8]) {
    if let Some(version) = Stored::try_decode(input) {
        assert_eq!(Stored::try_decode(&version.encode()), Some(version));
    }
    if let Some(change) = Record::try_decode(input) {
        assert_eq!(Record::try_decode(&change.encode()), Some(change));
    }
}

//! The places that a session has in lines: their numbers, and which of them are to be given back.
//!
//! A key that is made and deleted all the time is one key for the store; as many keys would be in the way of whoever reads the line. A
//! number is used again only when no request is under way any more that could mean the place by it.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_proto::conclave::v1::ReleaseRequest;

/// How many retired keys are checked, and for how long. A key that reappears later stays until the session ends.
const MAX_RETIRED: usize = 64;
const RETIRED_FOR: Duration = Duration::from_secs(15 * 60);

/// A place that is to be given back.
#[derive(Debug)]
pub(crate) struct Left {
    pub(crate) request: ReleaseRequest,
    /// Its number, if that may be used again afterwards.
    pub(crate) number: Option<u64>,
}

/// Numbers that are in use, or will not be used again, are in nobody's list.
#[derive(Debug, Default)]
pub(crate) struct Places {
    /// The highest that was ever in use.
    last: u64,
    free: BTreeSet<u64>,
    left: Vec<Left>,
    /// The keys of the locks that are held, by token.
    pub(crate) held: BTreeMap<i64, Bytes>,
    retired: VecDeque<(Bytes, Instant)>,
}

impl Places {
    /// Notes a released key that a delayed request could create again. Its number is never reused.
    pub(crate) fn retire(&mut self, key: Bytes) {
        if self.retired.len() == MAX_RETIRED {
            self.retired.pop_front();
        }
        self.retired.push_back((key, Instant::now()));
    }

    /// The keys to check, each with its expected create revision, or `None` if it should be absent.
    pub(super) fn expected(&mut self) -> Vec<(Bytes, Option<i64>)> {
        self.retired.retain(|(_, since)| since.elapsed() < RETIRED_FOR);
        let held = self.held.iter().map(|(token, key)| (key.clone(), Some(*token)));
        held.chain(self.retired.iter().map(|(key, _)| (key.clone(), None))).collect()
    }

    /// From 1 on.
    pub(crate) fn take(&mut self) -> u64 {
        self.free.pop_first().unwrap_or_else(|| {
            self.last += 1;
            self.last
        })
    }

    /// None: it must not be used again.
    pub(crate) fn give_back(&mut self, place: Option<u64>) {
        self.free.extend(place);
    }

    /// For whoever asks the server next.
    pub(crate) fn leave(&mut self, left: Left) {
        self.left.push(left);
    }

    /// As many as `most` of those that nobody has taken yet.
    pub(crate) fn take_left(&mut self, most: usize) -> Vec<Left> {
        self.left.split_off(self.left.len().saturating_sub(most))
    }
}

#[cfg(test)]
mod tests {
    use super::Places;

    #[test]
    fn only_what_was_given_back_is_used_again() {
        let mut places = Places::default();
        assert_eq!([(); 3].map(|()| places.take()), [1, 2, 3]);
        places.give_back(Some(2));
        places.give_back(None);
        assert_eq!([(); 2].map(|()| places.take()), [2, 4]);
    }
}

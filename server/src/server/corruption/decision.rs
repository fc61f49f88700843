//! Determines from their hashes whether members agree, and which ones differ.

use std::collections::BTreeMap;

use conclave_storage::types::{MemberId, Revision};

/// A member's key space hash at the requested revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) hash: u32,
    /// Hashes are comparable only if their compaction revisions match.
    pub(super) compacted: Revision,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// All members agree.
    Same,
    /// A majority could be compared, and holds the same.
    Partly,
    /// No difference was found, but only a minority could be compared.
    TooFew,
    /// These members differ from the majority.
    Corrupt(Vec<MemberId>),
    /// The members differ, and no majority agrees.
    NoMajority,
}

/// Compares `own` with the other samples. A member that did not respond has `None`.
pub(super) fn decide(own: (MemberId, Sample), others: &[(MemberId, Option<Sample>)]) -> Decision {
    let comparable: Vec<(MemberId, u32)> = others
        .iter()
        .filter_map(|(member, sample)| Some((*member, (*sample)?)))
        .filter(|(_, sample)| sample.compacted == own.1.compacted)
        .map(|(member, sample)| (member, sample.hash))
        .collect();
    let mut groups: BTreeMap<u32, Vec<MemberId>> = BTreeMap::from([(own.1.hash, vec![own.0])]);
    for (member, hash) in &comparable {
        groups.entry(*hash).or_default().push(*member);
    }
    let members = others.len() + 1;
    let majority = members / 2 + 1;
    if groups.len() == 1 {
        return match comparable.len() + 1 {
            agreeing if agreeing == members => Decision::Same,
            agreeing if agreeing >= majority => Decision::Partly,
            _ => Decision::TooFew,
        };
    }
    match groups.iter().find(|(_, members)| members.len() >= majority).map(|(hash, _)| *hash) {
        None => Decision::NoMajority,
        Some(right) => {
            groups.remove(&right);
            let mut wrong: Vec<_> = groups.into_values().flatten().collect();
            wrong.sort_unstable();
            Decision::Corrupt(wrong)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(hash: u32) -> Sample {
        Sample { hash, compacted: Revision(5) }
    }

    fn decision(own: u32, others: &[Option<u32>]) -> Decision {
        let others: Vec<_> = (2..).map(MemberId).zip(others.iter().map(|hash| hash.map(sample))).collect();
        decide((MemberId(1), sample(own)), &others)
    }

    #[test]
    fn the_majority_hash_identifies_corrupt_members() {
        assert_eq!(decision(7, &[Some(7), Some(7)]), Decision::Same);
        assert_eq!(decision(7, &[]), Decision::Same);
        assert_eq!(decision(7, &[Some(7), None]), Decision::Partly);
        assert_eq!(decision(7, &[None, None]), Decision::TooFew);
        assert_eq!(decision(7, &[Some(7), Some(8)]), Decision::Corrupt(vec![MemberId(3)]));
        assert_eq!(
            decision(7, &[Some(8), Some(8)]),
            Decision::Corrupt(vec![MemberId(1)]),
            "it may be the one that asks"
        );
        assert_eq!(decision(7, &[Some(8), Some(9)]), Decision::NoMajority);
        assert_eq!(decision(7, &[Some(8), None]), Decision::NoMajority, "two of three are no majority if they differ");
        assert_eq!(decision(7, &[Some(8)]), Decision::NoMajority);
        assert_eq!(
            decision(7, &[Some(7), Some(9), Some(7), Some(8)]),
            Decision::Corrupt(vec![MemberId(3), MemberId(5)])
        );
    }

    #[test]
    fn hashes_with_another_compaction_revision_are_ignored() {
        let other = Some(Sample { hash: 8, compacted: Revision(4) });
        assert_eq!(decide((MemberId(1), sample(7)), &[(MemberId(2), other)]), Decision::TooFew);
    }
}

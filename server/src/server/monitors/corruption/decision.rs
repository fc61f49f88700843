//! Determines from their hashes whether members agree, and which ones differ.
//!
//! Only voters decide. A learner or read replica copies whichever voter leads, so its hash is no evidence.

use std::collections::BTreeMap;

use conclave_state::members::Voters;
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
    /// All voters could be compared, and no member differs.
    AllAgree,
    /// A majority of the voters could be compared, and no member differs.
    MajorityAgrees,
    /// No voter differs from this member, but only a minority could be compared.
    TooFewCompared,
    /// These members differ from the majority of the voters.
    Corrupt(Vec<MemberId>),
    /// A voter differs from this member, and no majority agrees.
    NoMajority,
}

/// Judges the members that supplied a sample. `samples` includes `own`, this member's sample.
pub(super) fn decide(voters: &Voters, own: Sample, samples: &BTreeMap<MemberId, Sample>) -> Decision {
    // A member has no hash here if it did not respond, or has compacted to another revision than this member.
    let hash_of = |id| samples.get(&id).filter(|sample| sample.compacted == own.compacted).map(|sample| sample.hash);
    let Some(majority_hash) = voters.agreed(hash_of) else {
        let is_disputed = voters.iter().filter_map(hash_of).any(|hash| hash != own.hash);
        return if is_disputed { Decision::NoMajority } else { Decision::TooFewCompared };
    };

    let differing: Vec<_> =
        samples.keys().copied().filter(|id| hash_of(*id).is_some_and(|hash| hash != majority_hash)).collect();
    if !differing.is_empty() {
        Decision::Corrupt(differing)
    } else if voters.iter().all(|voter| hash_of(voter).is_some()) {
        Decision::AllAgree
    } else {
        Decision::MajorityAgrees
    }
}

#[cfg(test)]
mod tests {
    use conclave_state::members::Member;
    use conclave_state::members::Members;

    use super::*;

    /// Stands for a member that does not respond.
    const SILENT: u32 = 0;
    /// Stands for a member with another compaction revision.
    const COMPACTED: u32 = 1;

    /// Decides on member `own`, given the hashes of the voters and of the read replicas. IDs start at 1.
    fn decision(own: u64, voters: &[u32], replicas: &[u32]) -> Decision {
        let mut members = Vec::new();
        let mut samples = BTreeMap::new();
        for (id, &hash) in (1..).map(MemberId).zip(voters.iter().chain(replicas)) {
            let learner = members.len() >= voters.len();
            members.push(Member { learner, read_replica: learner, ..Member::initial(id, Vec::new()) });
            if hash != SILENT {
                samples.insert(id, Sample { hash, compacted: Revision(if hash == COMPACTED { 6 } else { 5 }) });
            }
        }
        decide(&Members::from(members).voters(), samples[&MemberId(own)], &samples)
    }

    fn corrupt(ids: &[u64]) -> Decision {
        Decision::Corrupt(ids.iter().copied().map(MemberId).collect())
    }

    #[test]
    fn the_majority_hash_identifies_corrupt_members() {
        for (voters, expected) in [
            (&[7, 7, 7][..], Decision::AllAgree),
            (&[7], Decision::AllAgree),
            (&[7, 7, SILENT], Decision::MajorityAgrees),
            (&[7, SILENT, SILENT], Decision::TooFewCompared),
            (&[7, COMPACTED], Decision::TooFewCompared),
            (&[7, 7, 8], corrupt(&[3])),
            (&[7, 8, 8], corrupt(&[1])),
            (&[7, 8, 9], Decision::NoMajority),
            (&[7, 8, SILENT], Decision::NoMajority),
            (&[7, 8], Decision::NoMajority),
            (&[7, 7, 9, 7, 8], corrupt(&[3, 5])),
        ] {
            assert_eq!(decision(1, voters, &[]), expected, "{voters:?}");
        }
    }

    #[test]
    fn replicas_are_judged_but_never_decide() {
        for own in 1..=5 {
            assert_eq!(decision(own, &[7, 7, 8], &[8, 8]), corrupt(&[3, 4, 5]));
        }
        assert_eq!(decision(1, &[7], &[8, 8]), corrupt(&[2, 3]));
        assert_eq!(decision(1, &[7, 8], &[8]), Decision::NoMajority, "they break no tie");
        assert_eq!(decision(1, &[7, 7, 8], &[SILENT; 4]), corrupt(&[3]), "they do not enlarge the quorum");
        assert_eq!(decision(1, &[7, SILENT, SILENT], &[8]), Decision::TooFewCompared, "they start no dispute");
        assert_eq!(decision(4, &[7, SILENT, SILENT], &[7, 7]), Decision::TooFewCompared);
    }
}

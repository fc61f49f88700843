//! K11: a compaction near the quota keeps the last five minutes. Its revision was committed at least that long ago, on
//! the clock of the member that proposed it.

use std::collections::BTreeMap;

use conclave_state::state::Reply;
use conclave_storage::types::{MemberId, Revision};
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

const KEPT_MS: u64 = 5 * 60 * 1_000;

#[derive(Default)]
pub(super) struct FiveMinutes {
    /// The members' clocks when each revision was committed.
    committed_at: BTreeMap<Revision, Vec<(MemberId, u64)>>,
    /// Each clock's first reading. A machine that came after a revision counts from there.
    first_readings: BTreeMap<MemberId, u64>,
}

fn reading(clocks: &[(MemberId, u64)], member: MemberId) -> Option<u64> {
    clocks.iter().find(|(other, _)| *other == member).map(|(_, reading)| *reading)
}

impl Invariant for FiveMinutes {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Decided(decided) = observation else { return Ok(()) };
        self.committed_at.entry(committed.position().revision).or_insert_with(|| decided.clocks.clone());
        for (member, reading) in &decided.clocks {
            self.first_readings.entry(*member).or_insert(*reading);
        }

        let (index, entry) = (decided.slot.index, committed.last().expect("it was just decided"));
        let (Some(Kind::Compact(compact)), Ok(Reply::Compact(_))) = (entry.command(), &decided.reply) else {
            return Ok(());
        };
        if !compact.automatic {
            return Ok(());
        }

        let proposer = entry.proposer().ok_or_else(|| format!("entry {index} names no proposer"))?;
        let age_ms = self.committed_at.range(Revision(compact.revision)..).next().and_then(|(_, clocks)| {
            let then_ms = reading(clocks, proposer).or(self.first_readings.get(&proposer).copied())?;
            Some(reading(&decided.clocks, proposer)? - then_ms)
        });
        must(age_ms >= Some(KEPT_MS), || {
            let (revision, age_ms) = (compact.revision, age_ms.unwrap_or(0));
            format!("entry {index} compacts at revision {revision}, which is {age_ms} ms old for m{proposer}")
        })
    }
}

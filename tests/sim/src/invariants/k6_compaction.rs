//! K6: compaction keeps the newest version at its revision and all later ones. Every member rejects reads below that
//! revision; other reads are unaffected.

use conclave_state::error::Error;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct Compaction;

impl Invariant for Compaction {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        let Observation::Past(read) = observation else { return Ok(()) };
        let (at, compacted) = (read.revision, read.compacted);
        must(compacted <= committed.position().compacted, || format!("unrequested compaction at {compacted}"))?;
        match &read.found {
            Ok(found) => must(at >= compacted && *found == committed.read(&read.range, at), || {
                format!("a read of {:?} at {at}, compacted at {compacted}, found {found:?}", read.range)
            }),
            Err(Error::Compacted) => must(at < compacted, || format!("{at} was refused, compacted at {compacted}")),
            Err(other) => Err(format!("a historical read failed with {other}")),
        }
    }
}

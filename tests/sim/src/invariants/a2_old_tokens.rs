//! A2: the auth revision never decreases on any member. A token older than the last permission change can neither read
//! nor write keys.

use conclave_storage::types::LogIndex;
use conclave_wire::conclave::raft::v1::command::Kind;

use super::{CheckResult, CommittedHistory, Invariant, Observation, must};

#[derive(Default)]
pub(super) struct OldTokens;

fn is_old(committed: &CommittedHistory, index: LogIndex, auth_revision: u64) -> bool {
    committed.at(index).is_some_and(|known| known.auth.enabled && auth_revision < known.auth.revision)
}

impl Invariant for OldTokens {
    fn observe(&mut self, observation: &Observation, committed: &CommittedHistory) -> CheckResult {
        match observation {
            Observation::Restored(found) => {
                let Some(known) = committed.at(found.applied) else { return Ok(()) };
                must(found.auth == (known.auth.enabled, known.auth.revision), || {
                    format!("m{} is at entry {} with auth revision {:?}", found.member, found.applied, found.auth)
                })
            }
            Observation::KeysReturned(returned) => {
                must(!is_old(committed, returned.applied, returned.caller.auth_revision), || {
                    format!("{:?} read keys with an old token after entry {}", returned.caller, returned.applied)
                })
            }
            Observation::Decided(decided) => {
                let index = decided.slot.index;
                let Some((known, caller)) = committed.at(index).and_then(|known| Some((known, known.caller()?))) else {
                    return Ok(());
                };
                // Root may revoke leases with an old token, as in etcd. Commands that only root may send accept one too.
                let is_exempt = matches!(known.command(), Some(Kind::LeaseRevoke(_) | Kind::EssentialTxn(_)));
                let old = is_old(committed, LogIndex(index.0 - 1), caller.auth_revision);
                must(!old || is_exempt || decided.changes.is_empty(), || {
                    format!("entry {index} changes something for {caller:?}, whose token is old")
                })
            }
            _ => Ok(()),
        }
    }
}

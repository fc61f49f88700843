//! A2: the auth revision never decreases on any member. A token older than the last permission change can neither read
//! nor write keys.

use conclave_proto::conclave::raft::v1::command::Kind;
use conclave_storage::types::LogIndex;

use super::{Invariant, Seen, Truth, Verdict, must};

#[derive(Default)]
pub(super) struct OldTokens;

fn is_old(truth: &Truth, index: LogIndex, auth_revision: u64) -> bool {
    truth.at(index).is_some_and(|known| known.rights.enabled && auth_revision < known.rights.revision)
}

impl Invariant for OldTokens {
    fn see(&mut self, seen: &Seen, truth: &Truth) -> Verdict {
        match seen {
            Seen::Restored(found) => {
                let Some(known) = truth.at(found.applied) else { return Ok(()) };
                must(found.auth == (known.rights.enabled, known.rights.revision), || {
                    format!("m{} is at entry {} with auth revision {:?}", found.member, found.applied, found.auth)
                })
            }
            Seen::Shown(shown) => must(!is_old(truth, shown.applied, shown.caller.auth_revision), || {
                format!("{:?} read keys with an old token after entry {}", shown.caller, shown.applied)
            }),
            Seen::Decided(decided) => {
                let index = decided.slot.index;
                let Some((known, caller)) = truth.at(index).and_then(|known| Some((known, known.caller()?))) else {
                    return Ok(());
                };
                // Root may revoke leases with an old token, as in etcd.
                let ends_lease = matches!(known.command(), Some(Kind::LeaseRevoke(_)));
                let old = is_old(truth, LogIndex(index.0 - 1), caller.auth_revision);
                must(!old || ends_lease || decided.changes.is_empty(), || {
                    format!("entry {index} changes something for {caller:?}, whose token is old")
                })
            }
            _ => Ok(()),
        }
    }
}

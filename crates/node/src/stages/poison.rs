//! Names the log entry that was being applied when the process died.
//!
//! A committed entry that crashes apply does so on every member and after every restart. To skip the entry, an operator
//! needs its index and term. Start-up therefore installs [`observer`] in the state machine, which calls it with the
//! entry that is being applied, or with `None` if there is none.

use std::{cell::Cell, panic, sync::Once};

use conclave_state::state::Observer;
use conclave_storage::{
    failure::broken,
    types::{LogIndex, Term},
};

use crate::runtime::thread::stop_process;

thread_local! {
    /// Per thread, so that a panic elsewhere is not blamed on an entry.
    static APPLYING: Cell<Option<(LogIndex, Term)>> = const { Cell::new(None) };
}

/// Reports a panic in apply with its entry. A process that is killed for its memory use cannot report anything, so the entries
/// up to `replayed` are also logged at the debug level before they are applied.
pub(crate) fn observer(replayed: LogIndex) -> Observer {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            previous(info);
            if let Some((index, term)) = APPLYING.get() {
                stop_at(index, term, "cannot be applied: the thread apply panicked");
            }
        }));
    });
    Box::new(move |entry| {
        APPLYING.set(entry);
        if let Some((index, term)) = entry.filter(|(index, _)| *index <= replayed) {
            tracing::debug!(target: "conclave", index = index.0, term = term.0, "replaying log entry");
        }
    })
}

/// Stops the process because of an entry, and logs how to skip it.
pub(crate) fn stop_at(index: LogIndex, term: Term, problem: &str) -> ! {
    stop_process(broken(format!(
        "the log entry at {index} {problem}. If every member stops at this entry, read docs/operations/skip-entry.md and run \
         `conclavectl debug skip-entry --index={index} --term={term} DATA_DIR` on each"
    )))
}

//! Checks that the grants of one Consul lock exclude each other, both in time and in the order of revisions.

use anyhow::{Result, ensure};

use super::Time;

/// One acknowledged grant.
#[derive(Clone, Debug)]
pub struct Hold {
    pub revision: u64,
    pub lock_index: u64,
    /// When the client received the grant.
    pub from: Time,
    /// When the client began to give the lock up, or its session could have expired.
    pub until: Time,
    /// The revisions of the writes that passed `check-session`, including any after `until`.
    pub fenced_writes: Vec<u64>,
}

/// # Errors
/// Describes the first two holds that overlap.
pub fn check(mut holds: Vec<Hold>) -> Result<()> {
    holds.sort_by_key(|hold| hold.revision);
    let mut last_to_end: Option<&Hold> = None;
    for (position, hold) in holds.iter().enumerate() {
        ensure!(hold.fenced_writes.iter().all(|write| *write > hold.revision), "a write precedes its grant: {hold:?}");
        ensure!(
            last_to_end.is_none_or(|other| other.until <= hold.from),
            "two holders at once: {last_to_end:?}, {hold:?}"
        );
        last_to_end = last_to_end.into_iter().chain([hold]).max_by_key(|hold| hold.until);

        let Some(next) = holds.get(position + 1) else { break };
        ensure!(
            hold.revision < next.revision && hold.lock_index < next.lock_index,
            "granted twice: {hold:?}, {next:?}"
        );
        ensure!(
            hold.fenced_writes.iter().all(|write| *write < next.revision),
            "a former holder wrote: {hold:?}, {next:?}"
        );
    }
    Ok(())
}

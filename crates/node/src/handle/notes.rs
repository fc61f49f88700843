//! Builds the *notes* that entries carry for the timeline of locks and instances.
//!
//! A note is informational. It is left out if this member's timeline is off, and never makes a request fail.

use bytes::Bytes;
use conclave_state::{
    error::Error,
    lease::{self, Lapse},
};
use conclave_storage::types::{LeaseId, Term};
use conclave_wire::conclave::{
    admin::v1::{ClientIdentity, Ending, ending::Cause},
    raft::v1::{Caller, Entry, LeaseExpire, Note, command::Kind},
};
use prost::Message as _;

use super::{Handle, encode::LEVEL_1_ENTRY_BYTES};
use crate::{ProposalResult, runtime::shared::Shared};

/// The detail of an expiry for which no renewal has reached the present leader.
pub const SINCE_ELECTION: &str = "since a change of leader";

/// Limits each text of a note, so that it adds less than 2 KiB to a request.
pub(crate) const MAX_TEXT_BYTES: usize = 255;
/// A larger entry gets no note, so that a note never takes an entry past the members' size limit.
const MAX_NOTED_ENTRY_BYTES: usize = LEVEL_1_ENTRY_BYTES / 2;

/// Returns an ending as a note states it.
#[must_use]
pub fn ending(cause: Cause, detail: &str) -> Ending {
    Ending { cause: cause.into(), detail: shortened(detail), ..Ending::default() }
}

fn shortened(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

fn shorten_texts(client: &mut ClientIdentity) {
    for text in [&mut client.host, &mut client.program, &mut client.user] {
        if text.len() > MAX_TEXT_BYTES {
            *text = shortened(text);
        }
    }
}

/// Adds a note to an entry of `size` bytes, and returns its new size.
pub(super) fn attach(entry: &mut Entry, size: usize, note: Option<Box<Note>>) -> usize {
    let (Some(header), Some(note)) = (&mut entry.header, note) else { return size };
    if size > MAX_NOTED_ENTRY_BYTES {
        return size;
    }
    header.note = Some(note);
    entry.encoded_len()
}

impl Handle {
    /// Returns the note that `build` makes, or `None` if this member's timeline is off.
    pub fn note(&self, build: impl FnOnce() -> Note) -> Option<Box<Note>> {
        self.shared.timeline.as_ref()?;
        let mut note = Box::new(build());
        note.client.iter_mut().for_each(shorten_texts);
        Some(note)
    }

    /// Returns the note of an entry with which this member itself ends a lock or an instance.
    #[must_use]
    pub fn ending_note(&self, cause: Cause, detail: &str) -> Option<Box<Note>> {
        self.note(|| Note { ending: Some(ending(cause, detail)), ..Note::default() })
    }

    /// Like [`Handle::propose_for`], with a note from [`Handle::note`].
    ///
    /// # Errors
    /// As for [`Handle::propose`].
    pub fn propose_noted(
        &self,
        caller: Option<Caller>,
        note: Option<Box<Note>>,
        command: Kind,
        idempotency: Bytes,
    ) -> impl Future<Output = Result<ProposalResult, Error>> {
        self.propose_until(std::future::pending(), caller, note, command, idempotency)
    }

    /// Tells this member's timeline which client has resumed a session here.
    pub fn report_resumed(&self, session: LeaseId, client: impl FnOnce() -> ClientIdentity) {
        let Some(timeline) = &self.shared.timeline else { return };
        // A grant that is not applied yet will name its owner itself.
        let Some(grant) = lease::get(&self.read_view().view, session) else { return };

        let mut client = client();
        shorten_texts(&mut client);
        timeline.add_resumed(session, grant.index, client);
    }
}

impl Shared {
    /// Returns the note that says why each of these leases expired, as the leader of `term` knows.
    pub(crate) fn expiry_note(&self, term: Term, expired: &LeaseExpire) -> Option<Box<Note>> {
        self.timeline.as_ref()?;
        let endings = self.lessor.with(term, |expiry| {
            let ending = |id| Some((id, ending_of(expiry.lapse(LeaseId(id))?)));
            expired.leases.iter().filter_map(|lease| ending(lease.id)).collect()
        });
        Some(Box::new(Note { expired: endings.ok()?, ..Note::default() }))
    }
}

fn ending_of(lapse: Lapse) -> Ending {
    match lapse {
        Lapse::NotRenewed => ending(Cause::LeaseNotRenewed, ""),
        Lapse::NotRenewedSinceElection => ending(Cause::LeaseNotRenewed, SINCE_ELECTION),
        Lapse::ConnectionClosed => ending(Cause::ConnectionClosed, ""),
        Lapse::FellSilent => ending(Cause::FellSilent, ""),
        Lapse::Unknown => ending(Cause::Unknown, ""),
    }
}

#[cfg(test)]
mod tests {
    use conclave_wire::conclave::raft::v1::Header;

    use super::*;

    #[test]
    fn a_long_detail_is_cut_between_characters() {
        let detail = ending(Cause::FailedCheck, &"é".repeat(200)).detail;
        assert_eq!(detail, "é".repeat(MAX_TEXT_BYTES / 2));
    }

    #[test]
    fn an_entry_near_the_size_limit_gets_no_note() {
        let has_note = |size| {
            let mut entry = Entry { header: Some(Header::default()), command: None };
            attach(&mut entry, size, Some(Box::default()));
            entry.header.is_some_and(|header| header.note.is_some())
        };
        assert_eq!([has_note(100), has_note(LEVEL_1_ENTRY_BYTES - 100)], [true, false]);
    }
}

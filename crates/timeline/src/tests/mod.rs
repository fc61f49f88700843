//! Drives the journal's files with made-up entries, in virtual time.

mod faults;
mod holders;
mod limits;
mod times;

use std::{path::PathBuf, time::Instant};

use bytes::Bytes;
use conclave_node::{
    datadir::Identity,
    timeline_feed::{AppliedEntry, Facts, Gap, GapCause, Item},
};
use conclave_state::state::EndedKey;
use conclave_storage::types::{ClusterId, LeaseId, LogIndex, MemberId, Revision};
use conclave_wire::conclave::{
    admin::v1::{ClientIdentity, Ending, RevisionChoice, TimelineRequest, TimelineResponse, ending::Cause},
    raft::v1::Note,
};

use crate::{
    Hold, Story,
    journal::{Files, choose},
    recorder::Recorder,
};

const START_MS: i64 = 1_800_000_000_000;
const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// A key that exists.
#[derive(Clone)]
struct Key {
    name: String,
    lease: i64,
    token: i64,
}

struct Member {
    dir: tempfile::TempDir,
    identity: Identity,
    bytes: u64,
    files: Files,
    /// The contents of the feed.
    items: Vec<Item>,
    revision: i64,
    index: u64,
    now_ms: i64,
    /// How far the proposer's clock is ahead.
    skew_ms: i64,
    has_space: bool,
    /// The store's answer to whether a key was first in its queue.
    was_unblocked: Option<bool>,
}

fn client(lease: i64) -> ClientIdentity {
    let (host, address) = (format!("app-{lease}"), format!("10.0.0.1:{lease}"));
    ClientIdentity { host, pid: 7, program: "scheduler".to_owned(), user: "app".to_owned(), address }
}

fn because(cause: Cause) -> Option<Note> {
    Some(Note { ending: Some(Ending { cause: cause.into(), ..Ending::default() }), ..Note::default() })
}

fn ended(key: &Key) -> EndedKey {
    EndedKey {
        key: key.name.clone().into(),
        value: Bytes::new(),
        lease: LeaseId(key.lease),
        created: Revision(key.token),
        modified: Revision(key.token),
        is_replaced: false,
        is_endpoint: false,
    }
}

fn facts(note: Option<Note>) -> Facts {
    Facts { note: note.map(Box::new), granted: Vec::new(), revoked: Vec::new(), endings: Vec::new() }
}

fn request(name: &str) -> TimelineRequest {
    TimelineRequest { name: name.to_owned().into(), ..TimelineRequest::default() }
}

/// Describes each span as `KIND HOST START-END ENDING`, with revisions. A `?` marks a start that may be too early.
fn lines(response: &TimelineResponse) -> Vec<String> {
    let line = |span: &conclave_wire::conclave::admin::v1::Span| {
        let host = span.client.as_ref().map_or("-", |client| &client.host);
        let (start, doubt) = (span.start.unwrap().revision, if span.may_start_later { "?" } else { "" });
        let end = span.end.map_or("now".to_owned(), |end| end.revision.to_string());
        let ending = span.ending.as_ref().map_or("", |ending| &ending.text);
        format!("{:?} {host} {start}{doubt}-{end} {ending}", span.kind()).trim_end().to_owned()
    };
    response.spans.iter().map(line).collect()
}

fn gaps(response: &TimelineResponse) -> Vec<(i64, i64)> {
    response.gaps.iter().map(crate::gaps::revisions).collect()
}

impl Member {
    fn new() -> Self {
        Self::with_bytes(1 << 20)
    }

    fn with_bytes(bytes: u64) -> Self {
        // Memory makes the syncs of a simulated week cheap.
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let identity = Identity::new(ClusterId(1), MemberId(1), 1);
        let files = Files::open(dir.path(), &identity, bytes);
        let mut member = Self {
            dir,
            identity,
            bytes,
            files,
            items: Vec::new(),
            revision: 1,
            index: 1,
            now_ms: START_MS,
            skew_ms: 0,
            has_space: true,
            was_unblocked: None,
        };
        member.gap(GapCause::Start, 1);
        member
    }

    fn path(&self, file: &str) -> PathBuf {
        self.dir.path().join("timeline").join(file)
    }

    fn bytes_on_disk(&self) -> u64 {
        self.path("").read_dir().unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
    }

    /// Loses the contents of the feed, and starts again with a store at `revision`.
    fn restart(&mut self, revision: i64) {
        self.items.clear();
        self.files = Files::open(self.dir.path(), &self.identity, self.bytes);
        self.gap(GapCause::Start, revision);
    }

    fn gap(&mut self, cause: GapCause, through: i64) {
        let (after, index) = (Revision(self.revision), LogIndex(self.index));
        self.items.push(Item::Gap(Gap {
            cause,
            after,
            through: Revision(through),
            index,
            applied_unix_ms: self.now_ms,
        }));
        self.revision = self.revision.max(through);
    }

    fn apply(&mut self, new_revisions: i64, facts: Option<Facts>) -> i64 {
        self.revision += new_revisions;
        self.index += 1;
        self.items.push(Item::Entry(AppliedEntry {
            index: LogIndex(self.index),
            revision: Revision(self.revision),
            proposed_unix_ms: self.now_ms + self.skew_ms,
            applied_unix_ms: self.now_ms,
            facts: facts.map(Box::new),
        }));
        self.revision
    }

    fn put(&mut self) -> i64 {
        self.apply(1, None)
    }

    fn grant(&mut self, lease: i64, client: ClientIdentity) {
        let note = Note { client: Some(client), ..Note::default() };
        self.apply(0, Some(Facts { granted: vec![LeaseId(lease)], ..facts(Some(note)) }));
    }

    /// Grants the lease, and puts a key on it.
    fn create(&mut self, name: String, lease: i64) -> Key {
        self.grant(lease, client(lease));
        Key { name, lease, token: self.put() }
    }

    fn enqueue(&mut self, lock: &str, lease: i64) -> Key {
        self.create(format!("{lock}/{lease:x}/1"), lease)
    }

    fn delete(&mut self, key: EndedKey, note: Option<Note>) {
        self.apply(1, Some(Facts { endings: vec![key], ..facts(note) }));
    }

    /// Revokes the key's lease.
    fn end(&mut self, key: &Key, cause: Cause) {
        let (revoked, endings) = (vec![LeaseId(key.lease)], vec![ended(key)]);
        self.apply(1, Some(Facts { revoked, endings, ..facts(because(cause)) }));
    }

    fn drain(&mut self) -> &Recorder {
        let answer = self.was_unblocked;
        self.files.write(std::mem::take(&mut self.items), self.has_space, Instant::now(), &move |_| answer);
        self.files.recorder.as_ref().unwrap()
    }

    fn at(&mut self, time_ms: i64) -> RevisionChoice {
        let times = self.drain().times(crate::ring::ALL);
        choose(times, self.revision, time_ms, self.now_ms)
    }

    fn story(&mut self, request: &TimelineRequest, existing: &[&Key]) -> Story {
        let at = (request.at_ms != 0).then(|| self.at(request.at_ms));
        let revision = self.revision;
        let recorder = self.drain();
        let hold_of = |key: &&Key| {
            let hold = Hold::of_key(key.name.as_bytes(), b"", LeaseId(key.lease), false).unwrap();
            let mut hold = Hold { token: key.token, modified: key.token, ..hold };
            recorder.identify(&mut hold);
            hold
        };
        Story::read(recorder.readers(), &request.name, at, revision, existing.iter().map(hold_of).collect())
    }

    fn ask(&mut self, request: &TimelineRequest, existing: &[&Key]) -> TimelineResponse {
        self.story(request, existing).tell(request, true, true, self.now_ms)
    }

    fn tell(&mut self, name: &str, existing: &[&Key]) -> TimelineResponse {
        self.ask(&request(name), existing)
    }
}

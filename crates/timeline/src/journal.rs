//! The journal of a running member: its thread, its reaction to a failing disk, and its queries.
//!
//! Each query first records the feed's items, so it knows every revision of a view that was taken before. It then
//! reads the files without the lock.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard},
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_node::{
    datadir::{Identity, TIMELINE},
    handle::Handle,
    runtime::thread,
    timeline_feed::{Item, TimelineFeed},
};
use conclave_registry::consul_records::Table;
use conclave_state::mvcc::ReadView;
use conclave_storage::sync::lock;
use conclave_wire::conclave::admin::v1::{ListTimelinesResponse, Moment, RevisionChoice, TimelineRequest, gap::Reason};
use tokio::sync::OwnedMutexGuard;

use crate::{
    hold::{Hold, MAX_NAME_BYTES},
    marks::{self, Chooser, Mark},
    names,
    recorder::{QueueCheck, Recorder},
    ring::{ALL, RingReader},
    store::{self, MAX_EXAMINED_KEYS},
    story::Story,
};

/// A release that changes the files incompatibly raises this. The files of other formats are deleted.
const FORMAT: u64 = 1;
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    #[error("conclave: a timeline needs a name of 1 to {MAX_NAME_BYTES} bytes, without a final slash")]
    Name,
    #[error("conclave: this name has too many keys below it for a timeline; the limit is {MAX_EXAMINED_KEYS}")]
    TooManyKeys,
    #[error("conclave: this member cannot open the files of its timeline; see its log, or ask another member")]
    Files,
}

/// Creates the queue that the member fills for its journal.
#[must_use]
pub fn new_feed() -> Arc<TimelineFeed> {
    let tracked = [Table::Holders, Table::Alive, Table::Sessions].map(|table| Bytes::from_static(table.prefix()));
    Arc::new(TimelineFeed::new(Arc::from(tracked)))
}

/// The files, and the state of writing them.
pub(crate) struct Files {
    dir: PathBuf,
    journal: u64,
    bytes: u64,
    restored: Option<i64>,
    /// `None` if the files could not be opened.
    pub(crate) recorder: Option<Recorder>,
    /// The revision and the time of the last item, if it was not recorded.
    lost: Option<(i64, i64)>,
    failed_at: Option<Instant>,
}

impl Files {
    pub(crate) fn open(data_dir: &Path, identity: &Identity, bytes: u64) -> Self {
        // A recovery keeps the directory, but may undo changes that the journal has.
        let origin = identity.origin.as_ref();
        let parts = [FORMAT, identity.cluster.0, identity.incarnation, origin.map_or(0, |origin| origin.unix_seconds)];
        let mut files = Self {
            dir: data_dir.join(TIMELINE),
            journal: parts.into_iter().fold(0, |hash: u64, part| hash.rotate_left(17) ^ part),
            bytes,
            restored: origin.map(|origin| origin.began.0),
            recorder: None,
            lost: None,
            failed_at: None,
        };
        files.reopen();
        files
    }

    fn reopen(&mut self) {
        // Dropping the recorder flushes its buffers, which must precede the reading.
        self.recorder = None;
        let opened = Recorder::open(&self.dir, self.journal, self.bytes, self.restored);
        self.recorder = opened.inspect_err(|error| self.warn(error)).ok();
    }

    fn warn(&self, error: &io::Error) {
        tracing::warn!(target: "conclave", %error, dir = %self.dir.display(), "cannot record the timeline; it will have a gap");
    }

    /// Records the items, or remembers them as a gap if the disk is short of space or has failed recently.
    pub(crate) fn write(&mut self, items: Vec<Item>, has_space: bool, now: Instant, check: QueueCheck) {
        if items.is_empty() && self.lost.is_none() {
            return;
        }
        let last = items.iter().rev().find_map(|item| match item {
            Item::Entry(entry) => Some((entry.revision.0, entry.applied_unix_ms)),
            Item::Gap(gap) => Some((gap.through.0, gap.applied_unix_ms)),
            Item::Resumed { .. } => None,
        });
        let earlier_loss = self.lost;
        self.lost = last.or(earlier_loss);
        if !has_space || self.failed_at.is_some_and(|failed_at| now < failed_at + RETRY_INTERVAL) {
            return;
        }

        match self.recorder.as_mut().map(|recorder| recorder.record(earlier_loss, items, check)) {
            Some(Ok(())) => return self.lost = None,
            Some(Err(error)) => self.warn(&error),
            None => {}
        }
        self.failed_at = Some(now);
        self.reopen();
    }
}

pub struct Journal {
    feed: Arc<TimelineFeed>,
    handle: Handle,
    files: Mutex<Files>,
    scans: Arc<tokio::sync::Mutex<()>>,
}

impl Journal {
    /// Opens the journal in `data_dir`, and starts the thread that drains `feed` into it.
    ///
    /// # Errors
    /// Fails only if the thread cannot be started.
    pub fn start(
        data_dir: &Path,
        identity: &Identity,
        bytes: u64,
        feed: Arc<TimelineFeed>,
        handle: Handle,
    ) -> io::Result<Arc<Self>> {
        let files = Mutex::new(Files::open(data_dir, identity, bytes));
        let journal = Arc::new(Self { feed, handle, files, scans: Arc::default() });
        let running = Arc::clone(&journal);
        thread::spawn("timeline", move || {
            while running.feed.wait() {
                drop(running.drain());
                running.feed.gather(DRAIN_INTERVAL);
            }
        })?;
        Ok(journal)
    }

    /// Records the last entries of a member that has stopped.
    pub fn stop(&self) {
        self.feed.close();
        drop(self.drain());
    }

    fn drain(&self) -> MutexGuard<'_, Files> {
        let mut files = lock(&self.files);
        let check = |hold: &Hold| store::was_unblocked(self.handle.published(), hold);
        files.write(self.feed.take(), !self.handle.space().is_low, Instant::now(), &check);
        files
    }

    fn with_recorder<T>(&self, read: impl FnOnce(&Recorder) -> T) -> Result<T, JournalError> {
        self.drain().recorder.as_ref().map(read).ok_or(JournalError::Files)
    }

    /// Waits until no other query scans the files. Hold the result during each query but [`Self::times_of`], so that
    /// they occupy one thread together.
    pub async fn turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.scans).lock_owned().await
    }

    /// Returns the moment of each revision.
    #[must_use]
    pub fn times_of(&self, revisions: &[i64]) -> Vec<Moment> {
        let undated = |revision: &i64| Moment { revision: *revision, ..Moment::default() };
        let mut moments: BTreeMap<_, _> = revisions.iter().map(|revision| (*revision, undated(revision))).collect();
        let wanted = revisions.iter().copied().min().unwrap_or(0)..=revisions.iter().copied().max().unwrap_or(0);
        if let Ok(times) = self.with_recorder(|recorder| recorder.times(wanted)) {
            marks::date(times, &mut moments);
        }
        revisions.iter().filter_map(|revision| moments.get(revision).copied()).collect()
    }

    /// Returns a story without holds, which has the revision of `store` that was current at `time_ms`.
    ///
    /// # Errors
    /// Fails if the files cannot be opened.
    pub fn revision_at(&self, store: &ReadView, time_ms: i64) -> Result<Story, JournalError> {
        let times = self.with_recorder(|recorder| recorder.times(ALL))?;
        let latest = Moment { revision: store.position.revision.0, ..Moment::default() };
        let now_ms = chrono::Utc::now().timestamp_millis();
        let mut choice = choose(times, latest.revision, time_ms, now_ms);
        choice.compacted = choice.candidates.first().is_some_and(|first| first.revision < store.position.compacted.0);
        Ok(Story { at: Some(choice), latest, now_ms, ..Story::default() })
    }

    /// Returns all that this member knows about the requested name, up to the revision of `store`.
    ///
    /// # Errors
    /// See [`JournalError`].
    pub fn story(&self, store: &ReadView, request: &TimelineRequest) -> Result<Story, JournalError> {
        let name = &request.name[..];
        if !(1..=MAX_NAME_BYTES).contains(&name.len()) || name.ends_with(b"/") {
            return Err(JournalError::Name);
        }
        let mut existing = store::existing(store, name).ok_or(JournalError::TooManyKeys)?;
        let at = (request.at_ms != 0).then(|| self.revision_at(store, request.at_ms)).transpose()?;
        let Story { at, now_ms, .. } = at.unwrap_or_default();

        let readers = self.with_recorder(|recorder| {
            for hold in &mut existing {
                // The lease's ID may have been reused since the view was taken.
                if recorder.identify(hold).granted > store.applied.0 {
                    hold.client = None;
                }
            }
            recorder.readers()
        })?;
        Ok(Story { now_ms, ..Story::read(readers, name, at, store.position.revision.0, existing) })
    }

    /// Answers ListTimelines, without the header and the time.
    ///
    /// # Errors
    /// Fails if the files cannot be opened.
    pub fn names(
        &self,
        since_ms: i64,
        is_root: bool,
        may_read: impl FnMut(&Hold) -> bool,
    ) -> Result<ListTimelinesResponse, JournalError> {
        Ok(names::list(self.with_recorder(Recorder::readers)?, since_ms, is_root, may_read))
    }
}

/// Returns the revision that was current at `time_ms`. The store has reached `revision`.
pub(crate) fn choose(times: RingReader, revision: i64, time_ms: i64, now_ms: i64) -> RevisionChoice {
    let mut chooser = Chooser::new(time_ms);
    let mut recorded = 0;
    marks::scan(times, |mark| {
        chooser.add(mark);
        recorded = mark.revision;
    });
    if recorded < revision {
        // Recording has not resumed.
        chooser.add(&Mark::of_gap(recorded, revision, Reason::Disk, now_ms + 1));
    }
    chooser.finish(now_ms)
}

//! Delivers key changes to watchers. A member has one [`Hub`], which keeps all its watchers.
//!
//! Each watcher receives every change in its range from its start revision, exactly once, in order and in complete
//! revisions. A slow watcher is delayed but loses nothing, and slows neither writers nor other watchers. Memory is
//! bounded regardless of client behavior.
//!
//! The hub uses no clock, task or socket; a `node` thread or the simulator steps it. All input comes through the
//! [`Inbox`], one ordered queue. Output goes to a stream's [`Outbox`], from which the stream's task takes [`Frame`]s
//! and writes them to its client.
//!
//! # Terms
//!
//! - A *synced* watcher receives changes as they are applied. A *lagging* watcher must first catch up from history.
//! - The *ring* keeps the most recent history in memory. Older history is read from the store.
//! - A stream is *held* from the moment that its full outbox rejects a frame until the outbox has drained.
//! - A *control response*, such as `created`, carries no events. The hub buffers these for a held stream.
//! - A *body* is one encoded message of a response.
//! - A *script* is a test in `testscripts/`.
//!
//! # Example: a fast and a slow client
//!
//! Two clients watch the prefix `jobs/` with the same options, so their watchers form one group.
//!
//! 1. Revision 11 puts `jobs/1`. The hub encodes one response, and both outboxes accept it.
//! 2. The slow client stops reading, and its outbox fills. It rejects revision 12, so that watcher now lags, with 12 as
//!    its next revision. The hub buffers nothing more for it.
//! 3. The fast client receives revisions 12 to 90 as they are applied.
//! 4. The slow client reads again, and its outbox drains. The hub replays revisions 12 to 90 from history, in batches,
//!    and the watcher is synced again. Had revision 12 been compacted away meanwhile, the watch would end with an
//!    error rather than skip it.
//!
//! # Invariants
//!
//! - *A synced watcher is up to date.* All its events up to the hub's revision have been queued. A watcher becomes
//!   synced when created with start 0, at its start revision, or when it has caught up. It lags as soon as a frame does
//!   not fit (`Hub::deliver_to_group`; model test).
//! - *A lagging watcher has no gap.* `next` is its first undelivered revision. Batches start at or below it, and it
//!   advances only when an entire batch is accepted (assertions in `Hub::advance` and `Ring::push`; model test).
//! - *Revisions are atomic.* Either all bodies of a response are accepted or none (`Outbox::offer_events`). Only
//!   watchers that requested fragments get more than one body.
//! - *Control responses come first.* `created` is queued before the watcher exists, and nothing overtakes the buffered
//!   responses of a held stream (`Hub::respond`; a held outbox accepts nothing; script `held_answers`).
//! - *Progress never overtakes events.* Frames are sent in creation order, and only synced watchers get progress
//!   (`progress`). A watcher that starts in the future gets none (script `progress`).
//! - *Everything is bounded*: the inbox by requests and bytes, each outbox and the ring by bytes, and watchers per
//!   connection and per member. A held stream with too many buffered responses is closed. A step handles limited
//!   arrivals, and one batch of history for limited watchers. All outboxes share the memory budget. Events that exceed
//!   it, or belong to a very large revision (`wide`), stay in the store until they are sent ([`StoredEvents`]).
//!
//! # Watcher lifecycle
//!
//! 1. The API authorizes a create request and sends [`Input::Create`]. The hub responds with `created` and adds the
//!    watcher to a group of identical requests, which share one match and one encoding.
//! 2. Apply calls [`Inbox::publish`], which never blocks. The hub finds the matching groups (a hash map for keys, an
//!    interval tree for ranges), encodes one response per group, and offers it to the outboxes.
//! 3. A full outbox rejects it and becomes *held*; its watchers lag as their events arrive. Once the stream's task has
//!    emptied it, the task sends [`Input::Drained`] and the hub resumes.
//! 4. Lagging watchers are served from the ring of recent changes or from the store, one batch per step, in `turns`.
//!    Watchers that need the same batch share it, and it holds only the changes and values that they need. They are
//!    synced again at the hub's revision.
//! 5. A watcher ends when its client cancels it, its stream closes, its next revision is compacted, or its user loses
//!    the permission.
//!
//! If the inbox is full, `publish` drops the changes and records only their revision. All synced watchers then lag from
//! that revision. If there are no watchers, `publish` also records only the revision, and does not wake the hub.
//!
//! # Differences from etcd
//!
//! Responses, IDs, header revisions and messages match etcd 3.7 (`server/etcdserver/api/v3rpc/watch.go`,
//! `server/storage/mvcc/watchable_store.go`), except that a watcher canceled by compaction does not block its stream's
//! progress responses.
//!
//! # Out of scope
//!
//! Threads and clocks (`node`), permissions and the wire protocol (`api`), and changes and history (`mvcc`).

mod stats;

mod inbox;
mod outbox;

mod encode;
mod groups;
mod interval;
mod stream;

mod census;
mod hub;
mod lagging;
mod progress;
mod response;
mod restrict;
mod ring;
mod stored;
mod synced;
mod turns;
mod wide;

#[cfg(any(test, feature = "testing"))]
pub mod fuzzing;
#[cfg(test)]
mod tests;

use std::sync::{Arc, mpsc::SyncSender};

use conclave_storage::types::Revision;

use crate::{
    auth::PermittedRanges,
    mvcc::{Change, KeyRange},
};

pub use census::WatcherInfo;
pub use hub::{Hub, HubOptions, MaxWatchers};
pub use inbox::Inbox;
pub use outbox::{DrainState, Frame, Outbox, WatcherCount};
pub use stats::HubStats;
pub use stored::{EventCursor, StoredEvents};

/// Identifies a client's Watch stream. Assigned by the inbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamId(pub u64);

/// A revision's changes, as published by apply.
#[derive(Clone, Debug)]
pub enum Published {
    Changes(Arc<[Change]>),
    /// Too many to hold: all synced watchers become lagging at this revision.
    TooMany,
}

/// A watch request that the API has parsed and checked.
#[derive(Clone, Debug)]
pub struct Create {
    /// The client's chosen ID. If 0, the hub assigns the stream's next unused ID, starting from 0.
    pub watch_id: i64,
    /// At least one range. A change that matches several is delivered once.
    pub ranges: Vec<KeyRange>,
    /// 0 means the next revision. A negative value is rejected, as in etcd.
    pub start: Revision,
    pub progress_notify: bool,
    pub no_put: bool,
    pub no_delete: bool,
    pub prev_kv: bool,
    pub fragment: bool,
    /// Events come without values.
    pub keys_only: bool,
}

/// A message from a stream to the hub.
#[derive(Clone, Debug)]
pub enum Input {
    Open {
        stream: StreamId,
        outbox: Arc<Outbox>,
    },
    Create {
        stream: StreamId,
        create: Create,
    },
    /// The API rejected a create request, for example for lack of permission. The hub sends the rejection in order with
    /// the stream's other responses (created and canceled, watch ID -1).
    Reject {
        stream: StreamId,
        reason: String,
    },
    Cancel {
        stream: StreamId,
        watch_id: i64,
    },
    /// Cancels the watchers whose ranges are not `readable`. The hub then queues a frame for which
    /// [`Frame::is_end_of_restriction`] holds. Frames before that one may still have forbidden events.
    Restrict {
        stream: StreamId,
        readable: Arc<PermittedRanges>,
        reason: String,
    },
    /// A client requests progress for all watchers of its stream.
    Progress {
        stream: StreamId,
    },
    /// The stream's task received [`DrainState::AllSendDrained`].
    Drained {
        stream: StreamId,
    },
    /// Requests a list of all watchers.
    Census {
        reply: SyncSender<Vec<WatcherInfo>>,
    },
    /// The stream is over. Must be sent once for each stream that was opened.
    Close {
        stream: StreamId,
    },
}

//! The calls about the past: Timeline, ListTimelines, RevisionTimes and RevisionAt.
//!
//! `conclave-timeline` has the answers. This module applies the caller's current permissions to them, and asks other
//! members where this one's journal has blanks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_registry::{consul_records::Table, service_prefix};
use conclave_state::{
    error::{Code, Error},
    members,
    state::{self, Request, prefix_end},
};
use conclave_timeline::{Journal, JournalError, Permission, Story};
use conclave_wire::conclave::admin::v1::{self as pb, revision_choice::Outcome};
use futures::future::join_all;
use tokio::time::timeout;

use super::Scope;
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    policy::all_services,
};

const MAX_REVISIONS: usize = 1_000;
/// The most members that one call asks.
const MAX_ASKED: usize = 4;
/// How long a call waits for a quorum, and for another member's story.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The most services whose permission one call remembers.
const MAX_REMEMBERED: usize = 10_000;

pub(crate) async fn timeline(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::TimelineRequest = codec::decode(message)?;
    let (scope, is_current) = current_scope(api, &metadata).await?;
    let mut reader = Reader::new(scope);
    reader.check_name(&request.name)?;

    let (store, asked) = (Arc::clone(&reader.scope.store), request.clone());
    let mut story = scan(api, move |journal| journal.story(&store, &asked)).await?;
    let (others, asked) = if story.has_blanks(&request) { ask_members(api, &request).await } else { (Vec::new(), 0) };

    let tell = move || -> Result<Bytes, Status> {
        story.settle_time(&others, asked);
        others.into_iter().for_each(|other| story.complete_from(other));
        let is_in_reach = |key: &[u8]| !request.only_stored_keys || key.starts_with(&request.name);
        story.holds.retain(|hold| is_in_reach(&hold.key) && reader.may_read(hold.permission()));
        if story.holds.is_empty() {
            reader.check_empty_answer(&request)?;
        }
        let response = story.tell(&request, reader.is_root, is_current, now_ms());
        Ok(codec::encode(&pb::TimelineResponse { header: reader.scope.header, ..response }))
    };
    api.readers.run(tell).await?
}

pub(crate) async fn list(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::ListTimelinesRequest = codec::decode(message)?;
    let mut reader = Reader::new(Scope::of(api, &metadata).await?);
    let (header, is_root) = (reader.scope.header, reader.is_root);
    let names =
        move |journal: &Journal| journal.names(request.since_ms, is_root, |hold| reader.may_read(hold.permission()));
    let response = scan(api, names).await?;
    Ok(codec::encode(&pb::ListTimelinesResponse { header, now_ms: now_ms(), ..response }))
}

pub(crate) async fn revision_times(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let pb::RevisionTimesRequest { revisions } = codec::decode(message)?;
    let mut scope = Scope::of(api, &metadata).await?;
    if revisions.len() > MAX_REVISIONS {
        let text =
            format!("conclave: asked for the times of {} revisions; the limit is {MAX_REVISIONS}", revisions.len());
        return Err(Status::with(Code::InvalidArgument, text));
    }
    // The caller may have learned a revision from a member that is ahead of this one.
    if revisions.iter().any(|revision| *revision > scope.store.position.revision.0) && catch_up(api).await {
        scope = Scope::in_current_view(api, &metadata)?;
    }

    let moments = match api.inspector.journal.clone() {
        Some(journal) => api.readers.run(move || journal.times_of(&revisions)).await?,
        None => revisions.into_iter().map(|revision| pb::Moment { revision, ..Default::default() }).collect(),
    };
    Ok(codec::encode(&pb::RevisionTimesResponse { header: scope.header, moments }))
}

pub(crate) async fn revision_at(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let pb::RevisionAtRequest { time_ms } = codec::decode(message)?;
    let (Scope { store, header, .. }, is_current) = current_scope(api, &metadata).await?;
    let latest = store.position.revision.0;
    let mut story = scan(api, move |journal| journal.revision_at(&store, time_ms)).await?;
    if story.is_ambiguous() {
        let (others, asked) = ask_members(api, &pb::TimelineRequest { at_ms: time_ms, ..Default::default() }).await;
        story.settle_time(&others, asked);
    }
    let choice = story.at.unwrap_or_default();

    let is_latest =
        choice.outcome() == Outcome::Found && choice.candidates.iter().any(|found| found.revision >= latest);
    if is_latest && !is_current {
        let text = "conclave: this member cannot reach a quorum, so it may lack the revision of that time";
        return Err(Status::new(Code::Unavailable, text));
    }
    Ok(codec::encode(&pb::RevisionAtResponse { header, choice: Some(choice), now_ms: now_ms() }))
}

fn now_ms() -> i64 {
    chrono::Utc::now().timestamp_millis()
}

/// Returns whether this member has applied all writes that were acknowledged before the call.
async fn catch_up(api: &Api) -> bool {
    timeout(TIMEOUT, api.handle.linearizable()).await.is_ok_and(|view| view.is_ok())
}

/// Also returns whether the view is current. The past can be told without a quorum.
async fn current_scope(api: &Api, metadata: &Metadata) -> Result<(Scope, bool), Status> {
    api.permit(metadata, &Request::AnyUser).await?;
    let is_current = catch_up(api).await;
    let scope = Scope::in_current_view(api, metadata)?;

    // The apply stage publishes a view just before it hands the entries to the journal, and then advances its index.
    let handed_over = async {
        while api.handle.status().applied < scope.store.applied {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let _ = timeout(TIMEOUT, handed_over).await;
    Ok((scope, is_current))
}

/// Runs a query of the journal on a reader thread.
async fn scan<T: Send + 'static>(
    api: &Api,
    query: impl FnOnce(&Journal) -> Result<T, JournalError> + Send + 'static,
) -> Result<T, Status> {
    let off = Status::new(Code::FailedPrecondition, "conclave: this member keeps no timeline (--timeline-bytes=0)");
    let journal = api.inspector.journal.clone().ok_or(off)?;
    let turn = journal.turn().await;
    let answer = api.readers.run(move || {
        let _turn = turn;
        query(&journal)
    });
    answer.await?.map_err(|error| {
        let code = if matches!(error, JournalError::Files) { Code::Unavailable } else { Code::InvalidArgument };
        Status::with(code, error.to_string())
    })
}

/// Returns the stories of the other members that respond in time, and how many were asked. Voters come first.
async fn ask_members(api: &Api, request: &pb::TimelineRequest) -> (Vec<Story>, usize) {
    let Some(probe) = &api.inspector.samples.probe else { return (Vec::new(), 0) };
    let members = members::all(&api.handle.read_view().view);
    let mut others: Vec<_> = members.iter().filter(|member| member.id != api.member).collect();
    others.sort_by_key(|member| member.learner);
    others.truncate(MAX_ASKED);

    let ask = |member| timeout(TIMEOUT, probe.timeline(&api.handle, member, request));
    let responses = join_all(others.iter().copied().map(ask)).await;
    (responses.into_iter().flatten().flatten().collect(), others.len())
}

/// A caller's permissions.
struct Reader {
    scope: Scope,
    is_root: bool,
    /// By prefix. Deciding on a service reads the caller's roles.
    services: BTreeMap<Vec<u8>, bool>,
}

impl Reader {
    fn new(scope: Scope) -> Self {
        // While authentication is disabled, every caller counts as root.
        let is_root = state::authorize(&scope.store.view, scope.caller.as_ref(), &Request::Root).is_ok();
        Self { scope, is_root, services: BTreeMap::new() }
    }

    /// Refuses a caller that could see nothing of this name.
    fn check_name(&mut self, name: &[u8]) -> Result<(), Error> {
        let prefix = [name, b"/"].concat();
        let escaped = service_prefix(&String::from_utf8_lossy(name));
        let consul_keys = [Table::Values.key(name), Table::Values.key([name, b"/.lock"].concat())];
        let keys = consul_keys.iter().map(|key| Permission::Key(key));
        let others = [Permission::Key(name), Permission::Service(&prefix), Permission::Service(&escaped)];
        let is_allowed = keys.chain(others).any(|permission| self.may_read(permission));
        is_allowed.then_some(()).ok_or(Error::PermissionDenied)
    }

    /// Refuses to say that a lock or service has no records to a caller that would not have seen them.
    fn check_empty_answer(&mut self, request: &pb::TimelineRequest) -> Result<(), Error> {
        let prefix = [&request.name[..], b"/"].concat();
        let escaped = service_prefix(&String::from_utf8_lossy(&request.name));
        let is_allowed = self.may_read(Permission::Queue(&prefix))
            || (request.service && self.may_read(Permission::Service(&escaped)));
        is_allowed.then_some(()).ok_or(Error::PermissionDenied)
    }

    fn may_read(&mut self, permission: Permission<'_>) -> bool {
        let Scope { store, readable, caller, .. } = &self.scope;
        match permission {
            _ if self.is_root => true,
            Permission::Key(key) => readable.cover(key, &[]),
            // Part of a queue is not enough: if the oldest key were hidden, a waiter would be shown as the holder.
            Permission::Queue(prefix) => readable.cover(prefix, &prefix_end(prefix)),
            Permission::Service(prefix) => {
                if self.services.len() >= MAX_REMEMBERED {
                    self.services.clear();
                }
                *self.services.entry(prefix.to_vec()).or_insert_with(|| {
                    let end = prefix_end(prefix);
                    // The permission on all services does not cover nested prefixes, which the registry does not list.
                    if prefix.iter().filter(|byte| **byte == b'/').count() != 1 {
                        return readable.cover(prefix, &end);
                    }
                    let request = Request::Range { key: prefix, range_end: &end };
                    all_services::authorize(store, caller.as_ref(), &request, None).is_ok()
                })
            }
        }
    }
}

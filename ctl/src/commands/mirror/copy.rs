//! Copies a source cluster's keys for `mirror` and `make-mirror`. `Mirror::copy` copies all keys at one revision,
//! a page at a time, and `Mirror::follow` then watches the source and copies each change.
//!
//! Both commands use this code, and `has_checkpoint()` tells them apart. Only `mirror` has a *checkpoint*: a key at the
//! destination that says up to which source revision the copy is complete. `Destination::write(changes, revision)`
//! applies the changes, in which `None` deletes a key, and sets the checkpoint to `revision`.

use std::{collections::BTreeSet, convert::Infallible, time::Duration};

use bytes::Bytes;
use conclave_client::{Backoff, Client, Error, Keys};
use conclave_state::state;
use conclave_wire::{
    etcdserverpb::{self as pb, RangeRequest, RangeResponse},
    mvccpb::{Event, KeyValue, event::EventType},
};

use super::{
    back_off,
    deferred::Deferred,
    destination::{Changes, Destination, Put},
    error::MirrorError,
};
use crate::{
    client::Config,
    print::{Progress, emit},
    server_error::ServerError,
};

/// Progress report interval, as in etcdctl.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);
/// Keys of one page.
const PAGE_KEYS: i64 = 1_000;
/// `follow` stops adding watch responses to a batch once it has this many events.
const BATCH_EVENTS: usize = 1_000;
/// Without events, the checkpoint moves only by at least this many revisions. Within one cluster, each write of the
/// checkpoint would otherwise cause the next.
const MIN_PROGRESS: i64 = 100;

pub(super) struct Mirror {
    pub(super) source: Client,
    pub(super) source_config: Config,
    pub(super) destination: Destination,
    pub(super) prefix: Bytes,
    /// The prefix at the destination.
    pub(super) dest_prefix: Bytes,
}

/// The keys that a copy leaves at the destination.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Selection {
    All,
    /// Without those that [`Deferred::holds_back`].
    WithoutHeldBack,
}

pub(super) fn first_page(prefix: &Bytes) -> RangeRequest {
    // A key cannot be empty, so `\0` is the lowest one.
    let key = if prefix.is_empty() { Bytes::from_static(&[0]) } else { prefix.clone() };
    RangeRequest { key, range_end: state::prefix_end(prefix), limit: PAGE_KEYS, ..Default::default() }
}

/// Where the next page begins, if there is one: at the last key with a zero byte appended.
pub(super) fn next_page_start(page: &RangeResponse) -> Option<Bytes> {
    if !page.more {
        return None;
    }
    page.kvs.last().map(|last| [&last.key[..], &[0]].concat().into())
}

/// Returns the puts that a read at their revision finds. That excludes a put whose transaction then deleted the key.
fn readable_puts(events: &[Event]) -> impl Iterator<Item = &KeyValue> {
    let mut deleted = BTreeSet::new();
    events.iter().rev().filter_map(move |event| {
        let kv = event.kv.as_ref()?;
        let version = (kv.mod_revision, &kv.key);
        if event.r#type() == EventType::Delete {
            deleted.insert(version);
        }
        (!deleted.contains(&version)).then_some(kv)
    })
}

async fn current_header(cluster: &Client, prefix: &Bytes) -> Result<pb::ResponseHeader, Error> {
    // The user may be limited to the prefix. Counting one key of it is the cheapest permitted request.
    let one_key = RangeRequest { range_end: Bytes::new(), count_only: true, ..first_page(prefix) };
    Ok(cluster.range(one_key).await?.header.unwrap_or_default())
}

pub(super) async fn has_keys(cluster: &Client, prefix: &Bytes) -> Result<bool, Error> {
    let count = RangeRequest { count_only: true, ..first_page(prefix) };
    Ok(cluster.range(count).await?.count > 0)
}

/// Returns the prefix of the keys that have both prefixes, if there can be any.
pub(super) fn common_keys(one: &[u8], other: &[u8]) -> Option<Bytes> {
    let (shorter, longer) = if one.len() < other.len() { (one, other) } else { (other, one) };
    longer.starts_with(shorter).then(|| Bytes::copy_from_slice(longer))
}

impl Mirror {
    pub(super) async fn source_header(&self) -> Result<pb::ResponseHeader, Error> {
        current_header(&self.source, &self.prefix).await
    }

    pub(super) async fn destination_header(&self) -> Result<pb::ResponseHeader, Error> {
        current_header(&self.destination.client, &self.dest_prefix).await
    }

    /// Deletes the destination's keys that start with `prefix`, as far as they belong to the mirror.
    pub(super) async fn clear_destination(&mut self, prefix: &[u8]) -> Result<(), Error> {
        let Some(owned) = common_keys(prefix, &self.dest_prefix) else { return Ok(()) };
        let mut nothing_wanted = Changes::new();
        self.delete_strays_and_skip_unchanged(first_page(&owned), &mut nothing_wanted).await
    }

    /// Fails if the source was restored or replaced since the checkpoint.
    ///
    /// The client and any proxy reconnect unnoticed, so any response may come from a replaced source. Call this before
    /// copying it.
    pub(super) async fn require_same_source(&self) -> Result<(), MirrorError> {
        if !self.destination.has_checkpoint() {
            return Ok(());
        }

        let source = self.source_header().await.map_err(MirrorError::Source)?;
        if let Some(evidence) = self.destination.detect_replaced_source(&source) {
            return Err(MirrorError::ReplacedSource(evidence));
        }

        if let Some(witness) = &self.destination.witness
            && witness.is_refuted_by(&self.source, source.revision).await.map_err(MirrorError::Source)?
        {
            let evidence = format!("the source no longer has the write that it had at revision {}", witness.revision);
            return Err(MirrorError::ReplacedSource(evidence));
        }
        Ok(())
    }

    /// Whether to repeat the step that failed with `error`. Only `make-mirror` does. For `mirror`, the error goes to
    /// the caller, which checks that the source has not been restored or replaced, and compares all keys again.
    fn retries_in_place(&self, error: &Error) -> bool {
        self.source_config.can_retry(error) && !self.destination.has_checkpoint()
    }

    fn destination_key(&self, key: &[u8]) -> Bytes {
        [&self.dest_prefix[..], &key[self.prefix.len()..]].concat().into()
    }

    /// Gives a key of the source the name that it has at the destination.
    pub(super) fn renamed(&self, kv: KeyValue) -> KeyValue {
        KeyValue { key: self.destination_key(&kv.key), ..kv }
    }

    /// Makes the destination equal to the source at `revision` (0 for the current one), and returns the revision used.
    ///
    /// Keys are copied without their leases. `make-mirror` only writes, and keeps the keys that the source lacks.
    ///
    /// The checkpoint keeps its revision until the last page. If the copy is interrupted, the next run needs that
    /// revision to notice a source that has lost data in the meantime.
    pub(super) async fn copy(&mut self, revision: i64, selection: Selection) -> Result<i64, MirrorError> {
        let mut source_range = RangeRequest { revision, ..first_page(&self.prefix) };
        let mut destination_range = first_page(&self.dest_prefix);
        let mut progress = Progress::new();
        let mut backoff = Backoff::default();
        loop {
            let page = match self.source.range(source_range.clone()).await {
                Err(error) if self.retries_in_place(&error) => {
                    back_off(&mut backoff, &error).await;
                    continue;
                }
                page => page.map_err(MirrorError::Source)?,
            };
            self.require_same_source().await?;

            progress.report(|| format!("{} keys to go", page.count));
            // Read the later pages at the revision of the first.
            if source_range.revision == 0 {
                source_range.revision = page.header.unwrap_or_default().revision;
            }

            self.destination.update_witness(page.kvs.iter(), source_range.revision);
            let next = next_page_start(&page);
            let mut wanted = Changes::new();
            for kv in page.kvs.into_iter().map(|kv| self.renamed(kv)) {
                if selection == Selection::All || !Deferred::holds_back(&kv) {
                    wanted.insert(kv.key, Some(Put { value: kv.value, lease: 0 }));
                }
            }

            // This page covers the destination's keys up to where the next page starts, or to the end of the prefix.
            // `mirror` reads that range, and writes only the differences.
            let range_end =
                next.as_ref().map_or_else(|| destination_range.range_end.clone(), |next| self.destination_key(next));
            if self.destination.has_checkpoint() {
                let covered = RangeRequest { range_end: range_end.clone(), ..destination_range.clone() };
                self.delete_strays_and_skip_unchanged(covered, &mut wanted).await.map_err(MirrorError::Destination)?;
            }
            let checkpoint_revision = if next.is_some() { self.destination.revision() } else { source_range.revision };
            self.destination.write(wanted, checkpoint_revision).await.map_err(MirrorError::Destination)?;

            let Some(next) = next else { break };
            source_range.key = next;
            destination_range.key = range_end;
        }
        progress.end();
        Ok(source_range.revision)
    }

    /// Deletes the destination's keys in `range` that `wanted` lacks. Removes from `wanted` the keys that the
    /// destination already has with the same value and lease, which leaves those that the caller must write.
    async fn delete_strays_and_skip_unchanged(
        &mut self,
        mut range: RangeRequest,
        wanted: &mut Changes,
    ) -> Result<(), Error> {
        loop {
            let page = self.destination.client.range(range.clone()).await?;
            let next = next_page_start(&page);
            let mut stray = Changes::new();
            for kv in page.kvs {
                match wanted.get(&kv.key) {
                    None => {
                        stray.insert(kv.key, None);
                    }
                    Some(Some(put)) if put.value == kv.value && put.lease == kv.lease => {
                        wanted.remove(&kv.key);
                    }
                    Some(_) => {}
                }
            }
            self.destination.write(stray, self.destination.revision()).await?;
            let Some(next) = next else { return Ok(()) };
            range.key = next;
        }
    }

    /// Copies changes from revision `from`. `report` formats the count and revision for progress lines.
    pub(super) async fn follow(
        &mut self,
        from: i64,
        report: fn(u64, i64) -> String,
    ) -> Result<Infallible, MirrorError> {
        let mut watcher = self.source.watch(Keys::prefix(self.prefix.clone()), from);
        if self.destination.has_checkpoint() {
            // The source may come back with another history, so `mirror` compares all keys before it continues.
            watcher = watcher.fail_on_disconnect();
            // Otherwise the checkpoint of a quiet prefix would fall so far behind that the source would look restored.
            watcher = watcher.with_progress();
        }
        let mut backoff = Backoff::default();
        let mut reports = tokio::time::interval_at(tokio::time::Instant::now() + REPORT_INTERVAL, REPORT_INTERVAL);
        loop {
            tokio::select! {
                changes = watcher.next() => {
                    let mut changes = match changes {
                        Err(error) if self.retries_in_place(&error) => {
                            back_off(&mut backoff, &error).await;
                            continue;
                        }
                        changes => changes.map_err(MirrorError::Source)?,
                    };
                    // Batch the events that arrived during the last write. The zero timeout avoids waiting for more.
                    while changes.events.len() < BATCH_EVENTS
                        && let Ok(more) = tokio::time::timeout(Duration::ZERO, watcher.next()).await
                    {
                        let more = match more {
                            Err(error) if self.retries_in_place(&error) => break,
                            more => more.map_err(MirrorError::Source)?,
                        };
                        changes.events.extend(more.events);
                        changes.revision = changes.revision.max(more.revision);
                    }

                    if changes.events.is_empty() && changes.revision - self.destination.revision() < MIN_PROGRESS {
                        continue;
                    }

                    self.require_same_source().await?;
                    match self.write_events(&changes.events, changes.revision).await {
                        // With nothing to copy, the checkpoint can wait until the destination has space.
                        Err(error) if changes.events.is_empty() && error.is_quota_error() => {}
                        written => written.map_err(MirrorError::Destination)?,
                    }
                }
                _ = reports.tick() => {
                    // Keep mirroring even if the output is closed.
                    let _ = emit((report(self.destination.copied, self.destination.revision()) + "\n").as_bytes());
                }
            }
        }
    }

    /// Writes the events, and moves the checkpoint to `up_to`.
    ///
    /// The changes of one revision stay in one transaction if they fit. `make-mirror` writes each revision separately,
    /// whereas `mirror` collects revisions until the next one no longer fits.
    async fn write_events(&mut self, events: &[Event], up_to: i64) -> Result<(), Error> {
        let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);

        self.destination.update_witness(readable_puts(events), up_to);

        let mut buffered = Changes::new();
        for same_revision in events.chunk_by(|a, b| revision(a) == revision(b)) {
            let change = |event: &Event| {
                let kv = event.kv.as_ref()?;
                let put = (event.r#type() == EventType::Put).then(|| Put { value: kv.value.clone(), lease: 0 });
                Some((self.destination_key(&kv.key), put))
            };
            // The last change to a key wins.
            let mut changes: Changes = same_revision.iter().filter_map(change).collect();
            if !self.destination.has_checkpoint() || !self.destination.fits(&buffered, &changes) {
                let previous_revision = revision(&same_revision[0]) - 1;
                self.destination.write(std::mem::take(&mut buffered), previous_revision).await?;
            }
            buffered.append(&mut changes);
        }
        self.destination.write(buffered, up_to).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_own_transaction_can_make_a_put_unreadable() {
        let events = [
            (EventType::Put, "moved", 5),
            (EventType::Put, "temporary", 5),
            (EventType::Delete, "temporary", 5),
            (EventType::Delete, "moved", 6),
        ]
        .map(|(kind, key, mod_revision)| Event {
            r#type: kind.into(),
            kv: Some(KeyValue { key: key.into(), mod_revision, ..Default::default() }),
            prev_kv: None,
        });

        let readable: Vec<_> = readable_puts(&events).map(|put| (&put.key[..], put.mod_revision)).collect();
        assert_eq!(readable, [(&b"moved"[..], 5)]);
    }
}

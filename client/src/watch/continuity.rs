//! Detects that a watcher has reconnected to another history: a cluster that was restored or bootstrapped again.
//!
//! Such a cluster can have the same ID and can reuse revisions, and a low revision in a watch response may only mean that
//! the member lags. So the watcher makes one linearizable read at the revision that it has reached, and expects to find
//! its last event there. A history that agrees in ID, revision and that event goes undetected.

use conclave_proto::{
    etcdserverpb::{RangeRequest, RangeResponse, WatchResponse},
    mvccpb::{Event, event::EventType},
};

use crate::{Error, Keys};

/// The facts that a watcher knows about its cluster's history.
#[derive(Default)]
pub(super) struct Observed {
    /// 0 if unknown: a proxy may not report it.
    cluster: u64,
    /// The cluster has had this revision, and all changes up to it were delivered.
    revision: i64,
    last_event: Option<Event>,
    /// Whether the watch omits values. The probe must then omit them too, or its result would differ from `last_event`.
    keys_only: bool,
}

impl Observed {
    pub(super) fn at(revision: i64) -> Self {
        Self { revision, ..Self::default() }
    }

    /// Records a response to a watcher that expected revision `next`, or 0 for "from now".
    pub(super) fn record(&mut self, response: &WatchResponse, next: i64, keys_only: bool) {
        let header = response.header.unwrap_or_default();
        let delivered = match response.events.last() {
            Some(event) => {
                self.last_event = Some(Event { prev_kv: None, ..event.clone() });
                event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
            }
            // A new watch from `next` has yet to deliver the changes between that and the store's revision.
            None if response.created && next > 0 => header.revision.min(next - 1),
            None => header.revision,
        };
        self.cluster = header.cluster_id;
        self.revision = delivered.max(self.revision);
        self.keys_only = keys_only;
    }

    /// For a filtered watch, where an event that was not delivered may have superseded the last one.
    pub(super) fn forget_event(&mut self) {
        self.last_event = None;
    }

    /// The read whose outcome [`check`](Self::check) takes. It needs no permission that the watch does not need.
    pub(super) fn probe(&self, watched: &Keys) -> RangeRequest {
        let last = self.last_event.as_ref().and_then(|event| event.kv.as_ref());
        let key = last.map_or(&watched.key, |kv| &kv.key).clone();
        RangeRequest { key, revision: self.revision, keys_only: self.keys_only || last.is_none(), ..Default::default() }
    }

    /// Fails with [`Error::Compacted`] if the probe contradicts the observations. The remedy is the same as after a
    /// compaction: the application must read its keys again.
    pub(super) fn check(&self, probed: Result<RangeResponse, Error>) -> Result<(), Error> {
        let is_same = match probed {
            Ok(response) => self.agrees_with(&response),
            // A cluster that has not reached the revision has another history. Other rejections show nothing.
            Err(Error::Refused { text, .. }) => !text.ends_with("required revision is a future revision"),
            // The watch itself reports whether the compaction affects it.
            Err(Error::Compacted) => true,
            Err(error) => return Err(error),
        };

        if is_same { Ok(()) } else { Err(Error::Compacted) }
    }

    fn agrees_with(&self, response: &RangeResponse) -> bool {
        let has_event = |event: &Event| match (event.r#type(), &event.kv, response.kvs.first()) {
            (EventType::Put, Some(put), Some(kv)) => {
                (put.mod_revision, put.version, &put.value) == (kv.mod_revision, kv.version, &kv.value)
            }
            (kind, _, found) => kind == EventType::Delete && found.is_none(),
        };
        let cluster = response.header.unwrap_or_default().cluster_id;
        let may_be_same_cluster = self.cluster == 0 || cluster == 0 || self.cluster == cluster;
        may_be_same_cluster && self.last_event.as_ref().is_none_or(has_event)
    }
}

#[cfg(test)]
mod tests {
    use conclave_proto::{etcdserverpb::ResponseHeader, mvccpb::KeyValue};

    use super::*;

    fn header(cluster_id: u64) -> Option<ResponseHeader> {
        Some(ResponseHeader { cluster_id, revision: 20, ..Default::default() })
    }

    #[test]
    fn a_different_history_is_detected() {
        let kv = |value: &'static str| KeyValue {
            key: "k".into(),
            value: value.into(),
            mod_revision: 7,
            ..Default::default()
        };
        let found = |cluster, kvs| Ok(RangeResponse { header: header(cluster), kvs, ..Default::default() });
        let (mut observed, events) = (Observed::default(), vec![Event { kv: Some(kv("a")), ..Default::default() }]);
        observed.record(&WatchResponse { header: header(1), events, ..Default::default() }, 5, false);
        assert_eq!(observed.probe(&Keys::prefix("")).revision, 7);
        assert!(observed.check(found(1, vec![kv("a")])).is_ok());
        let future = tonic::Status::out_of_range("etcdserver: mvcc: required revision is a future revision");
        for other in [found(2, vec![kv("a")]), found(1, vec![kv("b")]), found(1, vec![]), Err(Error::rejected(&future))]
        {
            assert!(matches!(observed.check(other.clone()), Err(Error::Compacted)), "{other:?}");
        }
    }

    #[test]
    fn the_probe_never_reads_an_undelivered_or_future_revision() {
        for (next, expected) in [(0, 20), (5, 4), (100, 20)] {
            let mut observed = Observed::default();
            observed.record(&WatchResponse { header: header(1), created: true, ..Default::default() }, next, false);
            assert_eq!(observed.probe(&Keys::prefix("")).revision, expected);
        }
    }
}

//! Status, compaction, alarms and snapshots.

use conclave_proto::etcdserverpb::{self as pb, alarm_request::AlarmAction};
use tonic::Streaming;

use super::{Admin, AlarmMember, HashKvResponse, StatusResponse};
use crate::{
    Bytes, Error,
    call::{AttemptOutcome, Repeat, classify},
};

impl Admin {
    /// Returns one member's version, size and Raft state.
    pub async fn status(&self) -> Result<StatusResponse, Error> {
        let request = pb::StatusRequest {};
        self.client.call("/etcdserverpb.Maintenance/Status", Repeat::Yes, request).await
    }

    /// Hashes one member's keys and history up to `revision`, or all of it for 0.
    pub async fn hash_kv(&self, revision: i64) -> Result<HashKvResponse, Error> {
        let request = pb::HashKvRequest { revision };
        self.client.call("/etcdserverpb.Maintenance/HashKV", Repeat::Yes, request).await
    }

    /// Discards the history before `revision`. Returns [`Error::Compacted`] if that was already done.
    pub async fn compact(&self, revision: i64) -> Result<(), Error> {
        let request = pb::CompactionRequest { revision, physical: false };
        self.client.call("/etcdserverpb.KV/Compact", Repeat::No, request).await
    }

    /// Reclaims one member's unused disk space. A large store needs a longer [deadline](crate::Options::deadline).
    pub async fn defragment(&self) -> Result<(), Error> {
        let request = pb::DefragmentRequest {};
        self.client.call("/etcdserverpb.Maintenance/Defragment", Repeat::No, request).await
    }

    /// Lists the active alarms.
    pub async fn alarms(&self) -> Result<Vec<AlarmMember>, Error> {
        let request = pb::AlarmRequest::default();
        let response: pb::AlarmResponse =
            self.client.call("/etcdserverpb.Maintenance/Alarm", Repeat::Yes, request).await?;
        Ok(response.alarms)
    }

    /// Clears an alarm.
    pub async fn disarm(&self, alarm: AlarmMember) -> Result<(), Error> {
        let request =
            pb::AlarmRequest { action: AlarmAction::Deactivate.into(), member_id: alarm.member_id, alarm: alarm.alarm };
        self.client.call("/etcdserverpb.Maintenance/Alarm", Repeat::No, request).await
    }

    /// Lists the IDs of all leases, including sessions.
    pub async fn leases(&self) -> Result<Vec<i64>, Error> {
        let request = pb::LeaseLeasesRequest {};
        let response: pb::LeaseLeasesResponse =
            self.client.call("/etcdserverpb.Lease/LeaseLeases", Repeat::Yes, request).await?;
        Ok(response.leases.iter().map(|lease| lease.id).collect())
    }

    /// Starts downloading one member's state as an etcd snapshot, which `conclavectl snapshot restore` reads.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        let request = || (tokio_stream::once(pb::SnapshotRequest {}), ());
        let (chunks, (), link) = self.client.stream("/etcdserverpb.Maintenance/Snapshot", request).await?;
        Ok(Snapshot { chunks: Ok(chunks.messages), endpoint: self.client.endpoint(link.index).to_owned() })
    }
}

/// A snapshot download. Dropping it cancels the download.
pub struct Snapshot {
    /// Keeps an error, so that a later call cannot report a truncated file as complete.
    chunks: Result<Streaming<pb::SnapshotResponse>, Error>,
    endpoint: String,
}

debug_fields!(Snapshot { endpoint: endpoint });

impl Snapshot {
    /// Returns the next part of the file, or `None` at its end.
    ///
    /// # Errors
    /// A failed download cannot be resumed. Discard its data and start another.
    pub async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        let chunks = self.chunks.as_mut().map_err(|earlier_error| earlier_error.clone())?;
        let error = match chunks.message().await {
            Ok(chunk) => return Ok(chunk.map(|chunk| chunk.blob)),
            Err(status) if classify(&status) == AttemptOutcome::Rejected => Error::rejected(&status),
            Err(status) => {
                Error::Unreachable { endpoint: self.endpoint.clone(), why: crate::dial::failure_cause(&status) }
            }
        };
        self.chunks = Err(error.clone());
        Err(error)
    }
}

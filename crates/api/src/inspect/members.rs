//! Collects the status of all members. Callers share the result for a second, so more consoles cause no more peer requests.

use std::{
    pin::Pin,
    sync::Arc,
    time::{Duration, Instant},
};

use conclave_diagnosis::ProbeError;
use conclave_node::handle::Handle;
use conclave_state::members::{self, Member};
use conclave_storage::types::MemberId;
use conclave_timeline::Story;
use conclave_wire::conclave::admin::v1::{LockClient, MemberSample, TimelineRequest};
use futures::future::join_all;
use tokio::{sync::Mutex, time::timeout};

use super::lock_clients::{LockKeyId, LockQuery};

const MAX_AGE: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(2);

/// A member's status, `None` if the member responds but does not share it, or the reason that it did not respond.
pub type Probed = Result<Option<MemberSample>, ProbeError>;

/// Reads the status of a member, which may be the local one. The server implements it, because it owns the sockets.
pub trait MemberProbe: Send + Sync {
    /// Reads the current status of `member`. `handle` belongs to the local member.
    fn sample<'a>(&'a self, handle: &'a Handle, member: &'a Member) -> Pin<Box<dyn Future<Output = Probed> + 'a>>;

    /// Passes a query about lock keys to another member. Returns no clients if it does not respond.
    fn lock_clients<'a>(
        &'a self,
        handle: &'a Handle,
        member: &'a Member,
        query: LockQuery,
        keys: &'a [LockKeyId],
    ) -> Pin<Box<dyn Future<Output = Vec<LockClient>> + 'a>>;

    /// Asks another member for its records of a name. Returns `None` if it does not tell.
    fn timeline<'a>(
        &'a self,
        handle: &'a Handle,
        member: &'a Member,
        request: &'a TimelineRequest,
    ) -> Pin<Box<dyn Future<Output = Option<Story>> + 'a>>;
}

#[derive(Default)]
pub(super) struct Samples {
    pub(super) probe: Option<Box<dyn MemberProbe>>,
    latest: Mutex<Option<(Instant, Arc<ClusterSample>)>>,
}

pub(super) struct ClusterSample {
    /// The leader, if a quorum confirmed it.
    pub(super) leader: Option<MemberId>,
    pub(super) members: Vec<(Member, Probed)>,
    /// When the collection began and ended, in Unix milliseconds.
    pub(super) began_ms: i64,
    pub(super) ended_ms: i64,
}

impl Samples {
    pub(super) fn new(probe: Box<dyn MemberProbe>) -> Self {
        Self { probe: Some(probe), latest: Mutex::default() }
    }

    pub(super) async fn recent(&self, handle: &Handle) -> Arc<ClusterSample> {
        let mut latest = self.latest.lock().await;
        if let Some((_, sample)) = latest.as_ref().filter(|(taken, _)| taken.elapsed() < MAX_AGE) {
            return Arc::clone(sample);
        }

        let began_ms = chrono::Utc::now().timestamp_millis();
        let members = members::all(&handle.read_view().view);
        let probes = members.into_iter().map(|member| self.probe(handle, member));
        let (leader, members) = tokio::join!(confirmed_leader(handle), join_all(probes));

        let ended_ms = chrono::Utc::now().timestamp_millis();
        let sample = Arc::new(ClusterSample { leader, members, began_ms, ended_ms });
        *latest = Some((Instant::now(), Arc::clone(&sample)));
        sample
    }

    async fn probe(&self, handle: &Handle, member: Member) -> (Member, Probed) {
        let Some(probe) = &self.probe else { return (member, Ok(None)) };
        let probed = timeout(TIMEOUT, probe.sample(handle, &member)).await;
        (member, probed.unwrap_or_else(|_| Err(ProbeError::new("request timed out"))))
    }
}

async fn confirmed_leader(handle: &Handle) -> Option<MemberId> {
    // Without a known leader, the read would only time out.
    handle.status().leader?;
    timeout(TIMEOUT, handle.linearizable()).await.ok()?.ok()?;
    handle.status().leader
}

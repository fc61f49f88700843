//! Former names of public items, kept so that existing programs compile.

use crate::{
    Cache, ChangeListener, Discovery, Error, Heartbeat, Options, TransportOptions,
    placement::{Member, PartitionedCache},
};

#[deprecated(note = "renamed to `ChangeListener`")]
pub type News = ChangeListener;
#[deprecated(note = "renamed to `TransportOptions`")]
pub type Links = TransportOptions;
#[deprecated(note = "renamed to `Heartbeat`")]
pub type Pulse = Heartbeat;
#[deprecated(note = "renamed to `DiscoveredInstance`")]
pub type Found = crate::DiscoveredInstance;
#[deprecated(note = "renamed to `RejectedRecord`")]
pub type Rejected = crate::RejectedRecord;
#[doc(hidden)]
pub use crate::Address as Place;

impl Cache {
    #[deprecated(note = "renamed to `subscribe`")]
    #[must_use]
    pub fn news(&self) -> ChangeListener {
        self.subscribe()
    }

    /// # Errors
    /// As [`Cache::wait_for_revision`].
    #[deprecated(note = "renamed to `wait_for_revision`")]
    pub async fn reach(&self, revision: i64) -> Result<(), Error> {
        self.wait_for_revision(revision).await
    }
}

impl Discovery {
    #[deprecated(note = "renamed to `subscribe`")]
    #[must_use]
    pub fn news(&self) -> ChangeListener {
        self.subscribe()
    }
}

impl Options {
    #[deprecated(note = "renamed to `transport`")]
    #[must_use]
    pub fn links(self, links: TransportOptions) -> Self {
        self.transport(links)
    }
}

impl TransportOptions {
    /// # Errors
    /// As [`TransportOptions::dial_lazy`].
    #[deprecated(note = "renamed to `dial_lazy`")]
    pub fn lazily(&self, target: &crate::Endpoint) -> Result<tonic::transport::Channel, String> {
        self.dial_lazy(target)
    }
}

impl Heartbeat {
    #[deprecated(note = "renamed to `acknowledge`")]
    pub fn answered(&mut self, number: u64, safe_ms: u64) {
        self.acknowledge(number, safe_ms);
    }
}

impl Error {
    #[deprecated(note = "renamed to `is_transient`")]
    #[must_use]
    pub fn is_passing(&self) -> bool {
        self.is_transient()
    }
}

impl PartitionedCache {
    #[deprecated(note = "renamed to `is_local`")]
    #[must_use]
    pub fn is_near(&self, key: &[u8]) -> bool {
        self.is_local(key)
    }
}

impl Member {
    /// # Errors
    /// As [`Member::set_weight`].
    #[deprecated(note = "renamed to `set_weight`")]
    pub async fn weigh(&self, weight: u32) -> Result<(), Error> {
        self.set_weight(weight).await
    }
}

#[cfg(test)]
#[allow(deprecated, reason = "the former names are under test")]
mod tests {
    use std::{any::TypeId, time::Duration};

    use crate::{commit::*, *};

    #[test]
    fn former_names_still_work() {
        assert_eq!(
            TypeId::of::<(News, Pulse, Place, Setback, Story, Found, Rejected)>(),
            TypeId::of::<(ChangeListener, Heartbeat, Address, StepError, SagaRecord, DiscoveredInstance, RejectedRecord)>(
            )
        );
        let links = Links { dial_timeout: Duration::from_secs(7), ..Links::default() };
        assert_eq!(Options::new(["a:1"]).links(links).links.dial_timeout.as_secs(), 7);
        assert!(Error::Deadline.is_passing() && !Error::Held.is_passing());
        let mut heartbeat = Pulse::default();
        heartbeat.open(0);
        heartbeat.answered(0, 600);
        assert_eq!(heartbeat.safe_until_ms(), 600);
        let _ = (
            time_out,
            Links::lazily,
            Cache::news,
            Cache::reach,
            Discovery::news,
            <Client as store::Store>::give_back,
            placement::Member::weigh,
            placement::PartitionedCache::is_near,
        );
    }
}

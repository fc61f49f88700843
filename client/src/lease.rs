//! Plain leases, which the caller renews. A [`Session`](crate::Session) is a lease that renews itself.

use std::time::Duration;

use conclave_proto::{conclave::v1::EndReason, etcdserverpb as pb};
use tokio::time::Instant;

use crate::{
    Client, Error,
    call::{KEEP_ALIVE, Repeat},
};

impl Client {
    /// Grants a lease and returns its ID. `ttl` is rounded up to whole seconds.
    ///
    /// # Errors
    /// [`Error::Refused`] if `ttl` is too large; the errors of any call.
    pub async fn grant_lease(&self, ttl: Duration) -> Result<i64, Error> {
        let id = rand::random_range(1..i64::MAX);
        // If the lease exists, an earlier attempt of this call granted it.
        self.grant(id, ttl, Repeat::Yes).await.map(|_| id)
    }

    /// Grants a lease with this positive ID. Returns `false` if it exists. On etcd, that includes a lease that an
    /// earlier attempt of this call has granted.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn grant_lease_with_id(&self, id: i64, ttl: Duration) -> Result<bool, Error> {
        self.grant(id, ttl, Repeat::YesWithKey).await
    }

    async fn grant(&self, id: i64, ttl: Duration, repeat: Repeat) -> Result<bool, Error> {
        let ttl = i64::try_from(ttl.as_millis().div_ceil(1_000)).unwrap_or(i64::MAX);
        let request = pb::LeaseGrantRequest { ttl, id };
        match self.call::<_, pb::LeaseGrantResponse>("/etcdserverpb.Lease/LeaseGrant", repeat, request).await {
            Err(Error::Refused { text, .. }) if text == "etcdserver: lease already exists" => Ok(false),
            granted => granted.map(|_| true),
        }
    }

    /// Restarts the TTL of a lease and returns it.
    ///
    /// # Errors
    /// [`Error::SessionLost`] if the lease has ended; the errors of any call.
    pub async fn renew_lease(&self, id: i64) -> Result<Duration, Error> {
        let renewed: pb::LeaseKeepAliveResponse =
            self.call(KEEP_ALIVE, Repeat::Yes, pb::LeaseKeepAliveRequest { id }).await?;
        if renewed.ttl > 0 { Ok(Duration::from_secs(renewed.ttl.unsigned_abs())) } else { Err(Error::SessionLost) }
    }

    /// Returns the remaining time of a lease, or `None` if it has ended.
    ///
    /// # Errors
    /// The errors of any call.
    pub async fn lease_time_to_live(&self, id: i64) -> Result<Option<Duration>, Error> {
        Ok(self.lease_times(id).await?.map(|(remaining, _)| remaining))
    }

    /// Returns the remaining and the granted TTL of a lease in whole seconds, or `None` if it does not exist.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn lease_times(&self, id: i64) -> Result<Option<(Duration, Duration)>, Error> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: false };
        let response: pb::LeaseTimeToLiveResponse =
            self.call("/etcdserverpb.Lease/LeaseTimeToLive", Repeat::Yes, request).await?;
        // The server reports a TTL of -1 for a lease that does not exist.
        let seconds = |ttl| u64::try_from(ttl).ok().map(Duration::from_secs);
        Ok(seconds(response.ttl).zip(seconds(response.granted_ttl)))
    }

    /// Returns the keys that are attached to a lease. A lease that has ended has none.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn lease_keys(&self, id: i64) -> Result<Vec<crate::Bytes>, Error> {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let response: pb::LeaseTimeToLiveResponse =
            self.call("/etcdserverpb.Lease/LeaseTimeToLive", Repeat::Yes, request).await?;
        Ok(response.keys)
    }

    /// Ends a lease and deletes its keys. Succeeds if it has already ended.
    ///
    /// # Errors
    /// The errors of any call.
    pub async fn revoke_lease(&self, id: i64) -> Result<(), Error> {
        self.revoke_lease_because(id, None).await
    }

    /// Like [`Client::revoke_lease`], with a reason for the timeline. For `conclavectl`.
    ///
    /// # Errors
    /// The errors of any call.
    #[doc(hidden)]
    pub async fn revoke_lease_because(&self, id: i64, reason: Option<&EndReason>) -> Result<(), Error> {
        const PATH: &str = "/etcdserverpb.Lease/LeaseRevoke";
        let request = pb::LeaseRevokeRequest { id };
        let until = Instant::now() + self.options().deadline;
        match self
            .call_noting_retry::<_, pb::LeaseRevokeResponse>(PATH, Repeat::Yes, request, until, reason, &mut false)
            .await
        {
            // `SessionLost` stands for the server's "lease not found".
            Ok(_) | Err(Error::SessionLost) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

//! The load on the etcd port, through the Rust library.

use std::time::Duration;

use anyhow::{Result, bail};
use conclave_client::{Client, Error, Keys, Options, Put, Record, Registration, Session, SessionOptions};
use conclave_tests::cluster::{APP, PASSWORD};
use futures::future::try_join_all;

use super::Settings;

pub(super) const LEASES: u64 = 160;
pub(super) const WATCHES: u64 = 12;
pub(super) const LOCKS: u64 = 12;
pub(super) const REGISTRATIONS: u64 = 3;
/// Each of these writes has an idempotency key. The cluster's window of 65,536 must fill in the first half of the hour.
const LEASES_WITH_KEYS: u64 = 44;
const REVOKED_LEASES: u64 = 4;
const LEASE_TTL: Duration = Duration::from_secs(5);
/// The number of keys that outlast the load, and that the last backup must therefore hold.
const SETTINGS: u64 = 100;

const SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(10), grace: Duration::from_secs(5), delay: Duration::ZERO };

pub(super) struct Etcd {
    /// Created once, so later connections work only if the library reads the certificates again.
    options: Options,
    client: Client,
    session: Session,
}

impl Etcd {
    pub(super) async fn connect(settings: &Settings) -> Result<Self> {
        let own = settings.dir.join(APP);
        let options = Options::new(&settings.etcd).mutual_tls_from_pem(
            settings.dir.join("authority.pem"),
            own.with_extension("pem"),
            own.with_extension("key"),
        )?;
        let client = options.clone().connect().await?;
        let session = Session::begin(&client, SESSION).await?;
        Ok(Self { options, client, session })
    }

    pub(super) async fn hold_lock(&self) -> Result<()> {
        self.session.mutex("held").lock().await?.lost().await;
        bail!("the library's lock was lost")
    }

    /// Most of the leases expire.
    pub(super) async fn leases(&self, round: u64) -> Result<()> {
        let use_lease = async |n| -> Result<()> {
            let lease = self.client.grant_lease(LEASE_TTL).await?;
            if n < LEASES_WITH_KEYS {
                let put = Put::new(format!("leased/{round}/{n}"), "value").lease(lease);
                self.client.transaction().then(put).commit().await?;
            }
            if n < REVOKED_LEASES {
                self.client.renew_lease(lease).await?;
                self.client.revoke_lease(lease).await?;
            }
            Ok(())
        };
        try_join_all((0..LEASES).map(use_lease)).await.map(drop)
    }

    /// Watches keys and prefixes until their first event.
    pub(super) async fn watches(&self, round: u64) -> Result<()> {
        let revision = self.client.put(format!("settings/{}", round % SETTINGS), round.to_string()).await?;
        let key = |n: u64| format!("watched/{round}/{n}/");
        let watch = async |n: u64| -> Result<()> {
            let keys = if n < WATCHES / 2 { Keys::one(key(n)) } else { Keys::prefix(key(n)) };
            let mut watcher = self.client.watch(keys, revision + 1);
            while watcher.next().await?.events.is_empty() {}
            Ok(())
        };
        let write = async {
            let lease = self.client.grant_lease(LEASE_TTL).await?;
            let puts = (0..WATCHES).map(|n| Put::new(key(n), "value").lease(lease));
            puts.fold(self.client.transaction(), |txn, put| txn.then(put)).commit().await?;
            anyhow::Ok(())
        };
        tokio::try_join!(try_join_all((0..WATCHES).map(watch)), write).map(drop)
    }

    /// The lasting session takes the locks. A client with a new connection, login and session contends for one.
    pub(super) async fn locks(&self, round: u64) -> Result<()> {
        let name = |n: u64| format!("locks/{round}-{n}");
        let guards = try_join_all((0..LOCKS).map(async |n| self.session.mutex(name(n)).lock().await)).await?;

        let visitor = self.options.clone().user(APP, PASSWORD).connect().await?;
        let session = Session::begin(&visitor, SESSION).await?;
        let contended = session.mutex(name(0));
        let release = try_join_all(guards.into_iter().map(conclave_client::Guard::release));
        let (_guard, _) = tokio::try_join!(contended.lock(), release)?;
        session.close().await;
        Ok(())
    }

    pub(super) async fn registrations(&self, round: u64) -> Result<()> {
        let register = async |n| -> Result<(), Error> {
            let service = format!("library-{round}-{n}");
            let registration = Registration::begin(&self.client, &service, Record::new("127.0.0.1:80")).await?;
            registration.drain(Duration::ZERO).leave().await;
            Ok(())
        };
        try_join_all((0..REGISTRATIONS).map(register)).await?;
        Ok(())
    }
}

//! Keeps a service instance registered.
//!
//! Several processes may register one address, as the workers of a server do. One of them has the *main key*,
//! `SERVICE/ADDRESS`. Each other has a *spare key*, `SERVICE/ADDRESS#LEASE`, until the main key is free. Readers show them
//! as one instance, which thus stays while any of the processes does.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_proto::conclave::v1::EndReason;
use tokio::{
    sync::{oneshot, watch},
    time::Instant,
};

use super::Record;
use crate::{Client, Code, Delete, Error, Field, Put, Session, SessionOptions, lead::is_leading, store::until_lost};

/// The grace period covers the restart of a gateway or balancer.
const DEFAULT_SESSION: SessionOptions =
    SessionOptions { ttl: Duration::from_secs(5), grace: Duration::from_secs(5), delay: Duration::ZERO };
/// Covers the TTL of a DNS answer, and a proxy's next lookup.
const DEFAULT_DRAIN: Duration = Duration::from_secs(2);
/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// An instance that cannot register again logs the cause this often.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps an instance discoverable until dropped.
///
/// It has its own session. If the session is lost or the key is deleted, the instance registers again. Registrations of
/// the same address count as one instance, which stays until the last has ended.
#[must_use = "dropping this deregisters the instance"]
pub struct Registration {
    service: Box<str>,
    /// The record that the task should publish.
    record: watch::Sender<Record>,
    /// The record that others see.
    published: watch::Receiver<Option<Record>>,
    /// Dropping it tells the task to deregister, and so does sending a reason.
    leave: Option<oneshot::Sender<EndReason>>,
    deregistered: oneshot::Receiver<()>,
    drain: Duration,
}

debug_fields!(Registration { service: service, drain: drain });

struct RegistrationTask {
    client: Client,
    options: SessionOptions,
    service: Arc<str>,
    record: watch::Receiver<Record>,
    published: watch::Sender<Option<Record>>,
    /// The keys that the current session may have written.
    keys: BTreeSet<Bytes>,
}

impl Registration {
    /// Registers an instance, and returns once it is discoverable. Its session has a TTL and a grace period of 5 s, so a
    /// crashed instance stays listed for about that long.
    ///
    /// # Errors
    /// Fails if the record is [invalid](Record::validate) or the request fails.
    pub async fn begin(client: &Client, service: &str, record: Record) -> Result<Self, Error> {
        Self::begin_with(client, service, record, DEFAULT_SESSION).await
    }

    /// Registers an instance with custom session timeouts.
    ///
    /// # Errors
    /// Same as [`Registration::begin`].
    pub async fn begin_with(
        client: &Client,
        service: &str,
        record: Record,
        options: SessionOptions,
    ) -> Result<Self, Error> {
        record.validate_and_warn(service)?;
        let (record, record_receiver) = watch::channel(record);
        let (published, published_receiver) = watch::channel(None);
        let (leave, leaving) = oneshot::channel();
        let (deregistered_sender, deregistered) = oneshot::channel();
        let mut task = RegistrationTask {
            client: client.clone(),
            options,
            service: service.into(),
            record: record_receiver,
            published,
            keys: BTreeSet::new(),
        };
        let session = task.register().await?;
        client.background().spawn(async move {
            task.keep_registered(session, leaving).await;
            let _ = deregistered_sender.send(());
        });
        Ok(Self {
            service: service.into(),
            record,
            published: published_receiver,
            leave: Some(leave),
            deregistered,
            // A leader's drain would keep its successor waiting, while no instance is listed.
            drain: if is_leading() { Duration::ZERO } else { DEFAULT_DRAIN },
        })
    }

    /// Makes [`Registration::leave`] wait for `time` after the instance is removed, so that callers notice the removal
    /// while the program still serves. The default is 2 s, or no wait for a registration that was begun in the work of
    /// [`Client::lead`]. Dropping the registration never waits.
    pub fn drain(mut self, time: Duration) -> Self {
        self.drain = time;
        self
    }

    /// Like [`Registration::try_update`], but only logs an invalid change.
    pub async fn update(&mut self, change: impl FnOnce(&mut Record)) {
        if let Err(error) = self.try_update(change).await {
            tracing::error!(service = &*self.service, %error, "invalid instance update ignored");
        }
    }

    /// Changes the record, including its address if needed, and waits until it is published.
    ///
    /// # Errors
    /// Fails if the new record is [invalid](Record::validate). The former one stays.
    pub async fn try_update(&mut self, change: impl FnOnce(&mut Record)) -> Result<(), Error> {
        let mut wanted = self.record.borrow().clone();
        change(&mut wanted);
        wanted.validate(&self.service)?;

        self.record.send_replace(wanted.clone());
        // Cannot fail: the task holds the sender until this registration is dropped.
        let _ = self.published.wait_for(|published| published.as_ref() == Some(&wanted)).await;
        Ok(())
    }

    /// Returns the last published record.
    #[must_use]
    pub fn record(&self) -> Option<Record> {
        self.published.borrow().clone()
    }

    /// Deregisters the instance, and waits until it is removed and its [drain](Registration::drain) is over. Keep
    /// serving until this returns.
    pub async fn leave(self) {
        self.leave_because(None).await;
    }

    /// Like [`Registration::leave`], with a reason for the timeline. For `conclavectl`.
    #[doc(hidden)]
    pub async fn leave_because(mut self, reason: Option<EndReason>) {
        if let Some((leave, reason)) = self.leave.take().zip(reason) {
            let _ = leave.send(reason);
        }
        let _ = (&mut self.deregistered).await;
        if !self.drain.is_zero() {
            tokio::time::sleep(self.drain).await;
        }
    }
}

fn spare_key(main: &[u8], session: &Session) -> Bytes {
    [main, format!("#{:016x}", session.id()).as_bytes()].concat().into()
}

/// Whether `id`, the part of a key after the service, is that of a spare key for `address`.
pub(super) fn is_spare(id: &str, address: &str) -> bool {
    let lease = id.strip_prefix(address).and_then(|rest| rest.strip_prefix('#'));
    lease.is_some_and(|lease| lease.len() == 16 && lease.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

impl RegistrationTask {
    async fn register(&mut self) -> Result<Session, Error> {
        let session = Session::begin(&self.client, self.options).await?;
        let record = self.record.borrow_and_update().clone();
        self.keys.clear();
        self.publish(&session, record).await?;
        Ok(session)
    }

    fn main_key(&self, record: &Record) -> Bytes {
        Bytes::from(format!("{}/{}", self.service, record.address))
    }

    /// Writes the record, and then deletes the session's other keys, such as that of a former address.
    async fn publish(&mut self, session: &Session, record: Record) -> Result<(), Error> {
        let main = self.main_key(&record);
        self.keys.insert(main.clone());
        let written = match self.write_beside_others(session, &record).await {
            // The user may be allowed only to write the main key.
            Err(Error::Refused { code: Code::PermissionDenied, .. }) => {
                self.keys.remove(&spare_key(&main, session));
                self.client.put_in(session, main.clone(), record.encode()).await?;
                main
            }
            written => written?,
        };

        for key in self.keys.iter().filter(|key| **key != written) {
            let is_ours = Field::lease(key.clone()).equals(session.id());
            self.client.transaction().when(is_ours).then(Delete::key(key.clone())).commit().await?;
        }
        self.keys = BTreeSet::from([written]);
        self.published.send_replace(Some(record));
        Ok(())
    }

    /// Writes the main key, or the spare key if another session has that. Returns the key.
    async fn write_beside_others(&mut self, session: &Session, record: &Record) -> Result<Bytes, Error> {
        let main = self.main_key(record);
        // A missing key has lease 0.
        for owner in [0, session.id()] {
            let put = Put::new(main.clone(), record.encode()).lease(session.id());
            let write = self.client.transaction().when(Field::lease(main.clone()).equals(owner)).then(put);
            if write.commit().await?.succeeded {
                return Ok(main);
            }
        }

        let spare = spare_key(&main, session);
        self.keys.insert(spare.clone());
        self.client.put_in(session, spare.clone(), record.encode()).await?;
        Ok(spare)
    }

    async fn keep_registered(mut self, mut session: Session, mut leaving: oneshot::Receiver<EndReason>) {
        loop {
            let key = self.main_key(&self.record.borrow());
            tokio::select! {
                biased;
                reason = &mut leaving => {
                    if let Ok(reason) = reason {
                        session.set_end_reason(reason);
                    }
                    return session.close().await;
                }
                () = session.ended() => {
                    tracing::warn!(service = &*self.service, "instance lost its session; registering again");
                    self.published.send_replace(None);
                    session = tokio::select! {
                        _ = &mut leaving => return,
                        session = self.reregister() => session,
                    };
                }
                // The main key was deleted, whoever had it. This makes the next branch publish the record again.
                () = until_lost(&self.client, key, |_| true) => self.record.mark_changed(),
                // This fails only after the registration is dropped, and then the first branch wins.
                _ = self.record.changed() => {
                    let record = self.record.borrow_and_update().clone();
                    if let Err(error) = self.publish(&session, record).await {
                        tracing::warn!(service = &*self.service, %error, "cannot update instance; retrying");
                        self.record.mark_changed();
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    async fn reregister(&mut self) -> Session {
        let mut warning_due = Instant::now();
        loop {
            match self.register().await {
                Ok(session) => return session,
                Err(error) if Instant::now() >= warning_due => {
                    tracing::warn!(service = &*self.service, %error, "cannot register instance; retrying");
                    warning_due = Instant::now() + WARNING_INTERVAL;
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

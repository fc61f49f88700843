//! Keeps a service instance registered.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::sync::{oneshot, watch};

use super::Record;
use crate::{Client, Delete, Error, Field, Session, SessionOptions, store::until_lost};

/// Delay before retrying a failed write.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Keeps an instance discoverable until dropped.
///
/// It has its own session. If the session is lost or the key is deleted, the instance registers again.
#[must_use = "dropping this deregisters the instance"]
pub struct Registration {
    service: Box<str>,
    /// The record that the task should publish.
    record: watch::Sender<Record>,
    /// The record that others see.
    published: watch::Receiver<Option<Record>>,
    /// Dropping it tells the task to deregister.
    leave: Option<oneshot::Sender<()>>,
    deregistered: oneshot::Receiver<()>,
}

struct RegistrationTask {
    client: Client,
    options: SessionOptions,
    service: Arc<str>,
    record: watch::Receiver<Record>,
    published: watch::Sender<Option<Record>>,
}

impl Registration {
    /// Registers an instance, and returns once it is discoverable.
    ///
    /// # Errors
    /// Fails if the record is [invalid](Record::validate) or the request fails.
    pub async fn begin(client: &Client, service: &str, record: Record) -> Result<Self, Error> {
        Self::begin_with(client, service, record, SessionOptions::default()).await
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
        };
        let session = task.register().await?;
        tokio::spawn(async move {
            task.keep_registered(session, leaving).await;
            let _ = deregistered_sender.send(());
        });
        Ok(Self { service: service.into(), record, published: published_receiver, leave: Some(leave), deregistered })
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

    /// Deregisters the instance and waits until it is removed. In-flight calls may still arrive.
    pub async fn leave(mut self) {
        self.leave = None;
        let _ = (&mut self.deregistered).await;
    }
}

impl RegistrationTask {
    async fn register(&mut self) -> Result<Session, Error> {
        let session = Session::begin(&self.client, self.options).await?;
        let record = self.record.borrow_and_update().clone();
        self.publish(&session, None, record).await?;
        Ok(session)
    }

    fn key(&self, record: &Record) -> Bytes {
        Bytes::from(format!("{}/{}", self.service, record.address))
    }

    /// Writes the record. The key contains the address, so a new address also deletes the key of `former`.
    async fn publish(&self, session: &Session, former: Option<Record>, record: Record) -> Result<(), Error> {
        self.client.put_in(session, self.key(&record), record.encode()).await?;
        if let Some(former) = former.filter(|former| former.address != record.address) {
            self.deregister(session, &former).await?;
        }
        self.published.send_replace(Some(record));
        Ok(())
    }

    /// Deletes the key, unless another process has since registered the same address.
    async fn deregister(&self, session: &Session, record: &Record) -> Result<(), Error> {
        let key = self.key(record);
        let is_ours = Field::lease(key.clone()).equals(session.id());
        self.client.transaction().when(is_ours).then(Delete::key(key)).commit().await.map(drop)
    }

    async fn keep_registered(mut self, mut session: Session, mut leaving: oneshot::Receiver<()>) {
        loop {
            let key = self.key(&self.record.borrow());
            tokio::select! {
                biased;
                _ = &mut leaving => return session.close().await,
                () = session.ended() => {
                    tracing::warn!(service = &*self.service, "instance lost its session; registering again");
                    self.published.send_replace(None);
                    session = tokio::select! {
                        _ = &mut leaving => return,
                        session = self.reregister() => session,
                    };
                }
                // The key was deleted. Marking the record as changed makes the next branch publish it again. The
                // closure accepts any value, so a key that another registration has overwritten is left alone until it
                // is deleted.
                () = until_lost(&self.client, key, |_| true) => self.record.mark_changed(),
                // This fails only after the registration is dropped, and then the first branch wins.
                _ = self.record.changed() => {
                    let former = self.published.borrow().clone();
                    let record = self.record.borrow_and_update().clone();
                    if let Err(error) = self.publish(&session, former, record).await {
                        tracing::warn!(service = &*self.service, %error, "cannot update instance; retrying");
                        self.record.mark_changed();
                        tokio::time::sleep(RETRY_DELAY).await;
                    }
                }
            }
        }
    }

    async fn reregister(&mut self) -> Session {
        loop {
            match self.register().await {
                Ok(session) => return session,
                Err(error) => {
                    tracing::warn!(service = &*self.service, %error, "cannot register instance; retrying")
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

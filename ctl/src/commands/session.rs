//! What is held as long as this command runs: by a session, whose holder knows until when nobody else can have it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_client::{SessionOptions, queue::Claim};
use conclave_proto::etcdserverpb::{self as pb, kv_client::KvClient};
use tokio::signal::unix::{Signal, SignalKind, signal};

use super::{Session, ask};
use crate::{
    client::{Client, Fault, Repeat},
    failure::{Failure, code},
};

/// What etcd's own client takes where no time is given.
const DEFAULT_TTL: Duration = Duration::from_secs(60);
/// No server of ours holds a session for longer without a sign of life.
const LONGEST_TTL: Duration = Duration::from_secs(24 * 3_600);

/// What a command holds, and how it ends.
pub(super) struct Held {
    client: Client,
    pub(super) term: Term,
    pub(super) stop: Stop,
}

/// How long nobody else can have it.
pub(super) struct Term {
    session: conclave_client::Session,
    ttl: Duration,
    /// A job that is run, and its visibility time-out.
    pub(super) claim: Option<(Arc<Claim>, Duration)>,
}

impl Term {
    /// Comes back when others may have it within this part of its TTL.
    pub(super) async fn nearly_over(&self, part: u32) {
        let session = self.session.unprotected_within(self.ttl / part);
        let Some((claim, visibility)) = &self.claim else { return session.await };
        tokio::select! {
            () = session => {}
            () = claim.unprotected_within(*visibility / part) => {}
        }
    }
}

/// The signals that ask for an end. From its making on they do not end the program by themselves.
pub(super) struct Stop {
    interrupt: Signal,
    terminate: Signal,
}

impl Stop {
    pub(super) fn new() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| Failure::new(code::ERROR, format!("cannot listen for signals: {error}")))
        };
        Ok(Self { interrupt: listen(SignalKind::interrupt())?, terminate: listen(SignalKind::terminate())? })
    }

    pub(super) async fn asked(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }

    /// By somebody who names this process alone. An interrupt comes from the terminal, to all that run there.
    pub(super) async fn asked_alone(&mut self) {
        self.terminate.recv().await;
    }
}

impl Held {
    /// Begins a session that others are rid of at most `ttl` seconds after its holder died.
    pub(super) async fn new(session: &Session, ttl: i64) -> Result<Self, Failure> {
        // First, so that whoever stops the program finds that it gives back what it holds.
        let stop = Stop::new()?;
        let ttl = u64::try_from(ttl).ok().filter(|ttl| *ttl > 0).map_or(DEFAULT_TTL, Duration::from_secs);
        let ttl = ttl.min(LONGEST_TTL);
        // The most that members promise at any time, as they renew a session when a third of its time is over: it bridges
        // the loss of one of them, and leaves time to stop when all are silent.
        let options = SessionOptions { ttl, grace: ttl * 2 / 3, delay: Duration::ZERO };
        let begun = async {
            let client = session.config.options().connect().await?;
            conclave_client::Session::begin(&client, options).await
        };
        let term = Term { session: begun.await.map_err(Fault::from)?, ttl, claim: None };
        Ok(Self { client: session.client(), term, stop })
    }

    pub(super) fn session(&self) -> &conclave_client::Session {
        &self.term.session
    }

    /// What is put with it goes when the session ends.
    pub(super) fn lease(&self) -> i64 {
        self.term.session.id()
    }

    /// Waits for an answer that comes when it is this one's turn.
    pub(super) async fn turn<T>(
        &mut self,
        answer: impl Future<Output = Result<T, Fault>>,
        expired: &str,
    ) -> Result<T, Failure> {
        tokio::select! {
            answer = answer => Ok(answer?),
            () = self.stop.asked() => Err(Failure::new(code::ERROR, "context canceled")),
            () = self.term.session.ended() => Err(Failure::new(code::ERROR, expired)),
        }
    }

    /// Holds on until somebody wants an end.
    ///
    /// # Errors
    /// If somebody else may have it before that.
    pub(super) async fn rest(&mut self, expired: &str) -> Result<(), Failure> {
        tokio::select! {
            () = self.stop.asked() => Ok(()),
            () = self.term.session.unprotected() => Err(Failure::new(code::ERROR, expired)),
        }
    }

    /// The key that stands for it.
    pub(super) async fn key(&mut self, key: Bytes, lost: &str) -> Result<pb::RangeResponse, Failure> {
        let request = pb::RangeRequest { key, ..Default::default() };
        let response = ask!(self.client, Repeat::Yes, KvClient.range, request)?;
        if response.kvs.is_empty() { Err(Failure::new(code::ERROR, lost)) } else { Ok(response) }
    }

    /// Ends the session, and with it whatever is held.
    pub(super) async fn give_back(self) -> Result<(), Failure> {
        let session = self.term.session.clone();
        let closed = async {
            tokio::select! {
                () = self.term.session.close() => {}
                // Others may have it already: there is nothing left to give.
                () = session.unprotected() => {}
            }
        };
        Ok(self.client.deadline().limit(closed).await.ok_or(Fault::Deadline { refused: None })?)
    }
}

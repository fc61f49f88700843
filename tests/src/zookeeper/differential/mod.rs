//! Sends the same seeded requests to Conclave and to ZooKeeper, and compares every reply and watch event, in order.
//!
//! Several sessions pipeline requests, authenticate, send malformed records, disconnect, restore watches and close.

mod generator;
mod transcript;

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::{Context, Result, bail, ensure};
use conclave_state::znode::digest_identity;
use conclave_zookeeper::codec::{EVENT_XID, Opcode};

use super::{
    Ensemble, LIGHT_JVM, Session,
    request::{self, Request},
    start_member,
};
use generator::{Generator, SUPER_USER, Step};
use transcript::Transcriber;

const SESSIONS: usize = 4;

/// The amount that a run compared.
#[derive(Debug, Default)]
pub struct Coverage {
    /// Replies by their opcode and error code.
    pub replies: BTreeMap<(Opcode, i32), usize>,
    pub events: usize,
}

/// Starts both servers and compares at least `requests` requests.
///
/// # Errors
/// Describes the first difference.
pub async fn run(seed: u64, requests: usize) -> Result<Coverage> {
    let digest = digest_identity(SUPER_USER.as_bytes()).id;
    // Nothing may depend on time, so neither server expires sessions or deletes containers or TTL nodes.
    let super_user = format!("-Dzookeeper.DigestAuthenticationProvider.superDigest={digest}");
    let properties = [&super_user, "-Dznode.container.checkIntervalMs=86400000", "-Dzookeeper.forceSync=no"];
    let ensemble = Ensemble::start(1, &[LIGHT_JVM, &properties].concat()).await?;
    let super_user = format!("--zookeeper-super-digest={digest}");
    let (server, address) = start_member(&[
        &super_user,
        "--zookeeper-reap-interval=24h",
        "--zookeeper-max-session-timeout=1h",
        "--unsafe-no-fsync",
    ])
    .await?;
    let (mut ours, mut theirs) = (Side::new(address).await?, Side::new(ensemble.addresses[0]).await?);
    let mut generator = Generator::new(seed);
    while ours.coverage.replies.values().sum::<usize>() < requests {
        let (session, step) = generator.next_step();
        let (actual, expected) = tokio::join!(ours.run(session, &step), theirs.run(session, &step));
        let context = || format!("seed {seed}, session {session}, {step:#?}");
        let expected = expected.context("ZooKeeper").with_context(context)?;
        let actual = actual.with_context(|| server.log()).with_context(context)?;
        if let Some(n) = (0..actual.len().max(expected.len())).find(|n| actual.get(*n) != expected.get(*n)) {
            bail!(
                "{}\nafter {:#?}\nConclave:  {:?}\nZooKeeper: {:?}",
                context(),
                &actual[..n],
                actual.get(n),
                expected.get(n)
            );
        }
    }
    Ok(ours.coverage)
}

/// The sessions on one server.
struct Side {
    address: SocketAddr,
    sessions: Vec<Session>,
    transcriber: Transcriber,
    coverage: Coverage,
}

impl Side {
    async fn new(address: SocketAddr) -> Result<Self> {
        let mut side =
            Self { address, sessions: Vec::new(), transcriber: Transcriber::new(), coverage: Coverage::default() };
        for _ in 0..SESSIONS {
            let session = side.open().await?;
            side.sessions.push(session);
        }
        Ok(side)
    }

    async fn open(&mut self) -> Result<Session> {
        let session = Session::open(self.address).await?;
        self.transcriber.add_session(session.id);
        Ok(session)
    }

    /// Returns a line for each frame that the session receives.
    async fn run(&mut self, n: usize, step: &Step) -> Result<Vec<String>> {
        match step {
            Step::Pipeline(requests) => self.exchange(n, requests).await,
            Step::Disconnect(fatal) => {
                let mut lines = self.exchange(n, &[request::empty(Opcode::Ping)]).await?;
                match fatal {
                    Some(request) => lines.extend(self.exchange(n, std::slice::from_ref(request)).await?),
                    None => self.sessions[n].send_bytes(&(1_i32 << 20).to_be_bytes()).await?,
                }
                self.sessions[n].expect_closed().await?;
                Ok(lines)
            }
            Step::Resume(watches) => {
                let (id, since) = (self.sessions[n].id, self.sessions[n].last_zxid);
                self.sessions[n] = self.sessions[n].resume(self.address).await?;
                ensure!(self.sessions[n].id == id, "the session was not resumed");
                self.exchange(n, &[Request::new(watches.opcode, |out| out.i64(since).raw(&watches.body))]).await
            }
            Step::Replace => {
                let mut lines = self.exchange(n, &[request::empty(Opcode::CloseSession)]).await?;
                self.sessions[n].expect_closed().await?;
                let expired = self.sessions[n].resume(self.address).await?;
                self.sessions[n] = self.open().await?;
                lines.push(format!(
                    "{:?}",
                    (expired.id, expired.timeout_ms, expired.password, self.sessions[n].timeout_ms)
                ));
                Ok(lines)
            }
        }
    }

    async fn exchange(&mut self, n: usize, requests: &[Request]) -> Result<Vec<String>> {
        let (session, mut frames) = (&mut self.sessions[n], Vec::new());
        session.send(requests).await?;
        for request in requests {
            loop {
                let frame = session.receive().await?.with_context(|| format!("no reply to {request:?}"))?;
                if frame.xid != EVENT_XID {
                    *self.coverage.replies.entry((request.opcode, frame.code)).or_default() += 1;
                    frames.push((Some(request.opcode), frame));
                    break;
                }
                self.coverage.events += 1;
                frames.push((None, frame));
            }
        }
        self.transcriber.transcribe(frames)
    }
}

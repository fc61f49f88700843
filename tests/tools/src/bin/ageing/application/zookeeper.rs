//! The load on the ZooKeeper port. A lock is an ephemeral znode.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::{APP, PASSWORD, eventually},
    zookeeper::{
        Session,
        request::{self, EPHEMERAL, PERSISTENT, Request},
    },
};
use conclave_zookeeper::codec::{EVENT_XID, Opcode};

use super::SECOND;

const LOCKS: u64 = 34;
/// Each lock has a watch on its data and another on its children.
pub(super) const OPERATIONS: u64 = 3 * LOCKS;
const SESSION_TIMEOUT_MS: i32 = 15_000;
const HELD_LOCK: &str = "/held";
/// A persistent znode that each burst changes.
const SETTING: &str = "/setting";

async fn log_in(mut session: Session) -> Result<Session> {
    ensure!(session.id != 0, "the session has expired");
    session.succeed(&request::auth("digest", &format!("{APP}:{PASSWORD}"))).await?;
    Ok(session)
}

async fn open(address: SocketAddr) -> Result<Session> {
    log_in(Session::connect(address, (0, &[0; 16]), SESSION_TIMEOUT_MS, 0).await?).await
}

pub(super) async fn create_setting(address: SocketAddr) -> Result<()> {
    let mut session = eventually("ZooKeeper session", async || open(address).await).await?;
    session.succeed(&request::create(SETTING, b"", PERSISTENT)).await.map(drop)
}

pub(super) async fn hold_lock(address: SocketAddr) -> Result<()> {
    let mut session = eventually("ZooKeeper session", async || open(address).await).await?;
    session.succeed(&request::create(HELD_LOCK, b"holder", EPHEMERAL)).await?;

    let mut ticker = tokio::time::interval(SECOND);
    loop {
        ticker.tick().await;
        if let Ok(reply) = session.call(&request::read(Opcode::Exists, HELD_LOCK, false)).await {
            ensure!(reply.code == 0, "the ZooKeeper lock was lost: {reply:?}");
        } else {
            let resumed = eventually("resumed session", async || log_in(session.resume(address).await?).await).await;
            session = resumed.context("the ZooKeeper lock was lost")?;
        }
    }
}

/// Half of the locks are released, which fires their watches. The others end with their session, which expires in
/// every other round.
pub(super) async fn burst(address: SocketAddr, round: u64) -> Result<()> {
    let path = |n| format!("/lock-{round}-{n}");
    let mut requests: Vec<_> = (0..LOCKS).map(|n| request::create(&path(n), b"", EPHEMERAL)).collect();
    for opcode in [Opcode::GetData, Opcode::GetChildren] {
        requests.extend((0..LOCKS).map(|n| request::read(opcode, &path(n), true)));
    }
    requests.extend((0..LOCKS / 2).map(|n| Request::new(Opcode::Delete, |out| out.string(&path(n)).i32(-1))));
    requests.push(request::set_data(SETTING, &round.to_be_bytes(), -1));
    if round.is_multiple_of(2) {
        requests.push(request::empty(Opcode::CloseSession));
    }

    let mut session = open(address).await?;
    session.send(&requests).await?;
    let mut replies = 0;
    let mut events = 0;
    while replies < requests.len() || events < LOCKS / 2 {
        let reply = session.receive().await?.context("the connection closed")?;
        ensure!(reply.code == 0, "{reply:?}");
        if reply.xid == EVENT_XID { events += 1 } else { replies += 1 }
    }
    Ok(())
}

/// Returns the encoded data and stat of the persistent znode. A restore ends all sessions, and so deletes the others.
pub(crate) async fn read_setting(address: SocketAddr) -> Result<Vec<u8>> {
    open(address).await?.succeed(&request::read(Opcode::GetData, SETTING, false)).await
}

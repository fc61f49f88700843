//! Tests that znodes are imported, browsed, backed up and transferred exactly.

mod import;
mod interrupted;
mod operations;
mod reports;

use std::{collections::BTreeMap, net::SocketAddr};

use anyhow::Result;
use conclave_state::znode::{child_path, perms};
use conclave_tests::zookeeper::{
    Session,
    request::{self, EPHEMERAL, PERSISTENT, Request},
};
use conclave_zookeeper::codec::{Opcode, Reader};

const CREDENTIALS: &str = "ann:secret";
const SEQUENTIAL: i32 = 2;
/// The parent of an ephemeral znode whose session stays open. Its Stat changes when that session ends.
const LIVE: &str = "/live";

/// The replies to `getData` and `getACL`, which include the Stat, by path.
type Dump = BTreeMap<String, [Vec<u8>; 2]>;

async fn log_in(address: SocketAddr) -> Result<Session> {
    let mut session = Session::open(address).await?;
    session.succeed(&request::auth("digest", CREDENTIALS)).await?;
    Ok(session)
}

/// Makes every kind of change below `top`, and closes its session.
async fn populate(address: SocketAddr, top: &str) -> Result<()> {
    let (mut session, at) = (log_in(address).await?, |name: &str| child_path(top, name));
    let open = [request::acl(perms::ALL, "world", "anyone")];
    let private = [request::acl(perms::ALL, "auth", ""), request::acl(perms::READ, "ip", "127.0.0.0/8")];
    let item = request::create(&at("queue/n"), b"item", SEQUENTIAL);
    let changes = [
        request::create(top, b"first", PERSISTENT),
        request::create(&at("large é"), &vec![0xff; 200_000], PERSISTENT),
        request::create(&at("closed"), b"", EPHEMERAL),
        Request::new(Opcode::Create2, |out| out.string(&at("private")).buffer(None).acls(&private).i32(PERSISTENT)),
        Request::new(Opcode::CreateContainer, |out| out.string(&at("queue")).string("").acls(&open).i32(4)),
        Request::new(Opcode::CreateTtl, |out| out.string(&at("ttl")).string("").acls(&open).i32(5).i64(86_400_000)),
        request::multi(
            Opcode::Multi,
            &[item.clone(), item.clone(), item.clone(), request::set_data(top, b"second", 0)],
        ),
        // This multi fails, which its reply reports in the body.
        request::multi(Opcode::Multi, &[item, request::set_data(top, b"never", 0)]),
        Request::new(Opcode::Delete, |out| out.string(&at("queue/n0000000002")).i32(-1)),
        Request::new(Opcode::SetAcl, |out| out.string(&at("ttl")).acls(&private).i32(0)),
        request::empty(Opcode::CloseSession),
    ];
    for change in changes {
        session.succeed(&change).await?;
    }
    Ok(())
}

async fn hold_ephemeral(address: SocketAddr) -> Result<Session> {
    let mut session = Session::open(address).await?;
    session.succeed(&request::create(LIVE, b"", PERSISTENT)).await?;
    session.succeed(&request::create(&child_path(LIVE, "owner"), b"", EPHEMERAL)).await?;
    Ok(session)
}

async fn children(session: &mut Session, path: &str) -> Result<Vec<String>> {
    Ok(Reader::new(&session.succeed(&request::read(Opcode::GetChildren, path, false)).await?).list(Reader::string)?)
}

/// Reads the whole tree except [`LIVE`].
async fn dump(address: SocketAddr) -> Result<Dump> {
    let (mut session, mut unread, mut dump) = (log_in(address).await?, vec!["/".to_owned()], Dump::new());
    while let Some(path) = unread.pop() {
        let names = children(&mut session, &path).await?;
        unread.extend(names.iter().map(|name| child_path(&path, name)).filter(|child| child != LIVE));
        let data = session.succeed(&request::read(Opcode::GetData, &path, false)).await?;
        let acl = session.succeed(&Request::new(Opcode::GetAcl, |out| out.string(&path))).await?;
        dump.insert(path, [data, acl]);
    }
    Ok(dump)
}

/// Checks a copy of a tree. `holder`, from [`hold_ephemeral`] at the source, must be told that its session has expired.
async fn assert_copy(address: SocketAddr, expected: &Dump, holder: &Session) -> Result<()> {
    assert_eq!(holder.resume(address).await?.id, 0);
    let found = dump(address).await?;
    assert_eq!(Vec::from_iter(found.keys()), Vec::from_iter(expected.keys()));
    assert_eq!(found.keys().find(|path| found[*path] != expected[*path]), None);
    let mut session = Session::open(address).await?;
    assert_eq!(children(&mut session, LIVE).await?, [""; 0]);
    let created = session.succeed(&request::create("/one/queue/n", b"", SEQUENTIAL)).await?;
    assert_eq!(Reader::new(&created).string()?, "/one/queue/n0000000003");
    assert!(session.last_zxid > holder.last_zxid + (1 << 32));
    Ok(())
}

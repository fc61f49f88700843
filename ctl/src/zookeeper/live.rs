//! Reads the tree of a running ZooKeeper ensemble for `zookeeper import`, with a minimal blocking client.
//!
//! The znodes are read one by one, so concurrent writes could give a tree that never existed. The tree is therefore
//! walked twice, and the read fails if the second walk finds a change.

use std::{
    io::{self, BufReader, Read, Write},
    net::{TcpStream, ToSocketAddrs},
    time::Duration,
};

use bytes::Bytes;
use conclave_state::znode::{Code, Record, Stat, Zxid, child_path};
use conclave_zookeeper::codec::{Opcode, Reader, Writer};

use super::{SourceError, SourceTree};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The session timeout, and the longest wait for a reply.
const TIMEOUT_MS: u16 = 30_000;
const MAX_REPLY_BYTES: u64 = 256 << 20;
/// The znodes that are requested at a time.
const WINDOW_ZNODES: usize = 128;
const DEFAULT_PORT: u16 = 2181;
/// The first field of an auth request, which servers ignore.
const AUTH_TYPE: i32 = 0;

/// Reads from the first of the comma-separated `servers` that accepts a session. `credentials` are `user:password`.
pub(crate) fn read(servers: &str, credentials: &[String]) -> Result<SourceTree, SourceError> {
    let mut servers = servers.split(',').map(|server| server.trim().trim_start_matches("zk://"));
    let mut opened = Session::open(servers.next().unwrap_or_default());
    for server in servers {
        if opened.is_ok() {
            break;
        }
        opened = Session::open(server);
    }
    let mut session = opened?;

    for credential in credentials {
        session.enqueue(Opcode::Auth, |out| out.i32(AUTH_TYPE).string("digest").string(credential));
        session.receive("/")?;
    }

    let tree = read_twice(&mut session);
    session.enqueue(Opcode::CloseSession, |out| out);
    // If this fails, the session expires.
    let _ = session.receive("/");
    tree
}

fn read_twice(session: &mut Session) -> Result<SourceTree, SourceError> {
    let mut tree = SourceTree::default();
    session.walk(|record, is_ephemeral| tree.add(record, is_ephemeral))?;

    // A write to a znode changes its `mzxid`, and a new ACL its `aversion`. Creating or deleting a znode changes the
    // `pzxid` of its parent.
    let versions = |record: &Record| (record.mzxid, record.pzxid, record.aversion);
    session.walk(|record, is_ephemeral| {
        let is_same = is_ephemeral || tree.nodes.get(&record.path).map(versions) == Some(versions(&record));
        if is_same { Ok(()) } else { Err(SourceError::Changed(record.path)) }
    })?;

    let warning = "containers and TTL nodes become persistent, because only the data directory records their kind";
    Ok(SourceTree { zxid: session.zxid, warnings: vec![warning.to_owned()], ..tree })
}

/// A session that pipelines requests and sets no watches, so each frame is the next reply.
struct Session {
    server: String,
    stream: BufReader<TcpStream>,
    unsent: Vec<u8>,
    /// The number of the last request.
    xid: i32,
    /// The highest zxid of any reply.
    zxid: Zxid,
}

impl Session {
    fn open(server: &str) -> Result<Self, SourceError> {
        let stream = connect(server).map_err(|reason| SourceError::Connection { server: server.to_owned(), reason })?;
        let mut unsent = Vec::new();
        // Protocol version, last zxid seen, timeout, session and password.
        Writer(&mut unsent).frame(|out| out.i32(0).i64(0).i32(TIMEOUT_MS.into()).i64(0).buffer(Some(&[0; 16])));
        let mut session = Self { server: server.to_owned(), stream: BufReader::new(stream), unsent, xid: 0, zxid: 0 };
        session.flush_and_read()?;
        Ok(session)
    }

    fn enqueue(&mut self, opcode: Opcode, body: impl for<'w, 'b> FnOnce(&'w mut Writer<'b>) -> &'w mut Writer<'b>) {
        self.xid += 1;
        Writer(&mut self.unsent).frame(|out| body(out.i32(self.xid).i32(opcode.number())));
    }

    /// Sends the queued requests, and reads one frame.
    fn flush_and_read(&mut self) -> Result<Vec<u8>, SourceError> {
        let sent = self.stream.get_mut().write_all(&std::mem::take(&mut self.unsent));
        sent.and_then(|()| read_frame(&mut self.stream)).map_err(|error| {
            let reason = match error.kind() {
                io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
                io::ErrorKind::UnexpectedEof => {
                    io::Error::other("it closed the connection; it may require TLS or lack a quorum")
                }
                _ => error,
            };
            SourceError::Connection { server: self.server.clone(), reason }
        })
    }

    /// Returns the body of the next reply, after sending any queued requests. `path` is only for errors.
    fn receive(&mut self, path: &str) -> Result<Vec<u8>, SourceError> {
        let frame = self.flush_and_read()?;
        let mut fields = Reader::new(&frame);
        let _xid = fields.i32()?;
        let zxid = fields.i64()?;
        let code = fields.i32()?;
        self.zxid = self.zxid.max(zxid);
        match code {
            0 => Ok(fields.rest().to_vec()),
            _ if code == Code::NoAuth as i32 => Err(SourceError::Denied(path.to_owned())),
            _ if code == Code::NoNode as i32 => Err(SourceError::Changed(path.to_owned())),
            _ => Err(SourceError::Rejected { path: path.to_owned(), code }),
        }
    }

    /// Visits each znode after its parent, with whether it is ephemeral.
    fn walk(&mut self, mut visit: impl FnMut(Record, bool) -> Result<(), SourceError>) -> Result<(), SourceError> {
        // Make the server catch up with its leader first.
        self.enqueue(Opcode::Sync, |out| out.string("/"));
        self.receive("/")?;

        let mut unread = vec!["/".to_owned()];
        while !unread.is_empty() {
            let window = unread.split_off(unread.len().saturating_sub(WINDOW_ZNODES));
            let set_watch = false;
            for path in &window {
                self.enqueue(Opcode::GetChildren2, |out| out.string(path).bool(set_watch));
                self.enqueue(Opcode::GetAcl, |out| out.string(path));
                self.enqueue(Opcode::GetData, |out| out.string(path).bool(set_watch));
            }
            for path in window {
                let reply = self.receive(&path)?;
                let mut fields = Reader::new(&reply);
                unread.extend(fields.list(Reader::string)?.iter().map(|name| child_path(&path, name)));
                // All three replies have a Stat. Keep the first, so that the second walk notices a change between them.
                let stat = fields.stat()?;
                visit(self.receive_record(path, stat)?, stat.ephemeral_owner != 0)?;
            }
        }
        Ok(())
    }

    /// Reads the replies to `GetAcl` and `GetData`.
    fn receive_record(&mut self, path: String, stat: Stat) -> Result<Record, SourceError> {
        let Stat { czxid, mzxid, pzxid, ctime, mtime, version, aversion, .. } = stat;
        let acl = Reader::new(&self.receive(&path)?).acls()?;
        let data = Reader::new(&self.receive(&path)?).buffer()?.map(Bytes::copy_from_slice);
        // Without the admin permission, the server replaces each password hash with `x`.
        if acl.iter().any(|entry| entry.scheme == "digest" && entry.id.ends_with(":x")) {
            return Err(SourceError::Denied(path));
        }
        // The import needs the number of children ever created, from which sequential znodes get their names.
        // `cversion` is creations plus deletions, and `num_children` is creations minus deletions, so their sum is
        // twice that number.
        let children_created = (stat.cversion.wrapping_add(stat.num_children).cast_unsigned() / 2).cast_signed();
        let record = Record { path, data, acl, children_created, ..Record::default() };
        Ok(Record { czxid, mzxid, pzxid, ctime, mtime, version, aversion, ..record })
    }
}

fn connect(server: &str) -> io::Result<TcpStream> {
    if server.contains('/') {
        return Err(io::Error::other("expected HOST:PORT, without TLS or a chroot path"));
    }
    let addresses =
        if server.contains(':') { server.to_socket_addrs() } else { (server, DEFAULT_PORT).to_socket_addrs() };
    let mut stream: io::Result<TcpStream> = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses? {
        stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT);
        if stream.is_ok() {
            break;
        }
    }

    let stream = stream?;
    let timeout = Some(Duration::from_millis(TIMEOUT_MS.into()));
    stream.set_nodelay(true)?;
    stream.set_read_timeout(timeout)?;
    stream.set_write_timeout(timeout)?;
    Ok(stream)
}

fn read_frame(stream: &mut impl Read) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if u64::from(length) > MAX_REPLY_BYTES {
        return Err(io::Error::other("the reply is too large, or not in ZooKeeper's protocol"));
    }
    let mut frame = vec![0; length as usize];
    stream.read_exact(&mut frame)?;
    Ok(frame)
}

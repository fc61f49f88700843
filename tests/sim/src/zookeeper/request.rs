//! The requests of simulated ZooKeeper clients.

use bytes::{Buf, Bytes};
use conclave_state::znode::{Acl, Create, Delete, Op, SetData, Zxid, perms};
use conclave_zookeeper::codec::{Opcode, Writer};
use rand::{Rng, RngExt};

use super::model::{CONTAINER, EPHEMERAL, SEQUENTIAL};

/// Few, so that clients collide. The root comes first.
const PATHS: [&str; 7] = ["/", "/a", "/b", "/a/x", "/a/y", "/b/x", "/a/x/z"];
const RECURSIVE_MODE: i32 = 1;

#[derive(Clone, Debug)]
pub(super) enum Request {
    /// Its last operation writes a [`Tag`].
    Write(Vec<Op>),
    /// `exists`, `getData` or `getChildren2`.
    Read {
        opcode: Opcode,
        path: &'static str,
        watch: bool,
    },
    /// Restores the data, existence and child watches.
    SetWatches(Zxid, [Vec<&'static str>; 3]),
    /// Sets a recursive watch on the root.
    WatchAll,
    Sync,
    Ping,
    Close,
}

/// Identifies a write by the client's own count of its connections, and of the writes on that connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tag {
    pub(super) connection: u32,
    pub(super) number: u32,
}

impl Tag {
    pub(super) fn of(ops: &[Op]) -> Option<Self> {
        let (Op::Create(Create { data, .. }) | Op::SetData(SetData { data, .. })) = ops.last()? else { return None };
        data.clone().map(|mut data| Self { connection: data.get_u32(), number: data.get_u32() })
    }
}

impl Request {
    pub(super) fn random_read(rng: &mut impl Rng, may_watch: bool) -> Self {
        let opcode = [Opcode::Exists, Opcode::GetData, Opcode::GetChildren2][rng.random_range(0..3)];
        Self::Read { opcode, path: PATHS[rng.random_range(0..PATHS.len())], watch: may_watch && rng.random() }
    }

    pub(super) fn random_write(rng: &mut impl Rng, tag: Tag) -> Self {
        let mut data = [tag.connection, tag.number].map(u32::to_be_bytes).concat();
        if rng.random_ratio(1, 20) {
            // Large enough to be stored apart from its znode.
            data.resize(600, 0);
        }
        let (data, path) = (Some(Bytes::from(data)), PATHS[rng.random_range(1..PATHS.len())]);
        let version = [-1, -1, -1, 0, 1][rng.random_range(0..5)];
        let flags =
            [0, 0, 0, CONTAINER, CONTAINER, EPHEMERAL, EPHEMERAL, EPHEMERAL | SEQUENTIAL][rng.random_range(0..8)];
        let acl = vec![Acl { perms: perms::ALL, scheme: "world".into(), id: "anyone".into() }];
        let create = Op::Create(Create { path: path.into(), data: data.clone(), acl, flags, ttl_ms: None });
        let delete = Op::Delete(Delete { path: path.into(), version });
        let set = |path: &str, version| Op::SetData(SetData { path: path.into(), data, version });
        Self::Write(match rng.random_range(0..5) {
            0 => vec![create],
            1 => vec![set(path, version)],
            2 => vec![delete, create],
            3 => vec![delete, set("/", -1)],
            _ => vec![create, set("/a", version)],
        })
    }

    pub(super) fn encode(&self, xid: i32) -> Vec<u8> {
        let mut frame = Vec::new();
        Writer(&mut frame).frame(|out| match self {
            Self::Write(ops) if ops.len() == 1 => operation(out.i32(xid), &ops[0], |out| out),
            Self::Write(ops) => {
                let out = out.i32(xid).i32(Opcode::Multi.number());
                ops.iter()
                    .fold(out, |out, op| operation(out, op, |out| out.bool(false).i32(-1)))
                    .i32(-1)
                    .bool(true)
                    .i32(-1)
            }
            Self::Read { opcode, path, watch } => out.i32(xid).i32(opcode.number()).string(path).bool(*watch),
            Self::SetWatches(zxid, lists) => {
                let out = out.i32(xid).i32(Opcode::SetWatches.number()).i64(*zxid);
                lists.iter().fold(out, |out, paths| out.list(paths, |out, path| out.string(path)))
            }
            Self::WatchAll => out.i32(xid).i32(Opcode::AddWatch.number()).string("/").i32(RECURSIVE_MODE),
            Self::Sync => out.i32(xid).i32(Opcode::Sync.number()).string("/"),
            Self::Ping => out.i32(xid).i32(Opcode::Ping.number()),
            Self::Close => out.i32(xid).i32(Opcode::CloseSession.number()),
        });
        frame
    }
}

/// Writes an operation's opcode, the rest of its `header`, and its fields.
fn operation<'w, 'b>(
    out: &'w mut Writer<'b>,
    op: &Op,
    header: fn(&'w mut Writer<'b>) -> &'w mut Writer<'b>,
) -> &'w mut Writer<'b> {
    match op {
        Op::Create(Create { path, data, acl, flags, .. }) => {
            let opcode = if *flags == CONTAINER { Opcode::CreateContainer } else { Opcode::Create };
            header(out.i32(opcode.number())).string(path).buffer(data.as_deref()).acls(acl).i32(*flags)
        }
        Op::Delete(Delete { path, version }) => header(out.i32(Opcode::Delete.number())).string(path).i32(*version),
        Op::SetData(SetData { path, data, version }) => {
            header(out.i32(Opcode::SetData.number())).string(path).buffer(data.as_deref()).i32(*version)
        }
        Op::SetAcl(_) | Op::Check(_) => unreachable!("the simulator never sends this operation"),
    }
}

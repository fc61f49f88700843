//! Decodes requests. As in ZooKeeper, bytes after the last field are ignored. The state machine validates writes.
//!
//! An *xid* is the client's number for a request, and a *zxid* the cluster's number for a write. A *multi* is a request
//! with several operations. Each call on a `Reader` consumes a field, so the order of fields in the struct literals
//! below is their order on the wire.

use std::ops::RangeInclusive;

use bytes::Bytes;
use conclave_state::znode::{Check, Code, Create, Delete, Op, SessionId, SetAcl, SetData, Zxid};

use super::{Malformed, Opcode, Reader};
use crate::watches::Modes;

/// A create's `flags` are a mode, not bits: 0 to 3 are persistent or ephemeral, 4 is a container, and 5 and 6 have a TTL.
const CONTAINER_FLAGS: i32 = 4;
const TTL_FLAGS: RangeInclusive<i32> = 5..=6;

/// The kinds of watch for which `setWatches` and `setWatches2` send a list of paths, in the order of those lists.
const SET_WATCHES_KINDS: &[RestoredWatch] = &[RestoredWatch::Data, RestoredWatch::Exists, RestoredWatch::Children];
const SET_WATCHES2_KINDS: &[RestoredWatch] = &[
    RestoredWatch::Data,
    RestoredWatch::Exists,
    RestoredWatch::Children,
    RestoredWatch::Persistent,
    RestoredWatch::Recursive,
];

/// The handshake, which opens a session or resumes one.
#[derive(Clone)]
pub(crate) struct Connect {
    pub(crate) last_zxid_seen: Zxid,
    pub(crate) timeout_ms: i32,
    /// Zero opens a new session.
    pub(crate) session: SessionId,
    pub(crate) password: Vec<u8>,
    /// Older clients neither send nor expect this field.
    pub(crate) has_read_only_field: bool,
}

impl Connect {
    pub(crate) fn decode(mut record: Reader<'_>) -> Result<Self, Malformed> {
        let _protocol_version = record.i32()?;
        Ok(Self {
            last_zxid_seen: record.i64()?,
            timeout_ms: record.i32()?,
            session: record.i64()?,
            password: record.buffer()?.unwrap_or_default().to_vec(),
            has_read_only_field: record.bool().is_ok(),
        })
    }
}

/// A request in an established session.
pub(crate) enum Request {
    Write(Write),
    Read(Read),
    Auth {
        scheme: String,
        credentials: Vec<u8>,
    },
    Sasl {
        token: Vec<u8>,
    },
    /// A request that always fails.
    Invalid(Code),
}

/// A request that goes through the Raft log.
#[derive(Default)]
pub(crate) struct Write {
    /// Empty for `closeSession`.
    pub(crate) ops: Vec<Op>,
    /// In a multi, the type of each operation's result.
    pub(crate) result_types: Vec<Opcode>,
}

/// A request that this member answers from its own state.
pub(crate) enum Read {
    Ping,
    WhoAmI,
    Sync {
        path: String,
    },
    Node {
        projection: Projection,
        path: String,
        watch: bool,
    },
    Multi(Vec<(Projection, String)>),
    Ephemerals {
        prefix: String,
    },
    AddWatch {
        path: String,
        mode: Modes,
    },
    /// `checkWatches` or `removeWatches`.
    FindWatches {
        path: String,
        modes: Modes,
        remove: bool,
    },
    SetWatches {
        since: Zxid,
        watches: Vec<(RestoredWatch, String)>,
    },
}

/// The part of a node that a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Projection {
    Stat,
    Data,
    Acl,
    Children,
    ChildrenAndStat,
    DescendantCount,
}

/// The kind of a watch that a client sets again after reconnecting.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RestoredWatch {
    Data,
    Exists,
    Children,
    Persistent,
    Recursive,
}

impl Request {
    /// Decodes a frame into its xid, opcode and request. Fails only if ZooKeeper would close the connection without a reply.
    pub(crate) fn decode(mut record: Reader<'_>) -> Result<(i32, Opcode, Self), Malformed> {
        let xid = record.i32()?;
        let opcode = Opcode::from_number(record.i32()?);
        let request = match opcode {
            Opcode::Auth => {
                let _type = record.i32()?;
                Self::Auth { scheme: record.string()?, credentials: record.buffer()?.unwrap_or_default().to_vec() }
            }
            Opcode::Sasl => Self::Sasl { token: record.buffer()?.unwrap_or_default().to_vec() },
            _ => Self::decode_body(opcode, &mut record).unwrap_or(Self::Invalid(Code::Marshalling)),
        };
        Ok((xid, opcode, request))
    }

    fn decode_body(opcode: Opcode, record: &mut Reader<'_>) -> Result<Self, Malformed> {
        use Opcode::{Create, Create2, CreateContainer, CreateTtl, Delete, SetAcl, SetData};
        Ok(match opcode {
            Create | Create2 | CreateContainer | CreateTtl | Delete | SetData | SetAcl => {
                Self::Write(Write { ops: vec![operation(opcode, record)?], result_types: Vec::new() })
            }
            Opcode::Multi => {
                let (ops, result_types) = multi(record, multi_operation)?.into_iter().unzip();
                Self::Write(Write { ops, result_types })
            }
            Opcode::CloseSession => Self::Write(Write::default()),
            Opcode::Reconfig => Self::Invalid(Code::ReconfigDisabled),
            _ => read(opcode, record)?.map_or(Self::Invalid(Code::Unimplemented), Self::Read),
        })
    }
}

/// Returns `None` if the opcode is not a read.
fn read(opcode: Opcode, record: &mut Reader<'_>) -> Result<Option<Read>, Malformed> {
    // The flag that asks for a watch follows the path, in the requests that can set one.
    let mut node = |projection: Projection| {
        let can_watch = !matches!(projection, Projection::Acl | Projection::DescendantCount);
        let path = required_path(record)?;
        let watch = if can_watch { record.bool()? } else { false };
        Ok(Read::Node { projection, path, watch })
    };
    Ok(Some(match opcode {
        Opcode::Exists => node(Projection::Stat)?,
        Opcode::GetData => node(Projection::Data)?,
        Opcode::GetChildren => node(Projection::Children)?,
        Opcode::GetChildren2 => node(Projection::ChildrenAndStat)?,
        Opcode::GetAcl => node(Projection::Acl)?,
        Opcode::GetAllChildrenNumber => node(Projection::DescendantCount)?,
        Opcode::Ping => Read::Ping,
        Opcode::WhoAmI => Read::WhoAmI,
        Opcode::Sync => Read::Sync { path: record.string()? },
        Opcode::GetEphemerals => Read::Ephemerals { prefix: record.string()? },
        Opcode::MultiRead => Read::Multi(multi(record, multi_read)?),
        Opcode::AddWatch => Read::AddWatch {
            path: record.string()?,
            mode: match record.i32()? {
                0 => Modes::PERSISTENT,
                1 => Modes::RECURSIVE,
                _ => return Err(Malformed),
            },
        },
        Opcode::CheckWatches | Opcode::RemoveWatches => Read::FindWatches {
            path: record.string()?,
            modes: match record.i32()? {
                1 => Modes::CHILDREN,
                2 => Modes::DATA,
                3 => Modes::ALL,
                4 => Modes::PERSISTENT,
                5 => Modes::RECURSIVE,
                _ => return Err(Malformed),
            },
            remove: opcode == Opcode::RemoveWatches,
        },
        Opcode::SetWatches => set_watches(record, SET_WATCHES_KINDS)?,
        Opcode::SetWatches2 => set_watches(record, SET_WATCHES2_KINDS)?,
        _ => return Ok(None),
    }))
}

/// Reads a path that must not be null.
fn required_path(record: &mut Reader<'_>) -> Result<String, Malformed> {
    Ok(String::from_utf8_lossy(record.buffer()?.ok_or(Malformed)?).into_owned())
}

/// Decodes the last zxid that the client has seen, and then a list of paths for each of `kinds`.
fn set_watches(record: &mut Reader<'_>, kinds: &[RestoredWatch]) -> Result<Read, Malformed> {
    let since = record.i64()?;
    let mut watches = Vec::new();
    for &kind in kinds {
        watches.extend(record.list(|record| Ok((kind, record.string()?)))?);
    }
    Ok(Read::SetWatches { since, watches })
}

fn operation(opcode: Opcode, record: &mut Reader<'_>) -> Result<Op, Malformed> {
    let path = record.string()?;
    let data = |record: &mut Reader<'_>| record.buffer().map(|data| data.map(Bytes::copy_from_slice));
    Ok(match opcode {
        Opcode::Create | Opcode::Create2 | Opcode::CreateContainer | Opcode::CreateTtl => Op::Create(Create {
            path,
            data: data(record)?,
            acl: record.acls()?,
            flags: record.i32()?,
            ttl_ms: if opcode == Opcode::CreateTtl { Some(record.i64()?) } else { None },
        }),
        Opcode::Delete => Op::Delete(Delete { path, version: record.i32()? }),
        Opcode::SetData => Op::SetData(SetData { path, data: data(record)?, version: record.i32()? }),
        Opcode::SetAcl => Op::SetAcl(SetAcl { path, acl: record.acls()?, version: record.i32()? }),
        Opcode::Check => Op::Check(Check { path, version: record.i32()? }),
        _ => return Err(Malformed),
    })
}

/// Decodes the operations of a multi with `item`. Each follows a header, and a header with `is_end` ends the list.
fn multi<T>(
    record: &mut Reader<'_>,
    item: fn(Opcode, &mut Reader<'_>) -> Result<T, Malformed>,
) -> Result<Vec<T>, Malformed> {
    let mut items = Vec::new();
    loop {
        let opcode = Opcode::from_number(record.i32()?);
        let is_end = record.bool()?;
        let _error = record.i32()?;
        if is_end {
            return Ok(items);
        }
        items.push(item(opcode, record)?);
    }
}

/// Returns an operation and the type of its result. Inside a multi, ZooKeeper lets a create's flags override its opcode.
/// For a create, that means:
///
/// - Without a TTL field, the flags must name a mode that needs no TTL.
/// - A TTL field is ignored unless the flags name a TTL mode.
/// - The result is a `Create2`, which includes a Stat, for a container or TTL mode, or if the opcode asks for it.
fn multi_operation(opcode: Opcode, record: &mut Reader<'_>) -> Result<(Op, Opcode), Malformed> {
    let mut op = operation(opcode, record)?;
    let result_type = match &mut op {
        Op::SetAcl(_) => return Err(Malformed),
        Op::Create(Create { flags, ttl_ms: None, .. }) if !(0..=CONTAINER_FLAGS).contains(flags) => {
            return Err(Malformed);
        }
        Op::Create(create) => {
            if !TTL_FLAGS.contains(&create.flags) {
                create.ttl_ms = None;
            }
            let has_stat =
                create.flags >= CONTAINER_FLAGS || matches!(opcode, Opcode::Create2 | Opcode::CreateContainer);
            if has_stat { Opcode::Create2 } else { Opcode::Create }
        }
        Op::Delete(_) | Op::SetData(_) | Op::Check(_) => opcode,
    };
    Ok((op, result_type))
}

fn multi_read(opcode: Opcode, record: &mut Reader<'_>) -> Result<(Projection, String), Malformed> {
    let path = required_path(record)?;
    let _watch = record.bool()?;
    match opcode {
        Opcode::GetData => Ok((Projection::Data, path)),
        Opcode::GetChildren => Ok((Projection::Children, path)),
        _ => Err(Malformed),
    }
}

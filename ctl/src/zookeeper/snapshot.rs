//! Reads and writes a ZooKeeper snapshot: a header, the sessions, a table of ACLs, the znodes and a checksum.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    io::{self, Read},
    path::Path,
};

use bytes::Bytes;
use conclave_state::znode::Record;
use conclave_zookeeper::codec::{Malformed, Reader, Writer};

use super::{FileError, after_header, checksum, replay::Replay};

/// The ID of the ACL that permits everything. It is not in the table, and a `Record` has an empty list for it.
const OPEN_ACL: i64 = -1;

// A znode's owner field also encodes its kind. It is 0 for a persistent znode, and the session for an ephemeral one.
/// The stored owner of a container.
const CONTAINER_OWNER: i64 = i64::MIN;
/// The stored owner of a TTL node is this plus its TTL.
const TTL_OWNER: i64 = 0xff << 56;
const TTL_MASK: i64 = (1 << 40) - 1;

/// snappy-java's own stream format has this magic, two version numbers, and blocks that follow their length.
const SNAPPY_MAGIC: &[u8] = b"\x82SNAPPY\0";

pub(super) fn read(path: &Path) -> Result<Replay, FileError> {
    let file = fs::read(path)?;
    parse(&match path.extension().and_then(OsStr::to_str) {
        Some("gz") => decompress_gzip(&file)?,
        Some("snappy") => decompress_snappy(&file)?,
        _ => file,
    })
}

fn decompress_gzip(file: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::new();
    flate2::bufread::GzDecoder::new(file).read_to_end(&mut plain)?;
    Ok(plain)
}

fn decompress_snappy(file: &[u8]) -> Result<Vec<u8>, FileError> {
    let mut blocks = Reader::new(file.strip_prefix(SNAPPY_MAGIC).ok_or(FileError::Foreign)?);
    let _versions = blocks.i64()?;
    let mut plain = Vec::new();
    while !blocks.rest().is_empty() {
        let block = blocks.buffer()?.ok_or(Malformed)?;
        plain.extend(snap::raw::Decoder::new().decompress_vec(block).map_err(|_| Malformed)?);
    }
    Ok(plain)
}

fn parse(file: &[u8]) -> Result<Replay, FileError> {
    let mut fields = Reader::new(after_header(file, b"ZKSN")?);
    // Each session has an ID and a timeout.
    let _sessions = fields.list(|session| Ok((session.i64()?, session.i32()?)))?;
    let acls = fields.list(|entry| Ok((entry.i64()?, entry.acls()?)))?;
    let acls: BTreeMap<_, _> = acls.into_iter().chain([(OPEN_ACL, Vec::new())]).collect();

    let mut replay = Replay::default();
    loop {
        // The root's path is empty, and a slash ends the list.
        let path = match fields.string()?.as_str() {
            "/" => break,
            "" => "/".to_owned(),
            path => path.to_owned(),
        };
        let data = fields.buffer()?.map(Bytes::copy_from_slice);
        // ZooKeeper keeps serving while it writes a snapshot, so a znode may use an ACL that is newer than the table.
        // `acl` is then `None`, and the replay of the transaction logs supplies it.
        let acl = acls.get(&fields.i64()?).cloned();
        let (record, owner) = read_stat(&mut fields)?;
        replay.insert(Record { path, data, ..record }, acl, owner);
    }

    let end = file.len() - fields.rest().len();
    if fields.i64()? == checksum(&file[..end]) { Ok(replay) } else { Err(FileError::Checksum(end)) }
}

/// Reads a stored Stat. Also returns the session of an ephemeral znode.
fn read_stat(fields: &mut Reader<'_>) -> Result<(Record, Option<i64>), Malformed> {
    let czxid = fields.i64()?;
    let mzxid = fields.i64()?;
    let ctime = fields.i64()?;
    let mtime = fields.i64()?;
    let version = fields.i32()?;
    let children_created = fields.i32()?;
    let aversion = fields.i32()?;
    let owner = fields.i64()?;
    let pzxid = fields.i64()?;

    let record = Record { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, ..Record::default() };
    Ok(match owner {
        0 => (record, None),
        CONTAINER_OWNER => (Record { container: true, ..record }, None),
        _ if owner & !TTL_MASK == TTL_OWNER => (Record { ttl_ms: owner & TTL_MASK, ..record }, None),
        session => (record, Some(session)),
    })
}

/// Returns a snapshot without sessions. Each record must follow its parent.
pub(crate) fn encode(records: &[Record]) -> Vec<u8> {
    // Equal ACLs share one entry of the table. The key is the encoded ACL.
    let mut acl_ids = BTreeMap::<Vec<u8>, i64>::new();
    let mut nodes = Vec::new();
    for record in records {
        let mut acl = Vec::new();
        Writer(&mut acl).acls(&record.acl);
        let next_id = acl_ids.len() as i64 + 1;
        let acl_id = if record.acl.is_empty() { OPEN_ACL } else { *acl_ids.entry(acl).or_insert(next_id) };
        write_node(&mut Writer(&mut nodes), record, acl_id);
    }

    let mut file = Vec::new();
    let mut out = Writer(&mut file);
    // The format version, the database ID and the number of sessions.
    out.raw(b"ZKSN").i32(2).i64(-1).i32(0);
    out.list(&Vec::from_iter(acl_ids), |out, (acl, id)| out.i64(*id).raw(acl));
    out.raw(&nodes).string("/");

    let sum = checksum(&file);
    Writer(&mut file).i64(sum).string("/");
    file
}

fn write_node(out: &mut Writer<'_>, record: &Record, acl_id: i64) {
    let owner = match record.ttl_ms {
        _ if record.container => CONTAINER_OWNER,
        0 => 0,
        ttl_ms => TTL_OWNER | ttl_ms,
    };
    out.string(record.path.trim_end_matches('/')).buffer(record.data.as_deref()).i64(acl_id);
    out.i64(record.czxid).i64(record.mzxid).i64(record.ctime).i64(record.mtime);
    out.i32(record.version).i32(record.children_created).i32(record.aversion).i64(owner).i64(record.pzxid);
}

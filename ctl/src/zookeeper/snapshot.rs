//! Reads a ZooKeeper snapshot: a header, the sessions, a table of ACLs, the znodes and a checksum.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs,
    io::{self, Read},
    path::Path,
};

use bytes::Bytes;
use conclave_state::znode::Record;
use conclave_zookeeper::codec::{Malformed, Reader};

use super::{FileError, after_header, checksum, replay::Replay};

/// The ID of the ACL that permits everything. It is not in the table.
const OPEN_ACL: i64 = -1;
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
    let (_versions, mut plain) = (blocks.i64()?, Vec::new());
    while !blocks.rest().is_empty() {
        let block = blocks.buffer()?.ok_or(Malformed)?;
        plain.extend(snap::raw::Decoder::new().decompress_vec(block).map_err(|_| Malformed)?);
    }
    Ok(plain)
}

fn parse(file: &[u8]) -> Result<Replay, FileError> {
    let mut fields = Reader::new(after_header(file, b"ZKSN")?);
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
        let (data, acl) = (fields.buffer()?.map(Bytes::copy_from_slice), acls.get(&fields.i64()?).cloned());
        let (record, owner) = read_stat(&mut fields)?;
        replay.insert(Record { path, data, ..record }, acl, owner);
    }
    let end = file.len() - fields.rest().len();
    if fields.i64()? == checksum(&file[..end]) { Ok(replay) } else { Err(FileError::Checksum(end)) }
}

/// Reads a stored Stat. Also returns the session of an ephemeral znode.
fn read_stat(fields: &mut Reader<'_>) -> Result<(Record, Option<i64>), Malformed> {
    let (czxid, mzxid, ctime, mtime) = (fields.i64()?, fields.i64()?, fields.i64()?, fields.i64()?);
    let (version, children_created, aversion) = (fields.i32()?, fields.i32()?, fields.i32()?);
    let (owner, pzxid) = (fields.i64()?, fields.i64()?);
    let record = Record { czxid, mzxid, pzxid, ctime, mtime, version, aversion, children_created, ..Record::default() };
    Ok(match owner {
        0 => (record, None),
        CONTAINER_OWNER => (Record { container: true, ..record }, None),
        _ if owner & !TTL_MASK == TTL_OWNER => (Record { ttl_ms: owner & TTL_MASK, ..record }, None),
        session => (record, Some(session)),
    })
}

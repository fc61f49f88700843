//! The primitive types of Jute, ZooKeeper's serialization format. Integers are big-endian. Buffers, strings and lists
//! start with a count, which is -1 for null.

use conclave_state::znode::{Acl, Stat};

const NULL: i32 = -1;

/// A record is truncated or has an invalid field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the record is truncated or malformed")]
pub struct Malformed;

/// Reads fields from a record. It never allocates by a count that the record declares.
#[derive(Clone, Debug)]
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    #[must_use]
    pub fn new(record: &'a [u8]) -> Self {
        Self(record)
    }

    /// Returns the unread bytes.
    #[must_use]
    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (first, rest) = self.0.split_first_chunk().ok_or(Malformed)?;
        self.0 = rest;
        Ok(*first)
    }

    pub fn bool(&mut self) -> Result<bool, Malformed> {
        self.array().map(|[byte]| byte != 0)
    }

    pub fn i32(&mut self) -> Result<i32, Malformed> {
        self.array().map(i32::from_be_bytes)
    }

    pub fn i64(&mut self) -> Result<i64, Malformed> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads a buffer, or `None` for null.
    pub fn buffer(&mut self) -> Result<Option<&'a [u8]>, Malformed> {
        let length = match self.i32()? {
            NULL => return Ok(None),
            length => usize::try_from(length).map_err(|_| Malformed)?,
        };
        self.0.split_off(..length).map(Some).ok_or(Malformed)
    }

    /// Reads a string; null reads as empty. As in Java, invalid UTF-8 becomes U+FFFD, which no path may contain.
    pub fn string(&mut self) -> Result<String, Malformed> {
        Ok(String::from_utf8_lossy(self.buffer()?.unwrap_or_default()).into_owned())
    }

    /// Reads a list; null, like any negative count, reads as empty.
    pub fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> Result<T, Malformed>) -> Result<Vec<T>, Malformed> {
        (0..self.i32()?).map(|_| item(self)).collect()
    }

    pub fn acls(&mut self) -> Result<Vec<Acl>, Malformed> {
        self.list(|entry| Ok(Acl { perms: entry.i32()?, scheme: entry.string()?, id: entry.string()? }))
    }

    pub fn stat(&mut self) -> Result<Stat, Malformed> {
        Ok(Stat {
            czxid: self.i64()?,
            mzxid: self.i64()?,
            ctime: self.i64()?,
            mtime: self.i64()?,
            version: self.i32()?,
            cversion: self.i32()?,
            aversion: self.i32()?,
            ephemeral_owner: self.i64()?,
            data_length: self.i32()?,
            num_children: self.i32()?,
            pzxid: self.i64()?,
        })
    }
}

/// Appends fields to a buffer.
#[derive(Debug)]
pub struct Writer<'a>(pub &'a mut Vec<u8>);

impl Writer<'_> {
    /// Writes a record after its length.
    pub fn frame(&mut self, record: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        self.frame_start(0, record)
    }

    /// Like [`Self::frame`], for a record whose last `rest_bytes` are sent separately.
    pub(crate) fn frame_start(&mut self, rest_bytes: usize, record: impl FnOnce(&mut Self) -> &mut Self) -> &mut Self {
        // The length is filled in once the record is written.
        self.i32(0);
        let start = self.0.len();
        let end = record(self).0.len();
        let length = end - start + rest_bytes;
        self.0[start - size_of::<i32>()..start].copy_from_slice(&count(length).to_be_bytes());
        self
    }

    /// Appends bytes that are already encoded.
    pub fn raw(&mut self, bytes: &[u8]) -> &mut Self {
        self.0.extend_from_slice(bytes);
        self
    }

    pub fn bool(&mut self, value: bool) -> &mut Self {
        self.raw(&[value.into()])
    }

    pub fn i32(&mut self, value: i32) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn i64(&mut self, value: i64) -> &mut Self {
        self.raw(&value.to_be_bytes())
    }

    pub fn buffer(&mut self, value: Option<&[u8]>) -> &mut Self {
        match value {
            Some(bytes) => self.i32(count(bytes.len())).raw(bytes),
            None => self.i32(NULL),
        }
    }

    pub fn string(&mut self, value: &str) -> &mut Self {
        self.buffer(Some(value.as_bytes()))
    }

    pub fn list<T>(&mut self, items: &[T], item: impl for<'w> FnMut(&'w mut Self, &T) -> &'w mut Self) -> &mut Self {
        items.iter().fold(self.i32(count(items.len())), item)
    }

    pub fn acls(&mut self, acls: &[Acl]) -> &mut Self {
        self.list(acls, |out, acl| out.i32(acl.perms).string(&acl.scheme).string(&acl.id))
    }

    pub fn stat(&mut self, stat: &Stat) -> &mut Self {
        self.i64(stat.czxid).i64(stat.mzxid).i64(stat.ctime).i64(stat.mtime);
        self.i32(stat.version).i32(stat.cversion).i32(stat.aversion).i64(stat.ephemeral_owner);
        self.i32(stat.data_length).i32(stat.num_children).i64(stat.pzxid)
    }
}

/// Saturates, which makes the receiver reject the record as too large.
fn count(length: usize) -> i32 {
    i32::try_from(length).unwrap_or(i32::MAX)
}

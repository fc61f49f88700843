//! Splits a ZooKeeper transaction log: a header, then records of checksum, length, transaction and `B`, then zeros.

use conclave_state::znode::{SessionId, Zxid};
use conclave_zookeeper::codec::{Malformed, Reader};

use super::{FileError, after_header, checksum};

const END_OF_RECORD: u8 = b'B';

pub(super) struct Log<'f> {
    pub(super) transactions: Vec<Transaction<'f>>,
    /// The server stopped while it wrote another record, which it therefore never acknowledged.
    pub(super) is_torn: bool,
}

#[derive(Clone, Copy)]
pub(super) struct Transaction<'f> {
    pub(super) session: SessionId,
    pub(super) zxid: Zxid,
    pub(super) time_ms: i64,
    pub(super) opcode: i32,
    pub(super) body: &'f [u8],
}

pub(super) fn parse(file: &[u8]) -> Result<Log<'_>, FileError> {
    let mut transactions = Vec::new();
    // A server that stops while it creates the file leaves it empty.
    let mut rest = if file.is_empty() { file } else { after_header(file, b"ZKLG")? };
    while let Some(frame) = Frame::read(rest).filter(Frame::is_intact) {
        transactions.push(Transaction::read(frame.transaction)?);
        rest = frame.rest;
    }
    // ZooKeeper preallocates the file with zeros, so any other byte here belongs to a broken record.
    let is_torn = rest.iter().any(|byte| *byte != 0);
    if is_torn && is_corrupt(rest) {
        return Err(FileError::Checksum(file.len() - rest.len()));
    }
    Ok(Log { transactions, is_torn })
}

/// Whether the broken record at the start of `tail` is corrupt, rather than an interrupted write.
///
/// An interrupted write is incomplete and last. So the record is corrupt if it is complete with a wrong checksum, or if
/// an intact record starts at any later byte.
fn is_corrupt(tail: &[u8]) -> bool {
    let is_complete = Frame::read(tail).is_some();
    let starts_intact_record = |at: usize| Frame::read(&tail[at..]).is_some_and(|frame| frame.is_intact());
    is_complete || (1..tail.len()).any(starts_intact_record)
}

struct Frame<'f> {
    checksum: u32,
    transaction: &'f [u8],
    rest: &'f [u8],
}

impl<'f> Frame<'f> {
    /// Reads a record up to its end mark, without verifying its checksum.
    fn read(bytes: &'f [u8]) -> Option<Self> {
        let mut fields = Reader::new(bytes);
        let checksum = u32::try_from(fields.i64().ok()?).ok()?;
        let transaction = fields.buffer().ok()?.filter(|transaction| !transaction.is_empty())?;
        Some(Self { checksum, transaction, rest: fields.rest().strip_prefix(&[END_OF_RECORD])? })
    }

    fn is_intact(&self) -> bool {
        i64::from(self.checksum) == checksum(self.transaction)
    }
}

impl<'f> Transaction<'f> {
    fn read(bytes: &'f [u8]) -> Result<Self, Malformed> {
        let mut fields = Reader::new(bytes);
        let session = fields.i64()?;
        let _xid = fields.i32()?;
        Ok(Self { session, zxid: fields.i64()?, time_ms: fields.i64()?, opcode: fields.i32()?, body: fields.rest() })
    }
}

//! Parses a snapshot from chunks of any size into complete blocks of records.
//!
//! The same validator runs on received data, on files found at restart, and during install.

use bytes::{Bytes, BytesMut};
use conclave_storage::engine::{Family, Key, MetaKey};

use super::{
    SnapshotMeta,
    format::{self, Block, Digest, InvalidSnapshot},
};

/// Records of one family, in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Records {
    pub family: Family,
    pub records: Vec<(Bytes, Bytes)>,
}

/// Validates every byte of a snapshot.
pub struct Checker {
    phase: Phase,
    /// The bytes of an incomplete block, starting at offset `offset`.
    pending: BytesMut,
    offset: u64,
    version: u32,
    digest: Digest,
    /// The number of records so far in each family, which the footer must confirm.
    counts: [u64; Family::ALL.len()],
    /// The family and key of the last record in the previous blocks.
    last: Option<(Family, Bytes)>,
    /// The applied-index record, which holds the state's position.
    applied: Option<Bytes>,
}

/// How far the snapshot has been parsed. It consists of a header, blocks of records, and a footer block.
enum Phase {
    Head,
    Blocks(SnapshotMeta),
    Complete(SnapshotMeta),
}

impl Default for Checker {
    fn default() -> Self {
        Self::new()
    }
}

impl Checker {
    #[must_use]
    pub fn new() -> Self {
        Self {
            phase: Phase::Head,
            pending: BytesMut::new(),
            offset: 0,
            version: format::VERSION,
            digest: Digest::new(),
            counts: [0; Family::ALL.len()],
            last: None,
            applied: None,
        }
    }

    /// Returns the header's metadata, once parsed.
    #[must_use]
    pub fn meta(&self) -> Option<&SnapshotMeta> {
        match &self.phase {
            Phase::Head => None,
            Phase::Blocks(meta) | Phase::Complete(meta) => Some(meta),
        }
    }

    /// Returns whether the snapshot is complete and valid.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        matches!(self.phase, Phase::Complete(_))
    }

    /// Returns the applied-index record of the column family `meta`, once seen. The caller decodes the record and
    /// compares it with the header.
    #[must_use]
    pub fn applied(&self) -> Option<&Bytes> {
        self.applied.as_ref()
    }

    /// Consumes more bytes and passes each completed block to `on_block`.
    ///
    /// # Errors
    /// Fails if the snapshot is invalid. Earlier blocks must then be discarded too.
    pub fn push(&mut self, bytes: &[u8], on_block: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        self.pending.extend_from_slice(bytes);
        // Each iteration consumes bytes or returns.
        loop {
            match &self.phase {
                Phase::Head => {
                    let Some((meta, length)) = format::read_head(&self.pending)? else { return Ok(()) };
                    self.version = format::version_of(&self.pending);
                    self.digest = Digest::of_head(&self.pending);
                    self.consume(length);
                    self.phase = Phase::Blocks(meta);
                }
                Phase::Blocks(_) => {
                    let Some(length) = format::block_length(self.version, &self.pending, self.offset)? else {
                        return Ok(());
                    };
                    if self.pending.len() < length {
                        return Ok(());
                    }
                    self.check_block(length, on_block)?;
                }
                Phase::Complete(_) if self.pending.is_empty() => return Ok(()),
                Phase::Complete(_) => return Err(InvalidSnapshot::End),
            }
        }
    }

    fn consume(&mut self, length: usize) -> Bytes {
        let taken = self.pending.split_to(length).freeze();
        self.offset += length as u64;
        self.digest.update(&taken);
        taken
    }

    fn check_block(&mut self, length: usize, on_block: &mut dyn FnMut(Records)) -> Result<(), InvalidSnapshot> {
        // The footer's digest covers everything before the footer itself.
        let offset = self.offset;
        let digest_before = self.digest.clone();
        let block = self.consume(length);
        match format::read_block(&block, offset)? {
            Block::Records { family, count, body } => on_block(self.parse_records(family, count, body, offset)?),
            Block::End { counts, digest } => {
                if counts != self.counts || digest != digest_before.finish() || self.applied.is_none() {
                    return Err(InvalidSnapshot::End);
                }
                let Phase::Blocks(meta) = std::mem::replace(&mut self.phase, Phase::Head) else {
                    unreachable!("only called while blocks are expected")
                };
                self.phase = Phase::Complete(meta);
            }
        }
        Ok(())
    }

    fn parse_records(
        &mut self,
        family: Family,
        count: u32,
        mut body: Bytes,
        offset: u64,
    ) -> Result<Records, InvalidSnapshot> {
        let mut records: Vec<(Bytes, Bytes)> = Vec::new();
        for _ in 0..count {
            let (key, value) = format::take_record(&mut body).ok_or(InvalidSnapshot::Block(offset))?;
            let decoded = Key::decode(family, &key).map_err(|_| InvalidSnapshot::Block(offset))?;
            match decoded {
                Key::Meta(MetaKey::Applied) => self.applied = Some(value.clone()),
                // A resume point marks a partly applied entry, which a snapshot never contains.
                Key::Meta(MetaKey::Resume) => return Err(InvalidSnapshot::Block(offset)),
                _ => {}
            }

            let is_in_order = match records.last() {
                Some((previous, _)) => *previous < key,
                None => self.last.as_ref().is_none_or(|(last_family, last)| (*last_family, last) < (family, &key)),
            };
            if !is_in_order {
                return Err(InvalidSnapshot::Order(offset));
            }
            self.counts[family as usize] += 1;
            records.push((key, value));
        }

        if let Some((key, _)) = records.last() {
            self.last = Some((family, key.clone()));
        }
        if body.is_empty() { Ok(Records { family, records }) } else { Err(InvalidSnapshot::Block(offset)) }
    }
}

//! Reads and writes the small checksummed files of a data directory.
//!
//! Each has a first line `WORD FORMAT CRC32C`, then human-readable JSON. The checksum covers the word, the format and
//! the JSON.
//!
//! A file is replaced atomically: written under a temporary name, synced and renamed. A file that no peer could restore
//! has a copy, which is written second and read if the original is damaged or missing.

use std::io;

use conclave_storage::fs::LogIo;
use serde::{
    Serialize,
    de::{DeserializeOwned, IgnoredAny},
};

/// Describes one checksummed file.
#[derive(Debug)]
pub(super) struct Sealed {
    pub(super) name: &'static str,
    /// Temporary name during a write. A crash may leave it, but it is never read.
    pub(super) new_name: &'static str,
    pub(super) copy: Option<&'static str>,
    pub(super) keyword: &'static str,
    /// The format to write, and the latest one to read.
    pub(super) format: u32,
    /// Size limit. A longer file is treated as corrupt.
    pub(super) max_bytes: u64,
}

/// Why a file is unreadable or invalid.
#[derive(Debug)]
pub(super) enum SealError {
    Failed(io::Error),
    /// A later version wrote it, in this format.
    Newer(u32),
    Corrupt(String),
}

impl From<io::Error> for SealError {
    fn from(source: io::Error) -> Self {
        Self::Failed(source)
    }
}

impl Sealed {
    /// Reads the file, or returns `None` if it does not exist.
    pub(super) fn read<T: DeserializeOwned>(&self, io: &impl LogIo) -> Result<Option<T>, SealError> {
        self.read_either_copy(io)?.map(|bytes| self.decode(&bytes)).transpose()
    }

    /// Repairs the file or its copy from the intact one. Returns whether a repair was made.
    pub(super) fn repair(&self, io: &impl LogIo) -> io::Result<bool> {
        let Ok(Some(intact)) = self.read_either_copy(io) else { return Ok(false) };
        let differs = |name: &&str| !matches!(self.read_checked(io, name), Ok(Some(bytes)) if bytes == intact);
        let Some(damaged) = self.names().find(differs) else { return Ok(false) };
        self.replace(io, damaged, &intact)?;
        Ok(true)
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'static str> {
        [self.name].into_iter().chain(self.copy)
    }

    /// Reads the file, or its copy if the file is missing or corrupt.
    fn read_either_copy(&self, io: &impl LogIo) -> Result<Option<Vec<u8>>, SealError> {
        match (self.read_checked(io, self.name), self.copy) {
            (Ok(None), Some(copy)) => self.read_checked(io, copy),
            (Err(reason @ SealError::Corrupt(_)), Some(copy)) => self.read_checked(io, copy)?.ok_or(reason).map(Some),
            (read, _) => read,
        }
    }

    /// Returns the bytes of the file `name` after validating them, or `None` if it does not exist.
    fn read_checked(&self, io: &impl LogIo, name: &str) -> Result<Option<Vec<u8>>, SealError> {
        if !io.list()?.iter().any(|listed| listed == name) {
            return Ok(None);
        }
        let file = io.open(name)?;
        let len = io.len(&file)?;
        if len > self.max_bytes {
            return Err(SealError::Corrupt(format!("the file is too large: {len} bytes")));
        }

        let mut bytes = vec![0; usize::try_from(len).expect("checked above")];
        io.read_at(&file, 0, &mut bytes)?;
        self.decode::<IgnoredAny>(&bytes)?;
        Ok(Some(bytes))
    }

    /// Replaces the file atomically and durably.
    ///
    /// # Errors
    /// Fails if a file operation fails. The file may then have either the old or the new content.
    pub(super) fn write(&self, io: &impl LogIo, content: &impl Serialize) -> io::Result<()> {
        let bytes = self.encode(content);
        self.names().try_for_each(|name| self.replace(io, name, &bytes))
    }

    fn replace(&self, io: &impl LogIo, name: &str, bytes: &[u8]) -> io::Result<()> {
        if io.list()?.iter().any(|name| name == self.new_name) {
            io.unlink(self.new_name)?;
        }
        let file = io.create(self.new_name)?;
        io.write_at(&file, 0, bytes)?;
        io.sync_data(&file)?;
        io.rename(self.new_name, name)?;
        io.sync_dir()
    }

    fn encode(&self, content: &impl Serialize) -> Vec<u8> {
        let mut body = serde_json::to_string_pretty(content).expect("strings, numbers and booleans serialize to JSON");
        body.push('\n');
        let head = format!("{} {}", self.keyword, self.format);
        format!("{head} {:08x}\n{body}", checksum(&head, &body)).into_bytes()
    }

    fn decode<T: DeserializeOwned>(&self, bytes: &[u8]) -> Result<T, SealError> {
        let corrupt = |detail: &str| SealError::Corrupt(detail.to_owned());
        let text = std::str::from_utf8(bytes).map_err(|_| corrupt("the file is not text"))?;
        let (line, body) = text.split_once('\n').ok_or_else(|| corrupt("the file has only one line"))?;
        let words: Vec<_> = line.split(' ').collect();
        let &[word, format, crc] = &words[..] else { return Err(corrupt("unrecognized header line")) };
        if word != self.keyword {
            return Err(corrupt("unrecognized header line"));
        }

        let number: u32 = format.parse().map_err(|_| corrupt("the format version is not a number"))?;
        if number > self.format {
            return Err(SealError::Newer(number));
        }
        if crc != format!("{:08x}", checksum(&format!("{word} {format}"), body)) {
            return Err(corrupt("checksum mismatch; the file must not be edited by hand"));
        }
        serde_json::from_str(body).map_err(|error| corrupt(&error.to_string()))
    }
}

/// Parses a stored hexadecimal ID.
pub(super) fn from_hex(text: &str) -> Result<u64, SealError> {
    u64::from_str_radix(text, 16).map_err(|_| SealError::Corrupt("an id is not hexadecimal".to_owned()))
}

fn checksum(head: &str, body: &str) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(head.as_bytes()), body.as_bytes())
}

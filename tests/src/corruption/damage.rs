//! Ways to corrupt a file.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use conclave_storage::engine::{Batch, EngineOptions, Key, Read as _};
use rand::{Rng, RngExt, seq::IndexedRandom};

/// Block sizes of corruption: a sector or a page.
const UNITS: [usize; 2] = [512, 4_096];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    Bit,
    Zeros,
    Noise,
    /// A block is overwritten with another block of the same file.
    Misdirected,
    /// A lost write: the block has its old contents.
    Stale,
    Truncated,
    Removed,
}

impl Damage {
    /// Picks a kind of damage. Removal has no variations, so it is rare.
    pub(super) fn draw(rng: &mut impl Rng) -> Self {
        let all = [Self::Bit, Self::Bit, Self::Zeros, Self::Noise, Self::Misdirected, Self::Stale, Self::Truncated];
        if rng.random_ratio(1, 40) { Self::Removed } else { *all.choose(rng).expect("the list is not empty") }
    }

    /// Corrupts the file at a non-zero byte, since zeros may be unused space. Returns the offset, or `None` if nothing
    /// changed. `earlier` is an old version of the file.
    pub(super) fn inflict(self, file: &Path, earlier: &[u8], rng: &mut impl Rng) -> Result<Option<usize>> {
        let intact = fs::read(file)?;
        let written: Vec<_> = (0..intact.len()).filter(|at| intact[*at] != 0).collect();
        let (Some(&at), Some(&other)) = (written.choose(rng), written.choose(rng)) else { return Ok(None) };
        let (mut bytes, unit) = (intact.clone(), *UNITS.choose(rng).expect("the list is not empty"));
        let chunk = bytes.chunks_mut(unit).nth(at / unit).expect("the byte is in it");
        let mut take = |from: &[u8], at: usize| {
            chunk.iter_mut().zip(from.iter().skip(at / unit * unit)).for_each(|(byte, stray)| *byte = *stray);
        };
        match self {
            Self::Bit => bytes[at] ^= 1 << rng.random_range(0..8),
            Self::Zeros => chunk.fill(0),
            Self::Noise => rng.fill_bytes(chunk),
            Self::Misdirected => take(&intact, other),
            Self::Stale => take(earlier, at),
            Self::Truncated => bytes.truncate(at),
            Self::Removed => return Ok(fs::remove_file(file).map(|()| Some(0))?),
        }
        fs::write(file, &bytes)?;
        Ok((bytes != intact).then_some(at))
    }
}

/// Changes a key's value directly in a stopped member's store.
///
/// # Errors
/// Fails if the key is missing.
pub fn tamper(member: &Path, key: &[u8]) -> Result<()> {
    let options = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 4 << 20, ..EngineOptions::default() };
    let engine = conclave_disk::open(&member.join("kv"), &options)?;
    let value = engine.view().get(&Key::Cur(key)).context("missing key")?;
    let mut other = value.to_vec();
    *other.last_mut().context("empty value")? ^= 1;
    let mut batch = Batch::new(engine.view());
    batch.put(&Key::Cur(key), other.into());
    engine.write(batch);
    engine.flush();
    Ok(())
}

//! What disks and people do to files.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use conclave_server::engine::{Batch, Engine, EngineOptions, Key, Read as _};
use rand::{Rng, RngExt, seq::IndexedRandom};

/// What is lost or misplaced at a time: a sector, or a page.
const UNITS: [usize; 2] = [512, 4_096];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Damage {
    Bit,
    Zeros,
    Noise,
    /// Another piece of the same file stands in this one's place.
    Misdirected,
    /// A write was lost: the piece is as it was long before.
    Stale,
    Truncated,
    Removed,
}

impl Damage {
    /// A file can be removed in one way only, so that is rare.
    pub(super) fn draw(rng: &mut impl Rng) -> Self {
        let all = [Self::Bit, Self::Bit, Self::Zeros, Self::Noise, Self::Misdirected, Self::Stale, Self::Truncated];
        if rng.random_ratio(1, 40) { Self::Removed } else { *all.choose(rng).expect("there are some") }
    }

    /// Does it at a byte that is not zero, since elsewhere there may be nothing to damage, and says at which. `None`: the
    /// file would have stayed as it is. `earlier`: what the file held long before.
    pub(super) fn inflict(self, file: &Path, earlier: &[u8], rng: &mut impl Rng) -> Result<Option<usize>> {
        let sound = fs::read(file)?;
        let written: Vec<_> = (0..sound.len()).filter(|at| sound[*at] != 0).collect();
        let (Some(&at), Some(&other)) = (written.choose(rng), written.choose(rng)) else { return Ok(None) };
        let (mut bytes, unit) = (sound.clone(), *UNITS.choose(rng).expect("there are some"));
        let piece = bytes.chunks_mut(unit).nth(at / unit).expect("the byte is in it");
        let mut take = |from: &[u8], at: usize| {
            piece.iter_mut().zip(from.iter().skip(at / unit * unit)).for_each(|(byte, stray)| *byte = *stray);
        };
        match self {
            Self::Bit => bytes[at] ^= 1 << rng.random_range(0..8),
            Self::Zeros => piece.fill(0),
            Self::Noise => rng.fill_bytes(piece),
            Self::Misdirected => take(&sound, other),
            Self::Stale => take(earlier, at),
            Self::Truncated => bytes.truncate(at),
            Self::Removed => return Ok(fs::remove_file(file).map(|()| Some(0))?),
        }
        fs::write(file, &bytes)?;
        Ok((bytes != sound).then_some(at))
    }
}

/// Changes the value of a key behind the back of a member that does not run.
///
/// # Errors
/// If it has no such key.
pub fn tamper(member: &Path, key: &[u8]) -> Result<()> {
    let options = EngineOptions { block_cache_bytes: 8 << 20, memtable_bytes: 4 << 20, ..EngineOptions::default() };
    let engine = Engine::open(&member.join("kv"), &options)?;
    let value = engine.view().get(&Key::Cur(key)).context("the key is there")?;
    let mut other = value.to_vec();
    *other.last_mut().context("it has a value")? ^= 1;
    let mut batch = Batch::new(engine.view());
    batch.put(&Key::Cur(key), other.into());
    engine.write(batch);
    engine.flush();
    Ok(())
}

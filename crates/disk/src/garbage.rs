//! Estimates from the list of a family's files how many bytes a rewrite would free.

use conclave_storage::{
    engine::{Family, Key},
    types::Revision,
};
use rocksdb::LiveFile;

pub(crate) fn bytes_of(files: &[&LiveFile]) -> u64 {
    files.iter().map(|file| file.size as u64).sum()
}

/// Estimates the bytes of `log`, the history of changes, that belong to revisions below `floor`.
///
/// The revisions of one file are assumed to have equal sizes. With a floor of 125, a file of revisions 100 to 199 is a
/// quarter garbage.
pub(crate) fn below_floor(files: &[&LiveFile], floor: Revision) -> u64 {
    let revision = |key: &Option<Vec<u8>>| match Key::decode(Family::Log, key.as_ref()?) {
        Ok(Key::Log { revision, .. }) => Some(revision.0 as f64),
        _ => None,
    };
    let stale = |file: &&LiveFile| {
        let first = revision(&file.start_key)?;
        let share = (floor.0 as f64 - first) / (revision(&file.end_key)? - first + 1.0);
        Some((share.clamp(0.0, 1.0) * file.size as f64) as u64)
    };
    files.iter().filter_map(stale).sum()
}

/// Estimates the bytes of deleted entries, assuming that each deletion frees one entry of the mean size. This is all
/// the garbage of a family whose keys are never overwritten.
pub(crate) fn deleted(files: &[&LiveFile]) -> u64 {
    files.iter().map(|file| file.num_deletions).sum::<u64>() * mean_entry_bytes(files)
}

/// Estimates the garbage of a family whose keys can be overwritten.
///
/// RocksDB keeps the oldest data in the deepest level, here called the *base*. Each entry in a newer file is assumed to
/// replace one in the base. Entries for new keys replace none, so the estimate can be too high.
pub(crate) fn overwritten(files: &[&LiveFile]) -> u64 {
    let Some(deepest) = files.iter().max_by_key(|file| (file.level, file.size)) else { return 0 };
    // The files of level 0 overlap each other. If there is no other level, the largest file alone is the base.
    let is_base =
        |file: &&LiveFile| if deepest.level == 0 { file.name == deepest.name } else { file.level == deepest.level };
    let (base, newer): (Vec<_>, Vec<_>) = files.iter().copied().partition(is_base);

    // A replaced entry is taken to be as large as the base's mean or as its replacement, whichever gives more.
    let replaced_bytes = newer.iter().map(|file| file.num_entries).sum::<u64>() * mean_entry_bytes(&base);
    replaced_bytes.max(bytes_of(&newer)) + deleted(&base)
}

fn mean_entry_bytes(files: &[&LiveFile]) -> u64 {
    let values: u64 = files.iter().map(|file| file.num_entries.saturating_sub(file.num_deletions)).sum();
    bytes_of(files) / values.max(1)
}

//! Estimates from the list of a family's files how many bytes a rewrite would free.

use conclave_storage::{
    engine::{Family, Key},
    types::Revision,
};
use rocksdb::LiveFile;

pub(crate) fn bytes_of(files: &[&LiveFile]) -> u64 {
    files.iter().map(|file| file.size as u64).sum()
}

/// For `log`: the revisions below `floor`, assuming that those of one file have equal sizes.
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

/// For a family whose keys are written once: an entry of the mean size for each deletion.
pub(crate) fn deleted(files: &[&LiveFile]) -> u64 {
    files.iter().map(|file| file.num_deletions).sum::<u64>() * mean_entry_bytes(files)
}

/// For other families: each entry above the deepest level may hide an older one.
pub(crate) fn overwritten(files: &[&LiveFile]) -> u64 {
    let Some(base) = files.iter().max_by_key(|file| (file.level, file.size)) else { return 0 };
    // The files of level 0 overlap each other.
    let is_base = |file: &&LiveFile| if base.level == 0 { file.name == base.name } else { file.level == base.level };
    let (lower, upper): (Vec<_>, Vec<_>) = files.iter().copied().partition(is_base);

    let hidden = upper.iter().map(|file| file.num_entries).sum::<u64>() * mean_entry_bytes(&lower);
    hidden.max(bytes_of(&upper)) + deleted(&lower)
}

fn mean_entry_bytes(files: &[&LiveFile]) -> u64 {
    let values: u64 = files.iter().map(|file| file.num_entries.saturating_sub(file.num_deletions)).sum();
    bytes_of(files) / values.max(1)
}

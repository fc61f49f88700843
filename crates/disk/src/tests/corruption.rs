//! Corrupt files must yield an error or the correct result, never a wrong one.

use std::{fs, path::Path};

use conclave_storage::engine::{OpenError, error::catch_stop};
use rand::{RngExt, SeedableRng};

use super::*;

/// Offsets corrupted per file. The test's tables have few blocks, so many offsets hit data.
const OFFSETS_PER_FILE: usize = 16;

type Content = Vec<(Family, Vec<u8>, Vec<u8>)>;

/// Writes several tables of incompressible values in several families, and returns the contents at the start and after
/// each flush. The last flush triggers no compaction, which would add a manifest record and delete its input tables.
fn write_store(path: &Path) -> Vec<Content> {
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    let engine = crate::open(path, &small()).unwrap();
    let mut flushed = vec![Content::new()];
    for round in 0..3_i64 {
        let mut batch = Batch::new(engine.view());
        for number in 0..400_i64 {
            let value: Vec<u8> = (0..100).map(|_| rng.random()).collect();
            let key = format!("key {number}");
            batch.put(&Key::Cur(key.as_bytes()), value.clone().into());
            batch.put(&log(round * 400 + number, 0), value.into());
            batch.put(&idx(key.as_bytes(), round * 400 + number, 0), Bytes::new());
        }
        batch.put(&Key::Meta(MetaKey::Applied), round.to_string().into());
        if round == 2 {
            engine.compaction_ranges().iter().for_each(|chunk| engine.compact(chunk));
        }
        engine.write(batch);
        engine.flush();
        flushed.push(read_all(&engine));
    }
    flushed
}

/// Reads everything by scan and again by point lookup, which takes a different path through the files.
fn read_all(engine: &Engine) -> Content {
    let view = engine.view();
    let mut content = Content::new();
    for family in Family::ALL {
        let mut cursor = view.scan(family, b"", None);
        while cursor.valid() {
            let key = Key::decode(family, cursor.key()).unwrap();
            let value = cursor.value().to_vec();
            assert_eq!(view.get(&key).as_deref(), Some(&value[..]), "a scan and a read agree");
            content.push((family, cursor.key().to_vec(), value));
            cursor.next();
        }
    }
    content
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).unwrap();
    for file in fs::read_dir(from).unwrap() {
        let name = file.unwrap().file_name();
        fs::copy(from.join(&name), to.join(&name)).unwrap();
    }
}

fn files(path: &Path, wanted: impl Fn(&str) -> bool) -> Vec<String> {
    let names = fs::read_dir(path).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut names: Vec<_> = names.filter(|name| wanted(name)).collect();
    names.sort();
    names
}

#[derive(Debug, PartialEq)]
enum Outcome {
    /// Opening failed, or a read stopped the process (a panic in tests).
    Rejected,
    Same,
}

fn outcome(path: &Path, intact: &Content) -> Outcome {
    let Ok(engine) = crate::open(path, &small()) else { return Outcome::Rejected };
    let Some(content) = catch_stop(|| read_all(&engine)) else { return Outcome::Rejected };
    assert!(content == *intact, "a damaged store returned a wrong result");
    Outcome::Same
}

#[test]
fn a_flipped_bit_in_a_table_is_never_served() {
    let dir = tempfile::tempdir().unwrap();
    let intact_path = dir.path().join("sound");
    let intact = write_store(&intact_path).pop().unwrap();
    let tables = files(&intact_path, |name| name.ends_with(".sst"));
    assert!(tables.len() >= 4, "the store must have tables: {tables:?}");
    let mut rng = ChaCha8Rng::seed_from_u64(12);
    let mut rejected = 0;
    for table in &tables {
        for index in 0..OFFSETS_PER_FILE {
            let path = dir.path().join(format!("{table}.{index}"));
            copy(&intact_path, &path);
            let mut bytes = fs::read(path.join(table)).unwrap();
            let at = rng.random_range(0..bytes.len());
            bytes[at] ^= 1 << rng.random_range(0..8);
            fs::write(path.join(table), bytes).unwrap();
            rejected += usize::from(outcome(&path, &intact) == Outcome::Rejected);
            fs::remove_dir_all(path).unwrap();
        }
    }
    let all = tables.len() * OFFSETS_PER_FILE;
    assert!(rejected * 2 > all, "most places hold data: {rejected} of {all} refused");
}

/// Only corruption of the last record counts as an interrupted write. All families then roll back to the previous
/// flush, and the log is replayed from there, or `replica::startup::reconcile` detects the gap.
#[test]
fn a_manifest_bit_flip_is_rejected_or_rolls_back_to_a_flush() {
    let dir = tempfile::tempdir().unwrap();
    let intact_path = dir.path().join("sound");
    let flushed = write_store(&intact_path);
    let manifest = files(&intact_path, |name| name.starts_with("MANIFEST")).pop().unwrap();
    let bytes = fs::read(intact_path.join(&manifest)).unwrap();
    let mut taken = 0;
    for at in (0..bytes.len()).step_by(23) {
        let path = dir.path().join(at.to_string());
        copy(&intact_path, &path);
        let mut bytes = bytes.clone();
        bytes[at] ^= 1 << (at % 8);
        fs::write(path.join(&manifest), bytes).unwrap();
        if let Ok(engine) = crate::open(&path, &small()) {
            taken += 1;
            let content = read_all(&engine);
            assert!(flushed.contains(&content), "byte {at}: this was never flushed");
            let applied = engine.persisted(MetaKey::Applied);
            assert_eq!(applied.as_deref(), engine.view().get(&Key::Meta(MetaKey::Applied)).as_deref());
        }
        fs::remove_dir_all(path).unwrap();
    }
    assert!(taken * 23 <= bytes.len() / 4, "{taken} places were taken for the end of a write");
}

/// RocksDB's reader loops forever on such a record.
#[test]
fn a_recycled_record_type_in_the_manifest_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path());
    let manifest = dir.path().join(files(dir.path(), |name| name.starts_with("MANIFEST")).pop().unwrap());
    let mut bytes = fs::read(&manifest).unwrap();
    // The second record: the first one decides what kind of log this is.
    let at = 7 + usize::from(u16::from_le_bytes([bytes[4], bytes[5]]));
    assert_eq!(bytes[at + 6], 1, "a whole record");
    bytes[at + 6] = 5;
    fs::write(&manifest, bytes).unwrap();
    let error = crate::open(dir.path(), &small()).err().expect("the list of files is damaged");
    assert!(matches!(&error, OpenError::Corrupt(text) if text.contains("damaged")), "{error}");
}

/// This must count as corruption, because an I/O error would not trigger recovery from other members.
#[test]
fn an_empty_current_file_is_corruption() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path());
    fs::write(dir.path().join("CURRENT"), "").unwrap();
    let error = crate::open(dir.path(), &small()).err().expect("nothing names the list of files");
    assert!(matches!(&error, OpenError::Corrupt(_)), "{error}");
}

/// After any truncated manifest write, the store opens at an earlier flush.
#[test]
fn a_truncated_manifest_opens_at_an_earlier_flush() {
    let dir = tempfile::tempdir().unwrap();
    let intact_path = dir.path().join("sound");
    let flushed = write_store(&intact_path);
    let manifest = files(&intact_path, |name| name.starts_with("MANIFEST")).pop().unwrap();
    let bytes = fs::read(intact_path.join(&manifest)).unwrap();
    let end = bytes.len();
    for cut in [end - 1, end - 10, end - 90] {
        let path = dir.path().join(cut.to_string());
        copy(&intact_path, &path);
        fs::write(path.join(&manifest), &bytes[..cut]).unwrap();
        let engine = crate::open(&path, &small()).unwrap_or_else(|error| panic!("cut at {cut} of {end}: {error}"));
        assert!(flushed.contains(&read_all(&engine)));
    }
}

#[test]
fn a_truncated_or_missing_table_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let intact_path = dir.path().join("sound");
    let intact = write_store(&intact_path).pop().unwrap();
    for (number, table) in files(&intact_path, |name| name.ends_with(".sst")).iter().enumerate() {
        let path = dir.path().join(number.to_string());
        copy(&intact_path, &path);
        if number % 2 == 0 {
            fs::remove_file(path.join(table)).unwrap();
        } else {
            let bytes = fs::read(path.join(table)).unwrap();
            fs::write(path.join(table), &bytes[..bytes.len() - 1]).unwrap();
        }
        assert_eq!(outcome(&path, &intact), Outcome::Rejected, "{table}");
    }
}

#[test]
fn tables_are_kept_when_the_current_file_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path());
    fs::remove_file(dir.path().join("CURRENT")).unwrap();
    let before = files(dir.path(), |name| name.ends_with(".sst"));
    let error = crate::open(dir.path(), &small()).err().expect("this is no new store");
    assert!(matches!(&error, OpenError::Corrupt(text) if text.contains("CURRENT")), "{error}");
    assert_eq!(files(dir.path(), |name| name.ends_with(".sst")), before);
}

#[test]
fn a_store_from_a_newer_version_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = rocksdb::Options::default();
    options.create_if_missing(true);
    options.create_missing_column_families(true);
    drop(rocksdb::DB::open_cf(&options, dir.path(), ["cur", "unheard of"]).unwrap());
    let error = crate::open(dir.path(), &small()).err().expect("the store has data unknown to this version");
    assert!(matches!(&error, OpenError::Io(text) if text.contains("newer version")), "{error}");
}

#[test]
fn a_directory_creation_error_names_the_path() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("file");
    fs::write(&file, b"").unwrap();
    let error = crate::open(&file.join("kv"), &small()).err().expect("a file is not a directory");
    assert!(matches!(&error, OpenError::Io(text) if text.contains("file/kv")), "{error}");
}

#[test]
fn a_missing_table_is_detected_before_it_is_read() {
    let dir = tempfile::tempdir().unwrap();
    write_store(dir.path());
    let table = dir.path().join(files(dir.path(), |name| name.ends_with(".sst")).pop().unwrap());
    let inspected = crate::open_read_only(dir.path(), &small(), Path::new("")).unwrap();
    let unlisted = inspected.unlisted_tables().unwrap();
    fs::copy(&table, dir.path().join("999999.sst")).unwrap();
    assert_eq!(inspected.unlisted_tables().unwrap(), unlisted + 1);
    fs::write(&table, "short").unwrap();
    assert!(matches!(inspected.unlisted_tables(), Err(OpenError::Corrupt(_))));
    fs::remove_file(&table).unwrap();
    assert!(matches!(inspected.unlisted_tables(), Err(OpenError::Corrupt(_))));
}

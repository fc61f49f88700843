//! Fuzzes import with arbitrary records and page corruption.

use std::{collections::BTreeMap, io, path::Path};

use conclave_storage::engine::Engine;

use super::{
    EtcdFile, InvalidFile, LoadOptions, Measurement, ReadAt,
    bolt::{Size, Writer},
    schema::{ALARM, AUTH, KEY, LEASE, MEMBERS, META, QUOTAS, ROLES, USERS},
};
use crate::state::Point;

const BUCKETS: [&[u8]; 9] = [KEY, META, LEASE, ALARM, MEMBERS, AUTH, USERS, ROLES, QUOTAS];

/// The name of each bbolt bucket, with its keys and values in order.
type Buckets<'b> = &'b [(&'static [u8], Vec<(Vec<u8>, Vec<u8>)>)];

/// Builds an etcd database file from `input`, and imports it.
///
/// A raw file would be mostly zeros, so `input` is a series of three-byte instructions, `[opcode, first, second]`:
///
/// - An opcode that is an index into `BUCKETS` adds a record there. Its key of `first` bytes and its value of `second`
///   bytes follow the instruction.
/// - Any other opcode overwrites the byte at the offset that `first` and `second` form. The new byte is the opcode with
///   its top bit flipped, so that small values such as 0 are possible.
pub fn file(mut input: &[u8]) {
    let mut buckets = BUCKETS.map(|_| BTreeMap::new());
    let mut damages = Vec::new();
    while let Some((&[opcode, first, second], rest)) = input.split_first_chunk() {
        input = rest;
        match buckets.get_mut(usize::from(opcode)) {
            Some(records) => {
                let Some((key, value)) = input.split_off(..first.into()).zip(input.split_off(..second.into())) else {
                    break;
                };
                records.insert(key.to_vec(), value.to_vec());
            }
            None => damages.push((usize::from(u16::from_be_bytes([first, second])), opcode ^ 0x80)),
        }
    }

    let records = buckets.map(|records| records.into_iter().filter(|(key, _)| !key.is_empty()).collect());
    let mut file = bolt(&BUCKETS.into_iter().zip(records).collect::<Vec<_>>());
    let length = file.len();
    damages.into_iter().for_each(|(at, byte)| file[at % length] = byte);

    // The built file lacks the digest that ends a snapshot. Reading it may fail, but must not panic.
    let digest_is_optional = true;
    let _ = EtcdFile::open(&file[..], digest_is_optional).map(|file| file.members());
    let with_history = false;
    let _ = import_with(&file, digest_is_optional, LoadOptions { with_history, temp_dir: Path::new("") });

    // An imported state must survive export and reimport at the same position.
    if let Ok(engine) = import(&file, digest_is_optional) {
        let digest_is_optional = false;
        let again = import(&export(&engine), digest_is_optional).expect("our own file is taken");
        assert_eq!(Point::of_view(&again.view()), Point::of_view(&engine.view()));
    }
}

/// Encodes the buckets as a bbolt file, without a digest.
pub(super) fn bolt(buckets: Buckets<'_>) -> Vec<u8> {
    let mut sizes = vec![Size::default(); buckets.len()];
    for (size, (_, records)) in sizes.iter_mut().zip(buckets) {
        records.iter().for_each(|(key, value)| size.add(key.len(), value.len()));
    }
    let write = || {
        let mut writer = Writer::begin(Vec::new(), Size::of_file(&sizes))?;
        for (name, records) in buckets {
            records.iter().try_for_each(|(key, value)| writer.add(key, value))?;
            writer.close_bucket(name)?;
        }
        writer.finish()
    };
    write().expect("the size matches the announced size")
}

impl ReadAt for &[u8] {
    fn length(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        io::Read::read_exact(&mut self.get(offset as usize..).unwrap_or_default(), buffer)
    }
}

pub(crate) fn import(file: &[u8], digest_is_optional: bool) -> Result<Engine, InvalidFile> {
    import_with(file, digest_is_optional, LoadOptions { with_history: true, temp_dir: Path::new("") })
}

pub(super) fn import_with(
    file: &[u8],
    digest_is_optional: bool,
    options: LoadOptions<'_>,
) -> Result<Engine, InvalidFile> {
    let file = EtcdFile::open(file, digest_is_optional)?;
    file.digest()?;
    let contents = file.check(&mut |_| {}, &mut |_| {})?;
    file.hash()?;

    let engine = Engine::memory();
    file.load(&contents, &engine, options, &mut |_| {})?.finish(&mut |_| {})?;
    Ok(engine)
}

pub(super) fn export(engine: &Engine) -> Vec<u8> {
    let point = Point::of_view(&engine.view()).expect("something was applied");
    let mut file = Vec::new();
    Measurement::new(engine.view(), point, Path::new("")).finish().write(&mut file).expect("memory takes all");
    file
}

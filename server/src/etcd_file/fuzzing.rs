//! A file of etcd with any records in it, and any damage to its pages.

use std::{collections::BTreeMap, io::Cursor};

use super::{
    EtcdFile, Export, Unfit,
    bolt::{Size, Writer},
    schema::{ALARM, AUTH, KEY, LEASE, MEMBERS, META, QUOTAS, ROLES, USERS},
};
use crate::{engine::Engine, state::Point};

const BUCKETS: [&[u8]; 9] = [KEY, META, LEASE, ALARM, MEMBERS, AUTH, USERS, ROLES, QUOTAS];

type Buckets<'b> = &'b [(&'static [u8], Vec<(Vec<u8>, Vec<u8>)>)];

/// Pieces of three bytes, and what they announce. A bucket, the length of a key and of a value, then both: a record. Or, in the place
/// of a bucket, a larger number, and a place in the file that is overwritten with it. A file of one's own would be mostly zeros.
pub(crate) fn file(mut input: &[u8]) {
    let (mut buckets, mut damages) = (BUCKETS.map(|_| BTreeMap::new()), Vec::new());
    while let Some((&[what, first, second], rest)) = input.split_first_chunk() {
        input = rest;
        match buckets.get_mut(usize::from(what)) {
            Some(records) => {
                let Some((key, value)) = input.split_off(..first.into()).zip(input.split_off(..second.into())) else {
                    break;
                };
                records.insert(key.to_vec(), value.to_vec());
            }
            None => damages.push((usize::from(u16::from_be_bytes([first, second])), what ^ 0x80)),
        }
    }
    let records = buckets.map(|records| records.into_iter().filter(|(key, _)| !key.is_empty()).collect());
    let mut file = bolt(&BUCKETS.into_iter().zip(records).collect::<Vec<_>>());
    let length = file.len();
    damages.into_iter().for_each(|(at, byte)| file[at % length] = byte);
    let _ = EtcdFile::open(Cursor::new(&file), true).map(|mut file| file.members());
    // What came in goes out, and comes in again where it stood.
    if let Ok(engine) = import(&file, true) {
        let again = import(&export(&engine), false).expect("our own file is taken");
        assert_eq!(Point::of_view(&again.view()), Point::of_view(&engine.view()));
    }
}

pub(super) fn bolt(buckets: Buckets<'_>) -> Vec<u8> {
    let mut sizes = vec![Size::default(); buckets.len()];
    for (size, (_, records)) in sizes.iter_mut().zip(buckets) {
        records.iter().for_each(|(key, value)| size.add(key, value));
    }
    let write = || {
        let mut writer = Writer::begin(Vec::new(), Size::of_file(&sizes))?;
        for (name, records) in buckets {
            records.iter().try_for_each(|(key, value)| writer.add(key.clone(), value.clone()))?;
            writer.close_bucket(name)?;
        }
        writer.finish()
    };
    write().expect("it fits what was announced")
}

pub(super) fn import(file: &[u8], bare: bool) -> Result<Engine, Unfit> {
    let (mut file, engine) = (EtcdFile::open(Cursor::new(file), bare)?, Engine::memory());
    file.check(&mut |_| {})?;
    file.load(&engine, &mut |_| {}).map(|()| engine)
}

pub(super) fn export(engine: &Engine) -> Vec<u8> {
    let (point, mut file) = (Point::of_view(&engine.view()).expect("something was applied"), Vec::new());
    Export::measure(engine.view(), point, &mut |_| {}).write(&mut file).expect("memory takes all");
    file
}

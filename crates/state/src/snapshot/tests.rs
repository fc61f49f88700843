//! Tests round trips on both engines, corruption detection and interrupted transfers.

#![cfg_attr(not(test), allow(dead_code, unused_imports, reason = "other crates use only the public items"))]
#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Family, Key, MetaKey, Read},
    types::{LeaseId, MemberId, Sub},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::*;

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        cluster: ClusterId(0xc1),
        index: LogIndex(700),
        term: Term(3),
        revision: Revision(90),
        conf_state: Bytes::from_static(b"\x08\x01\x08\x02\x08\x03"),
    }
}

type Dump = Vec<(Family, Vec<u8>, Vec<u8>)>;

const COMPACTED: Revision = Revision(40);

/// Writes records on both sides of the compacted revision, with `big` bytes in some values.
fn fill(engine: &Engine, big: usize) {
    let mut batch = Batch::new(engine.view());
    for number in 1..=90_i64 {
        let name = format!("key{number:04}\0\u{fe}");
        let value = Bytes::from(vec![u8::try_from(number).unwrap(); if number % 9 == 0 { big } else { 7 }]);
        batch.put(&Key::Cur(name.as_bytes()), value.clone());
        batch.put(&Key::Log { revision: Revision(number), sub: Sub(0) }, value);
        batch.put(&Key::Idx { key: name.as_bytes().into(), revision: Revision(number), sub: Sub(0) }, Bytes::new());
        batch.put(&Key::Gone(name.as_bytes()), vec![1, u8::try_from(number).unwrap()].into());
    }
    for (key, value) in [
        (Key::Count(b"\x01\0"), b"\x01\x5a".as_slice()),
        (Key::Lease(LeaseId(-7)), b"\x01\x60"),
        (Key::LeaseKey { lease: LeaseId(-7), key: b"key0001" }, b""),
        (Key::Request(b"retry"), b"outcome"),
        (Key::RequestAge(1), b"retry"),
        (Key::Member(MemberId(5)), b"\x01\0\0\0\0"),
        (Key::Meta(MetaKey::Applied), b"\x01applied"),
        (Key::Meta(MetaKey::ClusterVersion), b"3.7.0"),
        (Key::Meta(MetaKey::Resume), b"the member's own"),
    ] {
        batch.put(&key, Bytes::copy_from_slice(value));
    }
    engine.write(batch);
    engine.flush();
}

fn snapshot(engine: &Engine) -> SnapshotWriter {
    SnapshotWriter::new(engine.view(), meta(), COMPACTED)
}

fn bytes_of(writer: &mut SnapshotWriter) -> Vec<u8> {
    let mut all = Vec::new();
    for number in 0.. {
        let chunk = writer.chunk(number).expect("chunks go on up to the last one");
        assert_eq!(chunk.number, number);
        assert!(chunk.last || chunk.bytes.len() == CHUNK_BYTES);
        all.extend_from_slice(&chunk.bytes);
        if chunk.last {
            assert_eq!(writer.chunk(number + 1), None);
            break;
        }
    }
    all
}

/// Returns the records that a snapshot must contain.
fn expected_records(engine: &Engine) -> Dump {
    let view = engine.view();
    let mut all = Vec::new();
    for family in Family::ALL {
        let mut cursor = view.scan(family, b"", None);
        while cursor.valid() {
            let own = family == Family::Meta && cursor.key() == b"resume";
            if !own && !conclave_storage::engine::droppable(family, cursor.key(), cursor.value(), COMPACTED) {
                all.push((family, cursor.key().to_vec(), cursor.value().to_vec()));
            }
            cursor.next();
        }
    }
    all
}

/// Returns all records of a complete snapshot.
fn read(bytes: &[u8], chunk_size: usize) -> Result<Dump, InvalidSnapshot> {
    let (mut checker, mut all) = (Checker::new(), Vec::new());
    for chunk_size in bytes.chunks(chunk_size) {
        checker.push(chunk_size, &mut |block: Records| {
            all.extend(block.records.into_iter().map(|(key, value)| (block.family, key.to_vec(), value.to_vec())));
        })?;
    }
    assert!(checker.meta().is_none_or(|read| *read == meta()), "a head that is believed is the one that was written");
    if checker.is_complete() { Ok(all) } else { Err(InvalidSnapshot::Short) }
}

/// Checks that an empty store on disk yields the same snapshot as one in memory. `conclave-disk` runs this.
pub fn check_both_engines_write_the_same(rocks: Engine) {
    let memory = Engine::memory();
    fill(&memory, 300_000);
    fill(&rocks, 300_000);
    // Only one engine drops its compacted history.
    rocks.rewrite_history(COMPACTED);
    let (remaining, right) = (bytes_of(&mut snapshot(&memory)), bytes_of(&mut snapshot(&rocks)));
    assert!(remaining == right, "{} and {} bytes", remaining.len(), right.len());
    assert!(remaining.len() > 10 * CHUNK_BYTES);
    for chunk in [1_000, CHUNK_BYTES, usize::MAX] {
        assert!(read(&remaining, chunk).unwrap() == expected_records(&memory));
    }
}

#[test]
fn any_chunk_can_be_reread() {
    let engine = Engine::memory();
    fill(&engine, 200_000);
    let all = bytes_of(&mut snapshot(&engine));
    let chunks: Vec<&[u8]> = all.chunks(CHUNK_BYTES).collect();
    let mut writer = snapshot(&engine);
    let mut rng = ChaCha8Rng::seed_from_u64(4);
    for _ in 0..300 {
        let number = rng.random_range(0..chunks.len() + 2);
        let chunk = writer.chunk(number as u64);
        assert_eq!(chunk.as_ref().map(|chunk| &chunk.bytes[..]), chunks.get(number).copied(), "chunk {number}");
        assert_eq!(chunk.map(|chunk| chunk.last), (number < chunks.len()).then_some(number + 1 == chunks.len()));
    }
    assert_eq!(writer.chunk(u64::MAX), None);
}

/// Concurrent writes do not affect a snapshot of a view.
#[test]
fn concurrent_writes_are_excluded() {
    let engine = Engine::memory();
    fill(&engine, 50_000);
    let mut open = snapshot(&engine);
    let expected = bytes_of(&mut snapshot(&engine));
    let first = open.chunk(0).unwrap();
    engine.replace(engine.replacement());
    assert_eq!(first.bytes[..], expected[..CHUNK_BYTES]);
    assert!(bytes_of(&mut open) == expected);
}

fn tiny() -> Vec<u8> {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    for (key, value) in [
        (Key::Cur(b"k"), b"\x01v".as_slice()),
        (Key::Log { revision: Revision(90), sub: Sub(0) }, b"change"),
        (Key::Member(MemberId(5)), b"\x01\0\0\0\0"),
        (Key::Meta(MetaKey::Applied), b"\x01applied"),
    ] {
        batch.put(&key, Bytes::copy_from_slice(value));
    }
    engine.write(batch);
    bytes_of(&mut snapshot(&engine))
}

#[test]
fn snapshot_format_is_stable() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/src/snapshot/golden/archive-2");
    let bytes = tiny();
    if std::env::var_os("WRITE_GOLDEN").is_some() {
        std::fs::write(path, &bytes).unwrap();
    }
    let golden = std::fs::read(path).unwrap();
    assert_eq!(golden, bytes, "the format changed: add a new version, and keep this one readable");
    assert_eq!(read(&golden, usize::MAX).unwrap().len(), 4);
    assert_eq!(read(FIRST_VERSION, 7), read(&golden, 7));
}

const FIRST_VERSION: &[u8] = include_bytes!("golden/archive-1");

#[test]
fn only_records_of_optional_families_need_version_3() {
    let engine = Engine::memory();
    fill(&engine, 100);
    let value = conclave_storage::engine::ValueId { revision: Revision(2), sub: Sub(0), bytes: 1 };
    let old = bytes_of(&mut snapshot(&engine));
    for key in [Key::Val(value), Key::Superseded { revision: Revision(3), value }, Key::Zk(b"z")] {
        let mut batch = Batch::new(engine.view());
        batch.put(&key, Bytes::from_static(b"v"));
        engine.write(batch);
        let new = bytes_of(&mut snapshot(&engine));
        assert_eq!((old[8], new[8]), (2, 3));
        assert!(read(&new, 100).unwrap() == expected_records(&engine));
        let mut batch = Batch::new(engine.view());
        batch.delete(&key);
        engine.write(batch);
        assert!(bytes_of(&mut snapshot(&engine)) == old);
    }
}

#[test]
fn a_later_version_is_refused() {
    let mut bytes = tiny();
    bytes[8] = 4;
    assert_eq!(read(&bytes, 64), Err(InvalidSnapshot::Version(4)));
}

#[test]
fn the_digest_detects_damage_that_checksums_miss() {
    for mut bytes in [FIRST_VERSION.to_vec(), tiny()] {
        let first = 48 + meta().conf_state.len() + 4;
        let end = first + 16 + format::u32_at(&bytes, first) as usize;
        bytes[end - 1] ^= 1;
        let checksum = crc32c::crc32c(&[&bytes[first..first + 12], &bytes[first + 16..end]].concat());
        bytes[first + 12..first + 16].copy_from_slice(&checksum.to_le_bytes());
        assert_eq!(read(&bytes, 64), Err(InvalidSnapshot::End));
    }
}

#[test]
fn every_bit_flip_is_detected() {
    let intact = tiny();
    for at in 0..intact.len() {
        for bit in 0..8 {
            let mut bytes = intact.clone();
            bytes[at] ^= 1 << bit;
            assert!(read(&bytes, 100).is_err(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn truncation_and_reordering_are_detected() {
    let intact = tiny();
    for end in 0..intact.len() {
        assert_eq!(read(&intact[..end], 64), Err(InvalidSnapshot::Short), "{end}");
    }
    assert_eq!(read(&[&intact[..], &[0]].concat(), 64), Err(InvalidSnapshot::End));
    // Individually valid blocks that are missing, reordered or repeated.
    let block = |at: usize| at + 16 + u32::from_le_bytes(intact[at..at + 4].try_into().unwrap()) as usize;
    let first = 48 + meta().conf_state.len() + 4;
    let (second, third) = (block(first), block(block(first)));
    assert_eq!(read(&[&intact[..first], &intact[second..]].concat(), 64), Err(InvalidSnapshot::End));
    let swapped = [&intact[..first], &intact[second..third], &intact[first..second], &intact[third..]].concat();
    assert!(matches!(read(&swapped, 64), Err(InvalidSnapshot::Order(_))));
    let twice = [&intact[..second], &intact[first..]].concat();
    assert!(matches!(read(&twice, 64), Err(InvalidSnapshot::Order(_))));
}

#[test]
fn garbage_is_refused() {
    let mut rng = ChaCha8Rng::seed_from_u64(11);
    let intact = tiny();
    for round in 0..2_000 {
        let keep = rng.random_range(0..=intact.len());
        let mut bytes = intact[..keep].to_vec();
        bytes.extend((0..rng.random_range(1..200)).map(|_| rng.random::<u8>()));
        assert!(read(&bytes, rng.random_range(1..300)).is_err(), "round {round}");
    }
    // A declared length alone allocates no memory.
    let mut huge = intact[..48 + meta().conf_state.len() + 4].to_vec();
    huge.extend_from_slice(&(u32::MAX - 1).to_le_bytes());
    huge.extend_from_slice(&[1, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0]);
    assert!(matches!(read(&huge, 64), Err(InvalidSnapshot::Block(_))));
}

/// Uses an ordered link that loses in-flight data when it is cut.
#[test]
fn transfers_complete_despite_disconnects() {
    let engine = Engine::memory();
    fill(&engine, 250_000);
    let all = bytes_of(&mut snapshot(&engine));
    let (mut cuts, mut restarts, mut again) = (0, 0, 0);
    for seed in 0..30 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut sender = Sender::new(snapshot(&engine));
        let mut receiver = Receiver::new(meta());
        let mut disk = vec![0; all.len()];
        assert_eq!(sender.next_chunk(), None, "nothing before the receiver has spoken");
        assert_eq!(sender.begin(Term(9)), ToReceiver::Begin { meta: meta(), term: Term(9) });
        let mut responses = vec![ToSender::Have(receiver.have())];
        let mut link: Vec<Chunk> = Vec::new();
        'transfer: loop {
            match rng.random_range(0..20) {
                0..8 => link.extend(sender.next_chunk()),
                8..14 if !link.is_empty() => {
                    let chunk = link.remove(0);
                    let checked = receiver.chunk(&chunk, &mut drop).unwrap();
                    if let ChunkAction::Write { offset } | ChunkAction::Last { offset } = checked {
                        let offset = usize::try_from(offset).unwrap();
                        disk[offset..offset + chunk.bytes.len()].copy_from_slice(&chunk.bytes);
                    }
                    again += u32::from(checked == ChunkAction::Duplicate);
                    let last = matches!(checked, ChunkAction::Last { .. });
                    responses.push(if last { ToSender::Staged } else { ToSender::Have(receiver.have()) });
                }
                14..19 if !responses.is_empty() => match sender.handle_response(responses.remove(0)) {
                    TransferState::InProgress => {}
                    TransferState::Done => break 'transfer,
                    TransferState::Failed => panic!("a valid response"),
                },
                19 => {
                    cuts += 1;
                    link.clear();
                    if rng.random_bool(0.3) {
                        // The receiver restarts from its disk, which may have lost some chunks.
                        restarts += 1;
                        let keep = rng.random_range(0..=receiver.have());
                        receiver = Receiver::new(meta());
                        for number in 0..keep {
                            let from = usize::try_from(number).unwrap() * CHUNK_BYTES;
                            let bytes = Bytes::copy_from_slice(&disk[from..(from + CHUNK_BYTES).min(all.len())]);
                            let last = from + CHUNK_BYTES >= all.len();
                            receiver.chunk(&Chunk { number, bytes, last }, &mut drop).unwrap();
                        }
                        if receiver.have() * CHUNK_BYTES as u64 >= all.len() as u64 {
                            break;
                        }
                    } else if receiver.have() > 0 && rng.random_bool(0.5) {
                        // The new connection repeats a chunk that was already delivered.
                        link.extend(SnapshotWriter::new(engine.view(), meta(), COMPACTED).chunk(receiver.have() - 1));
                    }
                    sender.begin(Term(9));
                    responses = vec![ToSender::Have(receiver.have())];
                }
                _ => {}
            }
            assert!(link.len() as u64 <= WINDOW_CHUNKS + 1, "the window bounds the chunks in flight");
        }
        assert!(disk == all, "seed {seed}");
    }
    assert!(cuts > 50 && restarts > 20 && again > 10, "{cuts} cuts, {restarts} restarts, {again} again");
}

#[test]
fn mismatched_chunks_are_rejected() {
    let engine = Engine::memory();
    fill(&engine, 250_000);
    let mut writer = snapshot(&engine);
    let chunks: Vec<Chunk> = (0..3).map(|number| writer.chunk(number).unwrap()).collect();
    let expect = |meta: SnapshotMeta, chunks: &[Chunk]| {
        let mut receiver = Receiver::new(meta);
        chunks.iter().try_for_each(|chunk| receiver.chunk(chunk, &mut drop).map(drop))
    };
    assert_eq!(expect(meta(), &chunks), Ok(()));
    assert_eq!(expect(SnapshotMeta { term: Term(4), ..meta() }, &chunks), Err(InvalidSnapshot::NotAsAnnounced));
    assert_eq!(expect(meta(), &chunks[1..]), Err(InvalidSnapshot::Short), "one is missing");
    let short = Chunk { bytes: chunks[1].bytes.slice(1..), ..chunks[1].clone() };
    assert_eq!(expect(meta(), &[chunks[0].clone(), short]), Err(InvalidSnapshot::Short));
    let ends = Chunk { last: true, ..chunks[1].clone() };
    assert_eq!(expect(meta(), &[chunks[0].clone(), ends]), Err(InvalidSnapshot::Short));
    let other = Chunk { number: 1, ..chunks[0].clone() };
    assert!(expect(meta(), &[chunks[0].clone(), other]).is_err());
}

#[test]
fn invalid_responses_end_the_transfer() {
    let engine = Engine::memory();
    fill(&engine, 250_000);
    let mut sender = Sender::new(snapshot(&engine));
    sender.begin(Term(9));
    assert_eq!(sender.handle_response(ToSender::Have(0)), TransferState::InProgress);
    while sender.next_chunk().is_some() {}
    assert_eq!(sender.handle_response(ToSender::Have(WINDOW_CHUNKS + 1)), TransferState::Failed, "more than was sent");
    assert_eq!(sender.handle_response(ToSender::Have(3)), TransferState::InProgress);
    assert_eq!(sender.handle_response(ToSender::Have(2)), TransferState::Failed, "fewer than before");
    assert_eq!(sender.handle_response(ToSender::Rejected(Rejection::Busy)), TransferState::Failed);
    assert_eq!(
        sender.handle_response(ToSender::Rejected(Rejection::Unwanted)),
        TransferState::Done,
        "the transfer is done if the receiver already has the state"
    );
    sender.begin(Term(9));
    assert_eq!(sender.handle_response(ToSender::Have(u64::MAX)), TransferState::InProgress);
    assert_eq!(sender.next_chunk(), None);
}

/// Returns the snapshot with its file trailer.
fn saved(snapshot: &[u8]) -> Vec<u8> {
    let mut saving = TrailerBuilder::new();
    snapshot.chunks(1000).for_each(|chunk| saving.pass(chunk));
    let mut file = snapshot.to_vec();
    file.extend(saving.end());
    file
}

/// Validates a file in chunks of this size.
fn validate_file(file: &[u8], chunk_size: usize) -> Result<SnapshotMeta, InvalidSnapshot> {
    let tail = file.last_chunk().ok_or(InvalidSnapshot::Short)?;
    let mut saved = SavedValidator::new(file.len() as u64, tail)?;
    file.chunks(chunk_size).try_for_each(|chunk_size| saved.push(chunk_size, &mut |_| {}))?;
    saved.finish()
}

/// Validates a file as a stream of unknown length.
fn validate_stream(file: &[u8], chunk_size: usize) -> Result<SnapshotMeta, InvalidSnapshot> {
    let mut validator = StreamValidator::new();
    file.chunks(chunk_size).try_for_each(|chunk_size| validator.push(chunk_size, &mut |_| {}))?;
    let (meta, digest) = validator.finish(&mut |_| {})?;
    assert_eq!(digest.as_ref(), ring::digest::digest(&ring::digest::SHA256, file).as_ref());
    Ok(meta)
}

#[test]
fn a_file_reads_back_in_chunks_of_any_size() {
    let engine = Engine::memory();
    fill(&engine, 600);
    let writer = bytes_of(&mut snapshot(&engine));
    let file = saved(&writer);
    assert_eq!(file.len() % 512, 32, "as etcd's tools tell a snapshot with a digest");
    for chunk in [1, 7, 511, 512, 100_000] {
        assert_eq!(validate_file(&file, chunk), Ok(meta()), "{chunk}");
        assert_eq!(validate_stream(&file, chunk), Ok(meta()), "{chunk}");
    }
}

#[test]
fn file_corruption_is_always_detected() {
    let engine = Engine::memory();
    fill(&engine, 20);
    let file = saved(&bytes_of(&mut snapshot(&engine)));
    let mut rng = ChaCha8Rng::seed_from_u64(5);
    for round in 0..2_000 {
        let mut damaged = file.clone();
        // The padding and the end are short: half of the rounds hit them.
        let from = if round % 2 == 0 { 0 } else { file.len() - 600 };
        let index = rng.random_range(from..file.len());
        damaged[index] ^= 1 << rng.random_range(0..8_u32);
        assert!(validate_file(&damaged, 4096).is_err(), "byte {index} of {}", file.len());
        assert!(validate_stream(&damaged, 4096).is_err(), "byte {index} of {}, passing", file.len());
    }
    for length in (0..file.len()).step_by(97).chain(file.len() - 600..file.len()) {
        assert!(validate_file(&file[..length], 4096).is_err(), "cut at {length}");
        assert!(validate_stream(&file[..length], 4096).is_err(), "cut at {length}, passing");
    }
    let mut longer = file.clone();
    longer.extend_from_slice(&file[file.len() - 512..]);
    assert!(validate_file(&longer, 4096).is_err());
    assert!(validate_stream(&longer, 4096).is_err());
}

//! Backups in memory and in a directory. `tests/tests/cluster/backup.rs` uses real stores.

mod addresses;
mod certificates;
mod hints;
mod histories;
mod stores;

use std::sync::Arc;

use chrono::{DateTime, TimeDelta};
use conclave_state::snapshot::{SnapshotMeta, SnapshotWriter, TrailerBuilder};
use conclave_storage::{
    engine::{Batch, Engine, Key, MetaKey},
    types::{ClusterId, LogIndex, Revision, Term},
};
use object_store::{ObjectStore, ObjectStoreExt, memory::InMemory, path::Path};

use super::*;

const CLUSTER: u64 = 0xc1;
const REVISION: i64 = 90;

/// Builds a snapshot stream of `keys` keys with pseudorandom values of `value` bytes.
fn streamed(keys: u32, value: usize) -> Vec<u8> {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    let mut random = 7_u64;
    for number in 0..keys {
        let bytes = (0..value).map(|_| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) as u8
        });
        batch.put(&Key::Cur(format!("key{number:06}").as_bytes()), bytes.collect::<Vec<_>>().into());
    }
    batch.put(&Key::Meta(MetaKey::Applied), b"\x01applied".as_slice().into());
    engine.write(batch);
    let meta = SnapshotMeta {
        cluster: ClusterId(CLUSTER),
        index: LogIndex(700),
        term: Term(3),
        revision: Revision(REVISION),
        conf_state: b"\x08\x01".as_slice().into(),
    };
    let (mut writer, mut saving, mut all) =
        (SnapshotWriter::new(engine.view(), meta, Revision(0)), TrailerBuilder::new(), Vec::new());
    for number in 0.. {
        let chunk = writer.chunk(number).unwrap();
        saving.pass(&chunk.bytes);
        all.extend_from_slice(&chunk.bytes);
        if chunk.last {
            break;
        }
    }
    all.extend(saving.end());
    all
}

fn source() -> Source {
    Source {
        cluster: CLUSTER,
        member: 5,
        revision: REVISION,
        server_version: "3.7.0".to_owned(),
        estimate: 0,
        chain: None,
        lineage: Vec::new(),
        serializable: false,
    }
}

fn at(seconds: i64) -> DateTime<chrono::Utc> {
    DateTime::from_timestamp(1_795_304_760 + seconds, 0).unwrap()
}

async fn take(location: &Location, stream: &[u8], random: u64) -> Result<Manifest, BackupError> {
    let mut upload = BackupUpload::new(location, source(), at(0), random);
    for chunk in stream.chunks(100_000) {
        if let Err(failure) = upload.push(chunk.to_vec().into()).await {
            upload.abort().await;
            return Err(failure);
        }
    }
    upload.finish(false).await
}

async fn bytes_of(location: &Location, manifest: &Manifest) -> Result<Vec<u8>, BackupError> {
    let mut all = Vec::new();
    read(location, manifest, |bytes, _| {
        all.extend_from_slice(bytes);
        Ok::<_, BackupError>(())
    })
    .await?;
    Ok(all)
}

async fn newest(location: &Location) -> Result<Option<Manifest>, BackupError> {
    Ok(Inventory::read(location).await?.histories.last().map(|history| history.newest().clone()))
}

fn memory() -> (Arc<InMemory>, Location) {
    let store = Arc::new(InMemory::new());
    (Arc::clone(&store), Location::of(store))
}

async fn objects(store: &InMemory) -> Vec<String> {
    let listed = store.list_with_delimiter(Some(&Path::from("pre/fix"))).await.unwrap();
    listed.objects.into_iter().map(|object| object.location.to_string()).collect()
}

/// Covers single-request and multipart uploads.
#[tokio::test]
async fn a_stored_backup_is_read_back() {
    let dir = tempfile::tempdir().unwrap();
    let local = Location::open(&format!("file://{}", dir.path().display()), &Access::default()).unwrap();
    for location in [memory().1, local] {
        assert_eq!(newest(&location).await.unwrap(), None);
        for (number, stream) in [streamed(3, 10), streamed(200, 100_000)].iter().enumerate() {
            let manifest = take(&location, stream, number as u64).await.unwrap();
            assert_eq!((manifest.revision, manifest.keys), (REVISION, [3, 200][number]));
            assert_eq!(manifest.archive.bytes, stream.len() as u64);
            assert_eq!(&bytes_of(&location, &manifest).await.unwrap(), stream);
            assert_eq!(newest(&location).await.unwrap(), Some(manifest));
        }
        let catalog = catalog(&location).await.unwrap();
        assert_eq!((catalog.good().count(), catalog.unfinished.len()), (2, 0));
    }
}

#[tokio::test]
async fn a_broken_stream_leaves_no_objects() {
    let (store, location) = memory();
    let whole = streamed(100, 100_000);
    assert!(whole.len() > 9 << 20, "several parts");
    for cut in [0, 40, 600, 5_000, 9 << 20, whole.len() - 600, whole.len() - 33, whole.len() - 1] {
        assert!(take(&location, &whole[..cut], 1).await.is_err(), "cut at {cut}");
    }
    for flipped in [3, 20, 100, 5_000, 9 << 20, whole.len() - 40, whole.len() - 1] {
        let mut altered = whole.clone();
        altered[flipped] ^= 4;
        assert!(take(&location, &altered, 1).await.is_err(), "flipped at {flipped}");
    }
    let mut longer = whole.clone();
    longer.extend_from_slice(&[0; 512]);
    assert!(take(&location, &longer, 1).await.is_err());
    assert_eq!(objects(&store).await, Vec::<String>::new());
    let mut other = BackupUpload::new(&location, Source { revision: REVISION + 1, ..source() }, at(0), 1);
    other.push(whole.into()).await.unwrap();
    assert!(other.finish(false).await.unwrap_err().text().contains("announced"));
    assert_eq!(objects(&store).await, Vec::<String>::new());
}

#[tokio::test]
async fn corruption_is_detected() {
    let (store, location) = memory();
    let whole = streamed(30, 1_000);
    let manifest = take(&location, &whole, 1).await.unwrap();
    let path = Path::from(format!("pre/fix/{}", manifest.archive.object));
    for at in (0..whole.len()).step_by(997).chain([whole.len() - 1]) {
        let mut altered = whole.clone();
        altered[at] ^= 1;
        store.put(&path, altered.into()).await.unwrap();
        assert!(bytes_of(&location, &manifest).await.is_err(), "byte {at}");
    }
    // A valid but different snapshot.
    let other = streamed(31, 1_000);
    store.put(&path, other.clone().into()).await.unwrap();
    assert!(bytes_of(&location, &manifest).await.is_err());
    let mut fitting = manifest.clone();
    (fitting.archive.bytes, fitting.archive.sha256) = (other.len() as u64, "00".repeat(32));
    assert!(bytes_of(&location, &fitting).await.unwrap_err().text().contains("SHA-256"));
    // The listing detects truncation, so the older backup becomes the newest usable one.
    let older = take_at(&location, &whole, -60).await;
    store.put(&path, whole[..whole.len() - 1].to_vec().into()).await.unwrap();
    let catalog = catalog(&location).await.unwrap();
    assert!(catalog.backups.iter().any(|entry| matches!(entry.state, Err(Defect::WrongSize { .. }))));
    assert_eq!(newest(&location).await.unwrap(), Some(older));
}

async fn take_at(location: &Location, stream: &[u8], seconds: i64) -> Manifest {
    let mut upload = BackupUpload::new(location, source(), at(seconds), 9);
    upload.push(stream.to_vec().into()).await.unwrap();
    upload.finish(false).await.unwrap()
}

#[tokio::test]
async fn a_sweep_deletes_only_planned_objects() {
    let (store, location) = memory();
    let whole = streamed(3, 10);
    for day in 0..5 {
        take_at(&location, &whole, day * -86_400).await;
    }
    let foreign = ["notes.txt", "conclave-latest.json", "deeper/conclave.archive"];
    for name in foreign {
        store.put(&Path::from(format!("pre/fix/{name}")), "mine".into()).await.unwrap();
    }
    let plan = plan(&Inventory::read(&location).await.unwrap(), Rules { last: 2, days: 0 }, Scope::All, at(0));
    let mut gone = Vec::new();
    sweep(&location, &plan, |name| {
        gone.push(Name::parse(&name).unwrap());
        Ok::<_, BackupError>(())
    })
    .await
    .unwrap();
    assert_eq!((gone.len(), &gone), (3, &plan.delete));
    assert_eq!(objects(&store).await.len(), 2 * 2 + 2, "two backups and the unrelated files");
    assert!(store.head(&Path::from("pre/fix/deeper/conclave.archive")).await.is_ok());
    // Again: there is nothing left to do.
    sweep(&location, &plan, |_| Ok::<_, BackupError>(())).await.unwrap();
}

/// Pruning removes old temporary files of a killed run, but not unrelated files with similar names.
#[tokio::test]
async fn temporary_files_are_deleted_after_a_day() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::open(dir.path().to_str().unwrap(), &Access::default()).unwrap();
    let name = take(&location, &streamed(3, 10), 1).await.unwrap().name;
    let old = std::time::SystemTime::now() - std::time::Duration::from_secs(90_000);
    let (remaining, fresh, foreign) = (format!("{name}.archive#1"), format!("{name}.archive#2"), "notes#1".to_owned());
    for (file, time) in [(&remaining, old), (&fresh, std::time::SystemTime::now()), (&foreign, old)] {
        std::fs::write(dir.path().join(file), "half").unwrap();
        std::fs::File::options().write(true).open(dir.path().join(file)).unwrap().set_modified(time).unwrap();
    }
    let catalog = catalog(&location).await.unwrap();
    assert_eq!(catalog.good().count(), 1);
    sweep(
        &location,
        &plan(&Inventory::read(&location).await.unwrap(), Rules::default(), Scope::All, at(0) + TimeDelta::days(9)),
        |_| Ok::<_, BackupError>(()),
    )
    .await
    .unwrap();
    let exists = |file: &str| dir.path().join(file).exists();
    assert_eq!((exists(&remaining), exists(&fresh), exists(&foreign)), (false, true, true));
    assert_eq!(super::catalog(&location).await.unwrap().good().count(), 1);
}

#[test]
fn invalid_locations_are_rejected_with_a_hint() {
    for url in
        ["ftp://host/x", "s3://", "s3://key:secret@bucket/x", "file://host/x", "/no/such/folder", "file:///no/such"]
    {
        let rejected = Location::open(url, &Access::default()).unwrap_err();
        assert!(rejected.to_string().contains("\nHint: "), "{url}: {rejected}");
    }
}

#[tokio::test]
async fn unreadable_snapshots_do_not_count_towards_keep_last() {
    let (store, location) = memory();
    for day in 0..6 {
        take_at(&location, &streamed(3, 10), day * 86_400).await;
    }
    let inventory = Inventory::read(&location).await.unwrap();
    let names: Vec<_> = inventory.catalog.good().map(Manifest::parsed_name).collect();

    // The store refuses to read the first byte of an empty object.
    for position in [0, 3, 4] {
        store.put(&location.path(&format!("{}.archive", names[position])), "".into()).await.unwrap();
    }
    let inventory = inventory.check(&location, Scope::All, 3).await.unwrap();

    assert_eq!(plan(&inventory, Rules { last: 3, days: 0 }, Scope::All, at(6 * 86_400)).delete, names[..1]);
}

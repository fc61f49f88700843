//! The index of heads survives a restart, but not a write by a version that does not know it.

use std::path::Path;

use conclave_storage::engine::{Batch, Engine, Family, Key, MetaKey, Read};
use rocksdb::{DB, Options};

use super::small;

fn write(engine: &Engine, head: Option<&[u8]>, position: &'static str) {
    let mut batch = Batch::new(engine.view());
    if let Some(key) = head {
        batch.set_head(key, Some("head".into()));
    }
    batch.put(&Key::Meta(MetaKey::Applied), position.into());
    engine.write(batch);
    engine.flush();
}

fn first_head(engine: &Engine) -> Option<Vec<u8>> {
    let view = engine.view();
    let heads = view.scan(Family::Heads, &[0], None);
    heads.valid().then(|| heads.key().to_vec())
}

/// Opens the store with only the families that every release knows.
fn write_as_older_version(path: &Path, key: MetaKey) {
    let families = Family::ALL.into_iter().filter(|family| !family.is_optional()).map(Family::name);
    let db = DB::open_cf(&Options::default(), path, families).unwrap();
    let meta = db.cf_handle(Family::Meta.name()).unwrap();
    db.put_cf(&meta, Key::Meta(key).encode(), "later").unwrap();
    db.flush_cf(&meta).unwrap();
}

#[test]
fn heads_are_discarded_after_an_older_version_has_written() {
    for changed in [MetaKey::Applied, MetaKey::Resume] {
        let dir = tempfile::tempdir().unwrap();
        let open = || crate::open(dir.path(), &small()).unwrap();
        write(&open(), Some(b"a"), "1");
        write(&open(), None, "2");
        assert_eq!(first_head(&open()), Some(b"a".to_vec()));

        write_as_older_version(dir.path(), changed);
        assert_eq!(first_head(&crate::open_read_only(dir.path(), &small(), Path::new("")).unwrap()), None);
        let engine = open();
        assert_eq!(first_head(&engine), None);
        write(&engine, Some(b"b"), "3");
        assert_eq!(first_head(&engine), Some(b"b".to_vec()));
    }
}

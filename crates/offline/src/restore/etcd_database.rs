//! Checks and loads an etcd database on two threads. One decodes the records while the other hashes the file.

use std::{panic::resume_unwind, thread};

use conclave_state::{
    etcd_file::{Contents, EtcdFile, InvalidFile, LoadOptions},
    mvcc::Change,
};
use conclave_storage::engine::Engine;

use super::LockedFile;

/// A fully validated snapshot of etcd, or the database of a stopped one.
pub(super) struct EtcdDatabase {
    pub(super) file: EtcdFile<LockedFile>,
    pub(super) contents: Contents,
    /// See [`EtcdFile::digest`].
    pub(super) digest: String,
    /// See [`EtcdFile::hash`].
    pub(super) hash: u32,
}

impl EtcdDatabase {
    /// `progress` receives the number of bytes read, and `visit` each change of a key, oldest first.
    pub(super) fn check(
        file: LockedFile,
        digest_is_optional: bool,
        progress: &mut dyn FnMut(u64),
        visit: &mut dyn FnMut(&Change),
    ) -> Result<Self, InvalidFile> {
        let file = EtcdFile::open(file, digest_is_optional)?;
        let (contents, (digest, hash)) = in_parallel(|| file.check(progress, visit), || (file.digest(), file.hash()))?;
        // A wrong digest explains any other error, so it comes first.
        Ok(Self { digest: digest?, contents: contents?, hash: hash?, file })
    }

    /// Fills an empty store. Fails if the file has changed since it was checked, and the store is then unusable.
    pub(super) fn load(
        &self,
        engine: &Engine,
        options: LoadOptions<'_>,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), InvalidFile> {
        let pending = self.file.load(&self.contents, engine, options, progress)?;
        // This digest starts after the last read of a record, so it shows any change that could have been loaded.
        let (loaded, digest) = in_parallel(|| pending.finish(progress), || self.file.digest())?;
        if digest? == self.digest { loaded } else { Err(InvalidFile::Altered) }
    }
}

fn in_parallel<A, B: Send>(here: impl FnOnce() -> A, there: impl FnOnce() -> B + Send) -> std::io::Result<(A, B)> {
    thread::scope(|scope| {
        let other = thread::Builder::new().name("digest".to_owned()).spawn_scoped(scope, there)?;
        Ok((here(), other.join().unwrap_or_else(|panic| resume_unwind(panic))))
    })
}

//! A backup location: a directory, or a prefix in an S3, GCS or Azure bucket.

use std::{
    ffi::OsString,
    io,
    path::PathBuf,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use bytes::Bytes;
use chrono::{DateTime, Utc};
use object_store::{
    GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt, PutPayload, local::LocalFileSystem, path::Path,
};
use url::Url;

use super::{
    Access, BackupError, Keys, Manifest,
    cloud::{Bucket, Cloud},
    s3::CHECKSUM_VARIABLE,
    store_error::{self, Operation},
    variables::fits_in_host_name,
};

/// Limits a check or clean-up after a failed write, which has usually spent its own retry budget already.
pub(super) const FOLLOW_UP_TIMEOUT: Duration = Duration::from_secs(15);

/// Returns the environment variables.
type Environment = fn() -> Vec<(OsString, OsString)>;

/// An entry of a listing.
#[derive(Debug)]
pub(super) struct ListEntry {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) last_modified: DateTime<Utc>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Directory,
    Bucket(Cloud),
}

/// A backup location: a prefix in an object store.
#[derive(Clone, Debug)]
pub struct Location {
    /// [`Self::reload`] replaces the client for all clones.
    store: Arc<Mutex<Arc<dyn ObjectStore>>>,
    bucket: Option<(Bucket, Environment)>,
    prefix: Path,
    pub(super) kind: Kind,
    display: String,
    /// The directory, if the location is local.
    pub(super) dir: Option<PathBuf>,
    /// The encryption keys. There are none until the caller sets them.
    pub keys: Keys,
}

/// Metadata of one version of an object.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) path: Path,
    pub(super) bytes: u64,
    e_tag: Option<String>,
}

impl Location {
    /// Opens a directory path, `file:///dir`, `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`.
    /// Sends no request.
    ///
    /// # Errors
    /// Fails if the URL is unsupported or its environment settings are invalid.
    pub fn open(url: &str, access: &Access) -> Result<Self, BackupError> {
        Self::open_in(url, access, || std::env::vars_os().collect())
    }

    pub(super) fn open_in(url: &str, access: &Access, environment: Environment) -> Result<Self, BackupError> {
        let Some((scheme, rest)) = url.split_once("://") else { return Self::directory(url, PathBuf::from(url)) };
        if scheme == "file" {
            let path = Url::parse(url).ok().and_then(|url| url.to_file_path().ok());
            let path =
                path.ok_or_else(|| invalid_location(url).hint("Use an absolute path, as in file:///var/backups."))?;
            return Self::directory(url, path);
        }

        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::from_url_path(prefix).map_err(|error| invalid_location(url).hint(error.to_string()))?;
        if !fits_in_host_name(bucket) || bucket.contains('@') {
            return Err(invalid_location(url).hint("Use the form s3://bucket/prefix, without credentials."));
        }

        let cloud = match scheme {
            "s3" | "s3a" => Cloud::S3,
            "gs" | "gcs" => Cloud::Gcs,
            "az" | "azure" => Cloud::Azure,
            _ => return Err(invalid_location(url).hint("The supported schemes are file, s3, gs and az.")),
        };

        let bucket = Bucket { cloud, name: bucket.to_owned(), access: access.clone() };
        Ok(Self {
            store: Arc::new(Mutex::new(bucket.client(environment())?)),
            bucket: Some((bucket, environment)),
            prefix,
            kind: Kind::Bucket(cloud),
            display: url.trim_end_matches('/').to_owned(),
            dir: None,
            keys: Keys::default(),
        })
    }

    /// Reads the store's CA and credential files again. After an error, their earlier contents stay in use.
    pub fn reload(&self) -> Result<(), BackupError> {
        let Some((bucket, environment)) = &self.bucket else { return Ok(()) };
        self.set_store(bucket.client(environment())?);
        Ok(())
    }

    /// Returns a client that sends no upload checksums, if they may have caused `error`.
    ///
    /// Object Lock needs them, so adopt this client only after it has succeeded. [`Self::reload`] turns them on again.
    pub(super) fn fallback_store(&self, error: &object_store::Error) -> Option<Arc<dyn ObjectStore>> {
        let (bucket, environment) = self.bucket.as_ref()?;
        if bucket.cloud != Cloud::S3 || !store_error::may_reject_checksum(error) {
            return None;
        }

        let mut variables = environment();
        variables.retain(|(name, _)| name != CHECKSUM_VARIABLE);
        variables.push((CHECKSUM_VARIABLE.into(), "when_required".into()));
        bucket.client(variables).ok()
    }

    pub(super) fn set_store(&self, store: Arc<dyn ObjectStore>) {
        *self.store.lock().unwrap_or_else(PoisonError::into_inner) = store;
    }

    pub(super) fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.store.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn directory(url: &str, path: PathBuf) -> Result<Self, BackupError> {
        if !path.is_dir() {
            return Err(BackupError::new(format!("{} is not a directory", path.display())).hint(
                "Mount it, or create it with `mkdir -m 700 DIR`. It is not created automatically, in case a disk is missing.",
            ));
        }
        let failed = |error| store_error::failed(Kind::Directory, url, Operation::Opening, &error);
        let store = LocalFileSystem::new_with_prefix(&path).map_err(failed)?.with_fsync(true);
        let display = path.display().to_string();
        Ok(Self {
            store: Arc::new(Mutex::new(Arc::new(store))),
            bucket: None,
            prefix: Path::default(),
            kind: Kind::Directory,
            display,
            dir: Some(path),
            keys: Keys::default(),
        })
    }

    #[cfg(test)]
    pub(super) fn of(store: Arc<dyn ObjectStore>) -> Self {
        Self {
            store: Arc::new(Mutex::new(store)),
            bucket: None,
            prefix: Path::from("pre/fix"),
            kind: Kind::Bucket(Cloud::S3),
            display: "memory".to_owned(),
            dir: None,
            keys: Keys::default(),
        }
    }

    /// Returns the location for display, without a trailing slash.
    pub fn display(&self) -> &str {
        &self.display
    }

    pub fn is_dir(&self) -> bool {
        self.kind == Kind::Directory
    }

    /// Returns a subdirectory.
    pub(super) fn subdirectory(&self, dir: &str) -> Self {
        let prefix = self.prefix.clone().join(dir);
        let display = format!("{}/{dir}", self.display);
        Self { prefix, display, dir: self.dir.as_ref().map(|path| path.join(dir)), ..self.clone() }
    }

    /// Checks that the backup is encrypted exactly if keys are given. An attacker with write access could plant an
    /// unencrypted one.
    pub fn may_read(&self, backup: &Manifest) -> Result<(), BackupError> {
        let (state, hint) = match (backup.is_encrypted(), self.keys.are_set()) {
            (true, false) => ("is encrypted", "Pass its key with --encryption-key-file."),
            (false, true) => ("is not encrypted", "If you expect that, omit --encryption-key-file."),
            _ => return Ok(()),
        };
        Err(BackupError::new(format!("{} in {} {state}", backup.name, self.display)).hint(hint))
    }

    pub(super) fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    /// Converts a store error into a message that names this location.
    pub(super) fn failed(&self, operation: Operation, error: &object_store::Error) -> BackupError {
        store_error::failed(self.kind, &self.display, operation, error)
    }

    /// Converts a store error into a message that names one object.
    pub(super) fn failed_on(&self, path: &Path, operation: Operation, error: &object_store::Error) -> BackupError {
        let object = format!("{}/{}", self.display, path.filename().unwrap_or_default());
        store_error::failed(self.kind, &object, operation, error)
    }

    /// Lists the objects directly in this location whose names `parse` accepts.
    pub(super) async fn list<T>(&self, parse: fn(&str) -> Option<T>) -> Result<Vec<(T, ListEntry)>, BackupError> {
        let listed = match &self.dir {
            Some(dir) => list_dir(dir, |name| parse(name).is_some())
                .map_err(|error| object_store::Error::Generic { store: "directory", source: error.into() }),
            None => self.store().list_with_delimiter(Some(&self.prefix)).await.map(|listed| {
                let entry = |ObjectMeta { location, size, last_modified, .. }| {
                    Some(ListEntry { name: location.filename()?.to_owned(), size, last_modified })
                };
                listed.objects.into_iter().filter_map(entry).collect()
            }),
        };
        let listed = listed.map_err(|error| self.failed(Operation::Listing, &error))?;
        Ok(listed.into_iter().filter_map(|entry| Some((parse(&entry.name)?, entry))).collect())
    }

    /// Returns the object if a write that reported an error has created it after all.
    pub(super) async fn find_after_error(&self, name: &str) -> Option<Object> {
        match tokio::time::timeout(FOLLOW_UP_TIMEOUT, self.head(name)).await {
            Ok(Ok(object)) => object,
            // The check failed or timed out too, so the write counts as failed.
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Returns an object's metadata, or `None` if it does not exist.
    pub(super) async fn head(&self, name: &str) -> Result<Option<Object>, BackupError> {
        let path = self.path(name);
        match self.store().head(&path).await {
            Ok(meta) => Ok(Some(Object { path, bytes: meta.size, e_tag: meta.e_tag })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed_on(&path, Operation::Reading, &error)),
        }
    }

    /// Reads a byte range, failing if the object has changed.
    pub(super) async fn read_chunk(&self, object: &Object, from: u64, to: u64) -> object_store::Result<Bytes> {
        let options =
            GetOptions { range: Some((from..to).into()), if_match: object.e_tag.clone(), ..GetOptions::default() };
        let bytes = self.store().get_opts(&object.path, options).await?.bytes().await?;
        if bytes.len() as u64 == to - from {
            return Ok(bytes);
        }
        let source = format!("received {} of {} bytes", bytes.len(), to - from).into();
        Err(object_store::Error::Generic { store: "object", source })
    }

    /// Writes a small object. The write is unconditional, because in a directory a conditional one needs hard links.
    pub(super) async fn create(&self, name: &str, payload: PutPayload) -> Result<(), BackupError> {
        let Err(mut error) = self.store().put(&self.path(name), payload.clone()).await else { return Ok(()) };
        if let Some(store) = self.fallback_store(&error) {
            let Err(second) = store.put(&self.path(name), payload.clone()).await else {
                self.set_store(store);
                return Ok(());
            };
            error = store_error::after_fallback(error, second);
        }

        // If only the response was lost, a store that forbids overwriting has rejected the retry.
        let is_stored = match self.find_after_error(name).await {
            Some(object) if object.bytes == payload.content_length() as u64 => {
                self.read_chunk(&object, 0, object.bytes).await.is_ok_and(|bytes| bytes == contiguous(&payload))
            }
            _ => false,
        };
        if is_stored { Ok(()) } else { Err(self.failed(Operation::Writing, &error)) }
    }

    /// Deletes an object and returns whether it existed.
    pub(super) async fn delete(&self, name: &str) -> Result<bool, BackupError> {
        match self.store().delete(&self.path(name)).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed_on(&self.path(name), Operation::Deleting, &error)),
        }
    }
}

fn contiguous(payload: &PutPayload) -> Bytes {
    payload.clone().into()
}

fn invalid_location(url: &str) -> BackupError {
    BackupError::invalid_option(format!("{url:?} is not a valid backup location"))
}

/// Lists the files whose names `is_ours` accepts. A missing directory counts as empty.
///
/// `object_store` would fail on a foreign file name that is not UTF-8 or has a control character, and on a symlink loop.
fn list_dir(dir: &std::path::Path, is_ours: impl Fn(&str) -> bool) -> io::Result<Vec<ListEntry>> {
    let entries = match dir.read_dir() {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        entries => entries?,
    };
    let mut listed = Vec::new();
    for entry in entries {
        let Some(name) = entry?.file_name().into_string().ok().filter(|name| is_ours(name)) else { continue };
        match dir.join(&name).metadata() {
            Ok(file) if file.is_file() => {
                listed.push(ListEntry { name, size: file.len(), last_modified: file.modified()?.into() })
            }
            // List the file as empty and new, so that it counts as damaged and nothing is deleted for its absence.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                listed.push(ListEntry { name, size: 0, last_modified: Utc::now() })
            }
            // Not a regular file, or deleted since the listing.
            _ => {}
        }
    }
    Ok(listed)
}

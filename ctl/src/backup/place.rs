//! Where backups are: a folder, or a bucket of S3, GCS or Azure, and the part of it that is theirs.
//!
//! Who asks is taken from the environment, under the names that each cloud's own tools use.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use object_store::{
    BackoffConfig, Certificate, ClientConfigKey, ClientOptions, GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt,
    PutMode, PutOptions, PutPayload, RetryConfig, aws::AmazonS3Builder, azure::MicrosoftAzureBuilder,
    gcp::GoogleCloudStorageBuilder, local::LocalFileSystem, path::Path,
};
use url::Url;

use super::{
    Keys, Manifest,
    trouble::{self, Doing},
};
use crate::failure::{Failure, code};

/// For one request with its answer: a part of 8 MiB takes this long at 70 kB a second.
const REQUEST: Duration = Duration::from_secs(120);
const CONNECT: Duration = Duration::from_secs(10);
/// A request is sent so often again, within this time: what a store needs to come back from a restart or a throttle.
const RETRIES: usize = 6;
const RETRY_TIME: Duration = Duration::from_secs(60);
const FIRST_PAUSE: Duration = Duration::from_millis(200);
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// How to reach a store that is not a cloud's own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Access {
    /// Instead of the cloud's; `http://` means no TLS.
    pub(crate) endpoint: String,
    /// PEM; instead of what the system trusts.
    pub(crate) cacert: String,
    pub(crate) skip_tls_verify: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Folder,
    S3,
    Gcs,
    Azure,
}

/// One prefix of one store.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(super) store: Arc<dyn ObjectStore>,
    prefix: Path,
    pub(super) kind: Kind,
    shown: String,
    /// On this machine.
    pub(super) folder: Option<PathBuf>,
    pub(crate) keys: Keys,
}

/// An object as it is now.
#[derive(Clone, Debug)]
pub(super) struct Object {
    pub(super) path: Path,
    pub(super) bytes: u64,
    tag: Option<String>,
}

impl Place {
    /// Opens what a URL names: `file:///folder` or a folder's path, `s3://bucket/prefix`, `gs://bucket/prefix`,
    /// `az://container/prefix`. Nothing is sent yet.
    ///
    /// # Errors
    /// If there is no such kind of place, or what the environment says of it makes no sense.
    pub(crate) fn open(url: &str, access: &Access) -> Result<Self, Failure> {
        let Some((scheme, rest)) = url.split_once("://") else { return Self::folder(url, PathBuf::from(url)) };
        if scheme == "file" {
            let path = Url::parse(url).ok().and_then(|url| url.to_file_path().ok());
            let path = path.ok_or_else(|| no_place(url).hint("A folder is file:///its/whole/path."))?;
            return Self::folder(url, path);
        }
        // Two libraries look for the one that is used when several are built in; here it is always this one.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::from_url_path(prefix).map_err(|error| no_place(url).hint(error.to_string()))?;
        if bucket.is_empty() || bucket.contains(['@', '?', '#']) {
            return Err(no_place(url).hint("A bucket is named like s3://bucket/prefix; credentials do not go here."));
        }
        let (kind, built) = match scheme {
            "s3" | "s3a" => (Kind::S3, s3(bucket, access)?),
            "gs" | "gcs" => (Kind::Gcs, gcs(bucket, access)?),
            "az" | "azure" => (Kind::Azure, azure(bucket, access)?),
            _ => return Err(no_place(url).hint("Places are file:///folder, s3://, gs:// and az://bucket/prefix.")),
        };
        let shown = url.trim_end_matches('/').to_owned();
        let failed = |error| trouble::failed(kind, &shown, Doing::Opening, &error);
        Ok(Self { store: built.map_err(failed)?, prefix, kind, shown, folder: None, keys: Keys::default() })
    }

    fn folder(url: &str, path: PathBuf) -> Result<Self, Failure> {
        if !path.is_dir() {
            return Err(Failure::new(code::ERROR, format!("{} is no folder", path.display())).hint(
                "Make it first (mkdir -m 700). It is not made here: a folder that is missing is often a disk that is \
                 not mounted.",
            ));
        }
        let failed = |error| trouble::failed(Kind::Folder, url, Doing::Opening, &error);
        let store = LocalFileSystem::new_with_prefix(&path).map_err(failed)?.with_fsync(true);
        let shown = path.display().to_string();
        Ok(Self {
            store: Arc::new(store),
            prefix: Path::default(),
            kind: Kind::Folder,
            shown,
            folder: Some(path),
            keys: Keys::default(),
        })
    }

    #[cfg(test)]
    pub(super) fn of(store: Arc<dyn ObjectStore>) -> Self {
        let (prefix, shown) = (Path::from("pre/fix"), "memory".to_owned());
        Self { store, prefix, kind: Kind::S3, shown, folder: None, keys: Keys::default() }
    }

    /// As it was named, without a slash at its end.
    pub(crate) fn shown(&self) -> &str {
        &self.shown
    }

    pub(crate) fn is_folder(&self) -> bool {
        self.kind == Kind::Folder
    }

    /// A folder of it.
    pub(super) fn below(&self, folder: &str) -> Self {
        let (prefix, shown) = (self.prefix.clone().join(folder), format!("{}/{folder}", self.shown));
        Self { prefix, shown, folder: self.folder.as_ref().map(|path| path.join(folder)), ..self.clone() }
    }

    /// Who has a key takes nothing that is not encrypted: anybody who may write to the place could have put it there.
    pub(crate) fn may_read(&self, backup: &Manifest) -> Result<(), Failure> {
        let (is, hint) = match (backup.is_encrypted(), self.keys.are_given()) {
            (true, false) => ("is encrypted", "--encryption-key-file names its key."),
            (false, true) => ("is not encrypted", "If that is as it should be, leave --encryption-key-file out."),
            _ => return Ok(()),
        };
        Err(Failure::new(code::ERROR, format!("{} in {} {is}", backup.name, self.shown)).hint(hint))
    }

    pub(super) fn path(&self, name: &str) -> Path {
        self.prefix.clone().join(name)
    }

    pub(super) fn failed(&self, doing: Doing, error: &object_store::Error) -> Failure {
        trouble::failed(self.kind, &self.shown, doing, error)
    }

    /// All that is here, without what is in folders of this one. The store gives it in pages, and all of it is held: a
    /// place is meant to hold backups alone.
    pub(super) async fn list(&self) -> Result<Vec<ObjectMeta>, Failure> {
        let listed = self.store.list_with_delimiter(Some(&self.prefix)).await;
        listed.map(|listed| listed.objects).map_err(|error| self.failed(Doing::Listing, &error))
    }

    /// Nothing: there is none.
    pub(super) async fn look(&self, name: &str) -> Result<Option<Object>, Failure> {
        let path = self.path(name);
        match self.store.head(&path).await {
            Ok(meta) => Ok(Some(Object { path, bytes: meta.size, tag: meta.e_tag })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(self.failed(Doing::Reading, &error)),
        }
    }

    /// A piece of an object, which is still the one that was looked at.
    pub(super) async fn piece(&self, object: &Object, from: u64, to: u64) -> object_store::Result<Bytes> {
        let options =
            GetOptions { range: Some((from..to).into()), if_match: object.tag.clone(), ..GetOptions::default() };
        let bytes = self.store.get_opts(&object.path, options).await?.bytes().await?;
        if bytes.len() as u64 == to - from {
            return Ok(bytes);
        }
        let source = format!("{} bytes came of {}", bytes.len(), to - from).into();
        Err(object_store::Error::Generic { store: "object", source })
    }

    /// Puts a small object where none is. An answer that was lost on its way is told from a name that was taken before by
    /// what is there.
    pub(super) async fn create(&self, name: &str, payload: PutPayload) -> Result<(), Failure> {
        let path = self.path(name);
        let put = async |mode| {
            let options = PutOptions { mode, ..PutOptions::default() };
            self.store.put_opts(&path, payload.clone(), options).await
        };
        let done = match put(PutMode::Create).await {
            // Some stores know no conditions. The name is as good as unique; what is left is to look.
            Err(error) if trouble::is_unsupported(&error) => match self.look(name).await? {
                None => put(PutMode::Overwrite).await,
                Some(_) => Err(object_store::Error::AlreadyExists {
                    path: path.to_string(),
                    source: "it was there before".into(),
                }),
            },
            done => done,
        };
        let Err(error) = done else { return Ok(()) };
        let there = match self.look(name).await {
            Ok(Some(object)) if object.bytes == payload.content_length() as u64 => {
                self.piece(&object, 0, object.bytes).await.is_ok_and(|bytes| bytes == flat(&payload))
            }
            _ => false,
        };
        if there { Ok(()) } else { Err(self.failed(Doing::Writing, &error)) }
    }

    /// True: it was there.
    pub(super) async fn delete(&self, name: &str) -> Result<bool, Failure> {
        match self.store.delete(&self.path(name)).await {
            Ok(()) => Ok(true),
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            Err(error) => Err(self.failed(Doing::Deleting, &error)),
        }
    }
}

fn flat(payload: &PutPayload) -> Bytes {
    payload.clone().into()
}

fn no_place(url: &str) -> Failure {
    Failure::bad_args(format!("{url:?} is no place for backups"))
}

/// The client's settings that the environment has under this prefix, ours where it has none, and the flags above both.
fn client(prefix: &str, access: &Access) -> Result<ClientOptions, Failure> {
    let mut options = ClientOptions::new().with_timeout(REQUEST).with_connect_timeout(CONNECT);
    for (name, value) in std::env::vars() {
        let key = name.strip_prefix(prefix).and_then(|key| key.to_lowercase().parse::<ClientConfigKey>().ok());
        if let Some(key) = key {
            options = options.with_config(key, value);
        }
    }
    if access.endpoint.starts_with("http://") {
        options = options.with_allow_http(true);
    }
    if access.skip_tls_verify {
        options = options.with_allow_invalid_certificates(true);
    }
    if !access.cacert.is_empty() {
        let fail = |why: String| Failure::bad_args(format!("--store-cacert {}: {why}", access.cacert));
        let pem = std::fs::read(&access.cacert).map_err(|error| fail(error.to_string()))?;
        let certificates = Certificate::from_pem_bundle(&pem).map_err(|error| fail(error.to_string()))?;
        if certificates.is_empty() {
            return Err(fail("it holds no certificate in PEM form".to_owned()));
        }
        options = certificates.into_iter().fold(options, ClientOptions::with_root_certificate);
    }
    Ok(options)
}

fn retry() -> RetryConfig {
    let backoff = BackoffConfig { init_backoff: FIRST_PAUSE, max_backoff: LONGEST_PAUSE, base: 2. };
    RetryConfig { backoff, max_retries: RETRIES, retry_timeout: RETRY_TIME }
}

type Built = object_store::Result<Arc<dyn ObjectStore>>;

fn s3(bucket: &str, access: &Access) -> Result<Built, Failure> {
    let mut builder = AmazonS3Builder::from_env().with_bucket_name(bucket).with_retry(retry());
    builder = builder.with_client_options(client("AWS_", access)?);
    if !access.endpoint.is_empty() {
        builder = builder.with_endpoint(&access.endpoint);
    }
    Ok(builder.build().map(|store| Arc::new(store) as _))
}

fn gcs(bucket: &str, access: &Access) -> Result<Built, Failure> {
    let mut builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(bucket).with_retry(retry());
    builder = builder.with_client_options(client("GOOGLE_", access)?);
    if !access.endpoint.is_empty() {
        builder = builder.with_base_url(access.endpoint.trim_end_matches('/'));
    }
    Ok(builder.build().map(|store| Arc::new(store) as _))
}

fn azure(container: &str, access: &Access) -> Result<Built, Failure> {
    let mut builder = MicrosoftAzureBuilder::from_env().with_container_name(container).with_retry(retry());
    builder = builder.with_client_options(client("AZURE_", access)?);
    if !access.endpoint.is_empty() {
        builder = builder.with_endpoint(access.endpoint.trim_end_matches('/').to_owned());
    }
    Ok(builder.build().map(|store| Arc::new(store) as _))
}

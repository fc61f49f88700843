//! The file in which a machine remembers its registrations across restarts. It holds tokens, so only its owner may read it.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    os::unix::{ffi::OsStrExt, fs::DirBuilderExt},
    path::{Path, PathBuf},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use conclave_net::atomic_file;
use ring::digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Key, Token};
use crate::Kind;

const FILE_NAME: &str = "conclave-registrations.json";

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Saved {
    pub(super) known: BTreeSet<Key>,
    /// The ID of the service that last had each of the files' checks.
    #[serde(default)]
    pub(super) check_owners: BTreeMap<String, String>,
    pub(super) from_programs: Vec<Registration>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) waiting: Vec<WaitingRegistration>,
    pub(super) maintenance: BTreeMap<String, Maintenance>,
    /// Absent in old files, which do not record the agent's node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) identity: Option<Identity>,
}

/// An agent's node.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) name: String,
    /// Proves that the node is alive, if the agent's token is deleted.
    pub(super) secret: String,
    /// The node's name before a rename, until that node is removed.
    pub(super) former_name: Option<String>,
}

impl Identity {
    pub(super) fn for_node(name: &str, saved: Option<Self>) -> Self {
        match saved {
            Some(saved) if saved.name.eq_ignore_ascii_case(name) => Self { name: name.to_owned(), ..saved },
            saved => Self {
                name: name.to_owned(),
                secret: format!("{:032x}", rand::random::<u128>()),
                former_name: saved.map(|saved| saved.name),
            },
        }
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct Registration {
    pub(super) kind: Kind,
    pub(super) body: Value,
    pub(super) token: Token,
}

/// A program's registration that no member has accepted yet.
#[derive(Serialize, Deserialize)]
pub(super) struct WaitingRegistration {
    pub(super) registration: Registration,
    pub(super) replaces_checks: bool,
}

/// The request that started the maintenance of the node or of a service.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Maintenance {
    pub(crate) path: String,
    pub(crate) token: Token,
}

impl Maintenance {
    pub(super) fn reason(&self) -> String {
        let mut query = form_urlencoded::parse(self.path.split_once('?').unwrap_or_default().1.as_bytes());
        query.find(|(name, _)| name == "reason").unwrap_or_default().1.into_owned()
    }
}

impl Saved {
    pub(super) fn read(dir: &Path) -> Result<Self, String> {
        let path = dir.join(FILE_NAME);
        match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| {
                format!("{} is damaged: {error}; delete it, and register the programs again", path.display())
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            Err(error) => Err(format!("cannot read {}: {error}", path.display())),
        }
    }

    /// Replaces the file, unless it is up to date. A slow disk must not delay the machine's heartbeats.
    pub(super) async fn write(self, dir: &Path) -> Result<(), String> {
        let owned = dir.to_owned();
        let outcome = tokio::task::spawn_blocking(move || self.replace_file(&owned)).await;
        let outcome = outcome.unwrap_or_else(|error| Err(error.into()));
        outcome.map_err(|error| format!("cannot save the registrations in {}: {error}", dir.display()))
    }

    fn replace_file(&self, dir: &Path) -> io::Result<()> {
        let path = dir.join(FILE_NAME);
        let bytes = serde_json::to_vec(self)?;
        if fs::read(&path).is_ok_and(|stored| stored == bytes) {
            return Ok(());
        }

        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        atomic_file::replace(&path, &bytes)
    }
}

/// Returns a directory of this user that differs for each `owner` and set of files, because several commands may run
/// on one machine, and machines may share a home directory.
pub fn default_data_dir(owner: &str, paths: &[PathBuf]) -> Option<PathBuf> {
    let variable = |name: &str| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let base = variable("STATE_DIRECTORY").or_else(|| variable("XDG_STATE_HOME"));
    let base = base.or_else(|| Some(env::home_dir()?.join(".local/state")))?;

    let mut hash = digest::Context::new(&digest::SHA256);
    hash.update(owner.as_bytes());
    for path in paths {
        // Collecting the components drops a final slash.
        let absolute: PathBuf = std::path::absolute(path).ok()?.components().collect();
        hash.update(absolute.as_os_str().as_bytes());
    }
    Some(base.join(format!("conclave/consul-{}", URL_SAFE_NO_PAD.encode(&hash.finish().as_ref()[..12]))))
}

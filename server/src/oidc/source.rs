//! Reads issuers and their keys from a file, from the issuer itself, or from a Kubernetes API server.

use std::{
    fmt, fs,
    io::Read as _,
    path::{Path, PathBuf},
    time::Duration,
};

use conclave_api::Issuer;
use conclave_wire::text;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{names::Claim, remote::Remote};

/// The tokens of Azure's managed identities last a few minutes longer than a day.
pub const DEFAULT_MAX_LIFETIME: Duration = Duration::from_secs(25 * 60 * 60);
pub(super) const MAX_DOCUMENT_BYTES: usize = 1 << 20;

const DISCOVERY_PATH: &str = "/.well-known/openid-configuration";
const KUBERNETES_KEYS_PATH: &str = "/openid/v1/jwks";

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// One `--oidc-issuer`. Bindings use `name`, if there is one, in place of the issuer's URL.
    Flag { keys: KeyLocation, name: Option<String>, audience: String, max_lifetime: Duration },
    /// `--oidc-issuers-file`, which may be absent.
    IssuersFile(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyLocation {
    File {
        url: String,
        path: PathBuf,
    },
    /// A key set at another address than the issuer's `url`.
    KeySet {
        url: String,
        remote: Remote,
    },
    Issuer(Remote),
    /// The API server also names the issuer, whose own address is often unreachable from inside the cluster.
    Kubernetes(Remote),
}

/// The format of `--oidc-issuers-file`, and of the saved keys.
#[derive(Default, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct IssuerList {
    issuers: Vec<ListedIssuer>,
}

#[derive(Clone, PartialEq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct ListedIssuer {
    url: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    audience: String,
    keys: Vec<Value>,
}

#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    jwks_uri: Option<String>,
}

#[derive(Deserialize)]
struct KeySet {
    keys: Vec<Value>,
}

impl IssuerList {
    pub(super) fn without_keys(&self) -> Self {
        let issuers = self.issuers.iter().map(|issuer| ListedIssuer { keys: Vec::new(), ..issuer.clone() });
        Self { issuers: issuers.collect() }
    }

    /// Names each issuer and the IDs of its keys.
    pub(super) fn summary(&self) -> String {
        let describe = |issuer: &ListedIssuer| {
            let ids: Vec<_> = issuer.keys.iter().map(|key| key["kid"].as_str().unwrap_or("unnamed")).collect();
            format!("{} ({})", issuer.url, ids.join(" "))
        };
        self.issuers.iter().map(describe).collect::<Vec<_>>().join(", ")
    }
}

impl Source {
    pub(super) fn flag(&self) -> &'static str {
        match self {
            Self::Flag { .. } => "--oidc-issuer",
            Self::IssuersFile(_) => "--oidc-issuers-file",
        }
    }

    pub(super) fn location(&self) -> Option<&KeyLocation> {
        match self {
            Self::Flag { keys, .. } => Some(keys),
            Self::IssuersFile(_) => None,
        }
    }

    pub(super) fn remote(&self) -> Option<&Remote> {
        match self.location()? {
            KeyLocation::KeySet { remote, .. } | KeyLocation::Issuer(remote) | KeyLocation::Kubernetes(remote) => {
                Some(remote)
            }
            KeyLocation::File { .. } => None,
        }
    }

    /// Returns the issuer's name for bindings, if the flag alone determines it.
    pub(super) fn configured_name(&self) -> Option<&str> {
        let Self::Flag { keys, name, .. } = self else { return None };
        name.as_deref().or(match keys {
            KeyLocation::File { url, .. } | KeyLocation::KeySet { url, .. } => Some(url.as_str()),
            KeyLocation::Issuer(remote) => Some(remote.url.as_str()),
            KeyLocation::Kubernetes(_) => None,
        })
    }

    /// Describes the source so that two flags for one location can be told apart.
    pub(super) fn label(&self) -> String {
        match self {
            Self::Flag { name: Some(name), audience, .. } => format!("{self},audience={audience},name={name}"),
            Self::Flag { audience, .. } => format!("{self},audience={audience}"),
            Self::IssuersFile(_) => self.to_string(),
        }
    }

    /// Names the file of the saved keys, so that they are not used once the flags name another source.
    pub(super) fn file_name(&self) -> String {
        format!("{:08x}.json", crc32c::crc32c(self.to_string().as_bytes()))
    }

    pub(super) fn is_absent(&self) -> bool {
        matches!(self, Self::IssuersFile(path) if path.try_exists().is_ok_and(|exists| !exists))
    }

    pub(super) fn read(&self) -> Result<IssuerList, String> {
        match self {
            Self::IssuersFile(path) => read_json(path),
            Self::Flag { keys, audience, .. } => {
                let (url, KeySet { keys }) = keys.read()?;
                Ok(IssuerList { issuers: vec![ListedIssuer { url, name: None, audience: audience.clone(), keys }] })
            }
        }
    }

    pub(super) fn claims(&self, list: &IssuerList) -> Result<Vec<Claim>, String> {
        let build = |listed: &ListedIssuer| {
            let (name, audience, max_lifetime) = match self {
                // The flag may have changed since the list was saved.
                Self::Flag { name, audience, max_lifetime, .. } => (name, audience, *max_lifetime),
                Self::IssuersFile(_) => (&listed.name, &listed.audience, DEFAULT_MAX_LIFETIME),
            };
            let issuer = Issuer::new(&listed.url, audience, max_lifetime, &listed.keys)?;
            Ok(Claim::new(issuer, name.as_deref().filter(|name| !name.is_empty())))
        };
        list.issuers.iter().map(build).collect()
    }
}

/// [`Source::file_name`] depends on this text.
impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flag { keys: KeyLocation::File { url, path }, .. } => write!(f, "url={url},keys={}", path.display()),
            Self::Flag { keys: KeyLocation::KeySet { url, remote }, .. } => write!(f, "url={url},keys={}", remote.url),
            Self::Flag { keys: KeyLocation::Issuer(remote), .. } => write!(f, "url={}", remote.url),
            Self::Flag { keys: KeyLocation::Kubernetes(remote), .. } => write!(f, "kubernetes={}", remote.url),
            Self::IssuersFile(path) => write!(f, "{}", path.display()),
        }
    }
}

impl KeyLocation {
    /// Returns the issuer's URL and keys.
    fn read(&self) -> Result<(String, KeySet), String> {
        let remote = match self {
            Self::File { url, path } => {
                let set = parse_json(read_file(path)?.as_bytes())
                    .map_err(|reason| format!("{}: {reason}; keys needs a JSON Web Key Set", path.display()))?;
                return Ok((url.clone(), set));
            }
            Self::KeySet { url, remote } => return Ok((url.clone(), fetch_keys(remote, &remote.url)?)),
            Self::Issuer(remote) | Self::Kubernetes(remote) => remote,
        };

        let base = remote.url.trim_end_matches('/');
        let Discovery { issuer, jwks_uri } = fetch_json(remote, &format!("{base}{DISCOVERY_PATH}"))?;
        let keys_url = match self {
            Self::Kubernetes(_) => format!("{base}{KUBERNETES_KEYS_PATH}"),
            _ if issuer != remote.url => {
                return Err(format!("the issuer calls itself {issuer:?}; url must match that"));
            }
            _ => jwks_uri.ok_or("the issuer's discovery document has no jwks_uri")?,
        };
        Ok((issuer, fetch_keys(remote, &keys_url)?))
    }
}

fn fetch_keys(remote: &Remote, url: &str) -> Result<KeySet, String> {
    let set: KeySet = fetch_json(remote, url)?;
    // A working issuer always has a key. Only an administrator's file can withdraw them all.
    if set.keys.is_empty() {
        return Err(format!("{url} lists no keys"));
    }
    Ok(set)
}

fn fetch_json<T: DeserializeOwned>(remote: &Remote, url: &str) -> Result<T, String> {
    remote.get(url).and_then(|body| parse_json(&body)).map_err(|reason| format!("{url}: {reason}"))
}

pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, String> {
    parse_json(read_file(path)?.as_bytes()).map_err(|reason| format!("{}: {reason}", path.display()))
}

fn parse_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    serde_json::from_slice(bytes).map_err(|error| format!("not the expected JSON document: {error}"))
}

pub(super) fn read_file(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    match fs::File::open(path).and_then(|file| file.take(MAX_DOCUMENT_BYTES as u64 + 1).read_to_end(&mut bytes)) {
        Ok(..=MAX_DOCUMENT_BYTES) => text::decode(&bytes).map_err(|error| format!("{}: {error}", path.display())),
        Ok(_) => Err(format!("{}: the file is larger than 1 MiB", path.display())),
        Err(error) => Err(format!("{}: {error}", path.display())),
    }
}

//! The flags of `conclave-operator sync`.

use std::{collections::BTreeSet, fs, net::SocketAddr, path::PathBuf, time::Duration};

use clap::Args;
use conclave_client::{Error, Options};

const MIN_EXPORT_TTL: Duration = Duration::from_secs(3);
/// Kubernetes' limit for a namespace's name and a label's value.
const MAX_NAME_BYTES: usize = 63;

#[derive(Args)]
pub struct Flags {
    /// Client URLs of the Conclave cluster
    #[arg(long, required = true, value_delimiter = ',', value_name = "URL")]
    endpoints: Vec<String>,
    /// CA certificates that verify the members
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// Client certificate
    #[arg(long, value_name = "FILE", requires_all = ["key", "cacert"])]
    cert: Option<PathBuf>,
    /// Key of the client certificate
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// User to log in as
    #[arg(long, value_name = "NAME", requires = "password_file")]
    user: Option<String>,
    /// File with the user's password
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// File with a token to log in with, such as a ServiceAccount's
    #[arg(long, value_name = "FILE", conflicts_with = "user")]
    token_file: Option<PathBuf>,
    /// Name that distinguishes this sync's records from those of other namespaces and Kubernetes clusters
    #[arg(long, value_name = "NAME", value_parser = name)]
    installation: String,
    /// Namespace to watch; may be repeated [default: the Pod's own]
    #[arg(long, value_parser = name)]
    namespace: Vec<String>,
    /// Watch all namespaces
    #[arg(long, conflicts_with = "namespace")]
    all_namespaces: bool,
    /// How long exported instances outlive the sync
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = export_ttl)]
    export_ttl: Duration,
    /// Address for /metrics, /healthz and /readyz
    #[arg(long, default_value = "0.0.0.0:8080")]
    pub listen: SocketAddr,
    /// Write logs as JSON, one object a line
    #[arg(long, env = "CONCLAVE_LOG_JSON")]
    pub log_json: bool,
}

fn name(text: &str) -> Result<String, String> {
    let is_valid = (1..=MAX_NAME_BYTES).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
        && text.trim_matches('-') == text;
    if !is_valid {
        return Err(format!("use 1 to {MAX_NAME_BYTES} letters, digits and dashes, with no dash at either end"));
    }
    Ok(text.to_owned())
}

fn export_ttl(text: &str) -> Result<Duration, String> {
    let ttl = conclave_net::value::duration(text).filter(|ttl| *ttl >= MIN_EXPORT_TTL && ttl.subsec_nanos() == 0);
    ttl.ok_or_else(|| format!("use whole seconds and at least {MIN_EXPORT_TTL:?}, such as 90s or 10m"))
}

#[derive(Clone)]
pub(super) struct Settings {
    pub(super) installation: String,
    /// `None` stands for all namespaces.
    pub(super) scopes: BTreeSet<Option<String>>,
    pub(super) export_ttl: Duration,
    /// Names this process to those who look at the lock.
    pub(super) identity: String,
}

impl Settings {
    pub(super) fn election(&self, namespace_uid: &str) -> String {
        format!("conclave-sync/{}/leaders/{namespace_uid}", self.installation)
    }

    pub(super) fn name_lock(&self) -> String {
        format!("conclave-sync/{}/lock", self.installation)
    }

    pub(super) fn describe_taken_name(&self) -> String {
        format!(
            "the installation name {} is in use by a sync in another namespace or Kubernetes cluster; give one of them \
             another name, or if that sync is gone for good, wait until its exports expire or run \
             `conclavectl del --prefix {}`",
            self.installation,
            self.marker_prefix(),
        )
    }

    pub(super) fn marker_prefix(&self) -> String {
        format!("conclave-sync/{}/exports/", self.installation)
    }

    /// Several renewals in a row may fail before a lease expires.
    pub(super) fn renewal_interval(&self) -> Duration {
        (self.export_ttl / 6).min(Duration::from_secs(30))
    }
}

impl Flags {
    pub(super) fn settings(&self, own_namespace: &str) -> Settings {
        let scopes = if self.all_namespaces {
            [None].into()
        } else if self.namespace.is_empty() {
            [Some(own_namespace.to_owned())].into()
        } else {
            self.namespace.iter().cloned().map(Some).collect()
        };
        let identity = std::env::var("HOSTNAME").unwrap_or_else(|_| format!("process-{}", std::process::id()));
        Settings { installation: self.installation.clone(), scopes, export_ttl: self.export_ttl, identity }
    }

    pub(super) fn client_options(&self) -> Result<Options, Error> {
        for path in [&self.password_file, &self.token_file].into_iter().flatten() {
            fs::read(path).map_err(|error| Error::BadArgument(format!("cannot read {}: {error}", path.display())))?;
        }

        let mut options = Options::new(&self.endpoints);
        if let Some(ca) = &self.cacert {
            options = match self.cert.as_ref().zip(self.key.as_ref()) {
                Some((certificate, key)) => options.mutual_tls_from_pem(ca, certificate, key)?,
                None => options.tls_from_pem(ca)?,
            };
        }
        if let Some((user, path)) = self.user.clone().zip(self.password_file.clone()) {
            // If the file is missing for a moment, the client tries the last password that worked.
            options = options.user_with(user, move || fs::read_to_string(&path).unwrap_or_default());
        }
        if let Some(path) = &self.token_file {
            options = options.token_file(path);
        }
        Ok(options)
    }
}

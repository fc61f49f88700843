//! Connects to the cluster: endpoints, TLS, credentials and retries.
//!
//! A request that may have reached a member is retried only if it is idempotent. A command that times out reports the
//! last attempt's error.
//!
//! *Invariants*
//!
//! - A write is sent once. It fails over only before a connection is established ([`Client::call`];
//!   `tests::a_write_is_not_repeated`).
//! - Attempts are bounded by the command's deadline, or by [`MAX_ATTEMPTS`] if it has none.
//! - The server's certificate is verified unless `--insecure-skip-tls-verify` is set (`tls`).
//!
//! The library's `failover` module chooses the member, and decides when a read moves to
//! another. Watches and renewals that outlive a connection are in `commands`, and error messages in `failure`.
//!
//! The retry loop is not the library's, because scripts depend on etcdctl's behaviour: the library sends a write again
//! and hides the last status behind a timeout, whereas etcdctl fails at once and prints that status.
//!
//! References: etcd's `client/v3` retry rules, gRPC's connection backoff.

pub(crate) mod balancer;
mod call;
mod credential_file;
mod http_client;
mod macros;
mod password;
mod rate_quota;
mod tls;
mod token_expiry;

use std::{
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use conclave_agent::{ClusterAccess, PasswordSource};
use tonic::metadata::AsciiMetadataValue;

pub(crate) use call::{Deadline, Fault, Repeat, status_text};
pub(crate) use conclave_client::Endpoint;
use conclave_client::{
    TransportOptions,
    failover::{Connection, Route},
    read_token_file,
};
use credential_file::{CredentialFile, PasswordFile};
pub(crate) use http_client::{HttpClient, METRICS, http_builder};
pub(crate) use macros::{rpc, stub};
pub(crate) use password::prompt as prompt_password;
pub(crate) use rate_quota::within_rate_quota;

use crate::{
    cli::{FlagSource, Globals},
    contexts::Secret,
    failure::{Failure, code},
};

/// Maximum attempts for a read, as in etcd's client.
const MAX_ATTEMPTS: u32 = 100;
/// gRPC servers treat more frequent pings as abuse. etcd's client has the same minimum.
const MIN_KEEPALIVE: Duration = Duration::from_secs(10);
/// The default request size limit of etcd's client.
const MAX_SEND: usize = 2 << 20;

/// Returns how much input can still fit in a request. An escape such as `\x00` takes four bytes for one.
pub(crate) fn max_input_bytes(globals: &Globals) -> u64 {
    globals.max_request_bytes.max(MAX_SEND as i64).unsigned_abs().saturating_mul(4)
}

/// How to reach members, from the global flags.
#[derive(Clone)]
pub(crate) struct Config {
    pub(crate) targets: Vec<Endpoint>,
    transport: TransportOptions,
    pub(crate) command_timeout: Duration,
    /// Whether `command_timeout` spares a response to the client library that is still arriving.
    pub(crate) is_long_running: bool,
    max_send: usize,
    pub(crate) max_recv: usize,
    credentials: Option<Credentials>,
    pub(crate) debug: bool,
    /// The index of the target that was last connected to. New clients start there.
    preferred: Arc<AtomicUsize>,
    /// Whether any [`Client`] of this command has connected with these credentials.
    has_logged_in: Arc<AtomicBool>,
}

#[derive(Clone)]
enum Credentials {
    Password { user: String, password: String },
    PasswordFile(PasswordFile),
    Token(String),
    TokenFile(Arc<CredentialFile>),
}

impl Config {
    /// # Errors
    /// If the flags contradict each other, or a file that they name cannot be used.
    pub(crate) fn new(globals: &Globals) -> Result<Self, Failure> {
        let targets = globals.endpoints.iter().map(|text| Endpoint::parse(text.trim()));
        let targets = targets.collect::<Result<Vec<_>, _>>().map_err(Failure::bad_args)?;
        if targets.is_empty() {
            return Err(Failure::new(code::BAD_CONNECTION, "etcdclient: no available endpoints"));
        }

        let size = |bytes: i64, default| usize::try_from(bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(default);
        let max_send = size(globals.max_request_bytes, MAX_SEND);
        let max_recv = size(globals.max_recv_bytes, i32::MAX as usize);
        if globals.max_recv_bytes > 0 && max_send > max_recv {
            return Err(Failure::new(
                code::BAD_CONNECTION,
                format!(
                    "gRPC message recv limit ({max_recv} bytes) must be greater than send limit ({max_send} bytes)"
                ),
            ));
        }

        Ok(Self {
            targets,
            transport: TransportOptions {
                tls: tls::config(globals)?,
                dial_timeout: globals.dial_timeout,
                keepalive: (globals.keepalive_time.max(MIN_KEEPALIVE), globals.keepalive_timeout),
            },
            command_timeout: globals.command_timeout,
            is_long_running: false,
            max_send,
            max_recv,
            credentials: credentials(globals)?,
            debug: globals.debug,
            preferred: Arc::default(),
            has_logged_in: Arc::default(),
        })
    }

    /// Returns equivalent options for the client library.
    fn options(&self) -> conclave_client::Options {
        // Rotate the list, so that the preferred target comes first.
        let endpoints = self.targets.iter().cycle().skip(self.preferred.load(Relaxed)).take(self.targets.len());
        let endpoints = endpoints.map(|target| target.text.clone());
        let options = conclave_client::Options::new(endpoints)
            .transport(self.transport.clone())
            .deadline(self.command_timeout)
            .finish_downloads(self.is_long_running);
        match self.credentials.clone() {
            None => options,
            Some(Credentials::Password { user, password }) => options.user(user, password),
            Some(Credentials::PasswordFile(PasswordFile { user, file })) => {
                options.user_with(user, move || file.newest())
            }
            Some(Credentials::Token(token)) => options.token(token),
            Some(Credentials::TokenFile(file)) => options.token_file(&file.path),
        }
    }

    /// Connects with the client library. Its first login knows no earlier password, so this tries them.
    pub(crate) async fn connect(&self) -> Result<conclave_client::Client, conclave_client::Error> {
        let mut outcome = self.options().connect().await;
        let Some(PasswordFile { user, file }) = self.password_file() else { return outcome };
        for earlier in file.earlier() {
            if !matches!(outcome, Err(conclave_client::Error::Login(_))) {
                break;
            }
            let has_connected = Arc::new(AtomicBool::new(false));
            let follows_file = Arc::clone(&has_connected);
            let file = Arc::clone(file);
            let password = move || if follows_file.load(Relaxed) { file.newest() } else { earlier.clone() };
            outcome = self.options().user_with(user, password).connect().await;
            has_connected.store(true, Relaxed);
        }
        outcome
    }

    /// Lets another `conclavectl` with the same password file log in while that file is ahead of the cluster.
    pub(crate) fn pass_earlier_passwords_to(&self, conclavectl: &mut Command) {
        if let Some(PasswordFile { file, .. }) = self.password_file() {
            file.pass_earlier_to(conclavectl);
        }
    }

    fn password_file(&self) -> Option<&PasswordFile> {
        let Some(Credentials::PasswordFile(login)) = &self.credentials else { return None };
        Some(login)
    }

    /// A file may be ahead of the cluster or behind it, so a running command retries a refused login.
    pub(crate) fn has_credential_file(&self) -> bool {
        self.password_file().is_some_and(|login| login.file.can_change) || self.has_token_file()
    }

    pub(crate) fn has_token(&self) -> bool {
        matches!(self.credentials, Some(Credentials::Token(_) | Credentials::TokenFile(_)))
    }

    pub(crate) fn has_token_file(&self) -> bool {
        matches!(self.credentials, Some(Credentials::TokenFile(_)))
    }

    /// Whether a call can succeed later, for a library client that has connected with [`Self::connect`].
    pub(crate) fn can_retry(&self, error: &conclave_client::Error) -> bool {
        error.is_transient() || (self.has_credential_file() && Fault::from(error.clone()).is_refused_login())
    }

    /// Whether a connection begins with a request that obtains or checks a token.
    fn logs_in(&self) -> bool {
        matches!(
            self.credentials,
            Some(Credentials::Password { .. } | Credentials::PasswordFile(_) | Credentials::TokenFile(_))
        )
    }

    /// Returns the settings for the members' Consul ports.
    pub(crate) fn consul_access(&self) -> ClusterAccess {
        let config = self.clone();
        ClusterAccess {
            http_builder,
            tls: self.transport.tls.as_deref().cloned(),
            timeout: self.command_timeout,
            token: Box::new(move || config.consul_token()),
            password_file: self.password_file().map(|file| Rc::new(file.clone()) as Rc<dyn PasswordSource>),
        }
    }

    /// Returns the credentials in the form that a member's Consul port accepts.
    fn consul_token(&self) -> Option<String> {
        self.credentials.clone().map(|credentials| match credentials {
            Credentials::Password { user, password } => format!("{user}:{password}"),
            Credentials::PasswordFile(login) => login.consul_tokens().remove(0),
            Credentials::Token(token) => token,
            Credentials::TokenFile(file) => file.newest(),
        })
    }

    /// Returns the same settings with different endpoints.
    pub(crate) fn with_targets(&self, targets: Vec<Endpoint>) -> Self {
        Self { targets, preferred: Arc::default(), ..self.clone() }
    }

    /// Returns the same settings without the login, or `None` if they need none.
    pub(crate) fn without_login(&self) -> Option<Self> {
        self.logs_in().then(|| Self { credentials: None, has_logged_in: Arc::default(), ..self.clone() })
    }
}

fn credentials(globals: &Globals) -> Result<Option<Credentials>, Failure> {
    if !globals.auth_jwt_token.is_empty() {
        return Ok(Some(Credentials::Token(globals.auth_jwt_token.clone())));
    }
    if !globals.token_file.is_empty() {
        return token_in_file(Path::new(&globals.token_file)).map(Some);
    }

    let password_file =
        (!globals.password_file.is_empty()).then(|| Secret::PasswordFile(PathBuf::from(&globals.password_file)));
    let is_file_typed =
        password_file.is_some() && globals.sources.get("password-file") == Some(&FlagSource::CommandLine);
    if is_file_typed && (globals.user.is_empty() || globals.user.contains(':')) {
        return Err(Failure::bad_args("--password-file needs --user, with a name only"));
    }
    if globals.user.is_empty() {
        return Ok(None);
    }

    let user = globals.user.clone();
    let (user, password) = if !globals.password.is_empty() {
        (user, globals.password.clone())
    } else if let Some((user, password)) = user.split_once(':') {
        (user.to_owned(), password.to_owned())
    } else if let Some(secret) = password_file.as_ref().or(globals.secret.as_ref()) {
        let text = secret.read()?;
        if let Secret::PasswordFile(path) = secret {
            let file = CredentialFile::follow(path, text, |path| Secret::PasswordFile(path.to_owned()).read().ok());
            return Ok(Some(Credentials::PasswordFile(PasswordFile { user, file })));
        }
        // A password command runs only once, because it may prompt.
        (user, text)
    } else {
        let password = password::prompt("Password: ")
            .map_err(|error| Failure::new(code::ERROR, format!("cannot read the password: {error}")))?;
        (user, password)
    };
    Ok(Some(Credentials::Password { user, password }))
}

fn token_in_file(path: &Path) -> Result<Credentials, Failure> {
    let token = read_token_file(path).map_err(|error| match error {
        conclave_client::Error::Login(text) => Failure::new(code::BAD_CONNECTION, text),
        other => other.into(),
    })?;
    // A pipe can be read only once.
    if !path.is_file() {
        return Ok(Credentials::Token(token));
    }
    Ok(Credentials::TokenFile(CredentialFile::follow(path, token, |path| read_token_file(path).ok())))
}

/// A client that uses one endpoint at a time. Clones share the connection until it ends.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) config: Arc<Config>,
    route: Arc<Route>,
    /// The connection in use, after the login.
    connection: Option<Arc<Connection>>,
    /// The connection to use next, instead of dialing.
    replacement: Option<Arc<Connection>>,
    /// The index of the endpoint in use.
    current: usize,
    token: Option<AsciiMetadataValue>,
    /// How often members have refused the token file before the first login.
    early_refusals: usize,
    /// The last attempt to connect, if it failed.
    connect_error: Option<call::ConnectError>,
}

impl Client {
    pub(crate) fn new(config: Config) -> Self {
        let current = config.preferred.load(Relaxed);
        let route = Route::new(&config.transport, &config.targets);
        Self {
            config: Arc::new(config),
            route,
            connection: None,
            replacement: None,
            current,
            token: None,
            early_refusals: 0,
            connect_error: None,
        }
    }

    /// The endpoint in use, as it was given.
    pub(crate) fn endpoint(&self) -> &str {
        &self.config.targets[self.current].text
    }

    pub(crate) fn deadline(&self) -> Deadline {
        Deadline::after(self.config.command_timeout)
    }

    fn debug(&self, text: impl FnOnce() -> String) {
        if self.config.debug {
            crate::print::notice(format_args!("debug: {}", text()));
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests;

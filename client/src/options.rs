//! Connection options and credentials.

use std::{path::PathBuf, sync::Arc, time::Duration};

use rustls::ClientConfig;

use crate::{Client, background, dial::TransportOptions, endpoint::Endpoint, error::Error};

/// How to reach a cluster. `Options::new(["http://a:2379", "http://b:2379"]).connect()` is enough for one without TLS and users.
#[derive(Clone, Debug)]
pub struct Options {
    pub(crate) endpoints: Vec<String>,
    pub(crate) links: TransportOptions,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) deadline: Duration,
    pub(crate) finishes_downloads: bool,
    pub(crate) trace: Trace,
}

/// Supplies the trace parent for each request.
#[derive(Clone, Default)]
pub(crate) struct Trace(pub(crate) Option<Arc<dyn Fn() -> Option<String> + Send + Sync>>);

impl std::fmt::Debug for Trace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "Trace" } else { "None" })
    }
}

#[derive(Clone)]
pub(crate) enum Credentials {
    Password { user: String, password: Password },
    Token(String),
    TokenFile(PathBuf),
}

#[derive(Clone)]
pub(crate) enum Password {
    Fixed(String),
    Changing(Arc<dyn Fn() -> String + Send + Sync>),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Password { user, .. } => f.debug_struct("Password").field("user", user).finish_non_exhaustive(),
            Self::Token(_) => f.debug_struct("Token").finish_non_exhaustive(),
            Self::TokenFile(path) => f.debug_tuple("TokenFile").field(path).finish(),
        }
    }
}

impl Options {
    /// Takes endpoints as `host:port`, `http://…`, `https://…` or `unix:…`. List all members, or give a name or
    /// a load balancer that leads to all.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            links: TransportOptions::default(),
            credentials: None,
            deadline: Duration::from_secs(10),
            finishes_downloads: false,
            trace: Trace::default(),
        }
    }

    /// Sets the trusted CAs and client certificate, for endpoints with `https` or no scheme.
    #[must_use]
    pub fn tls(mut self, config: ClientConfig) -> Self {
        let mut config = config;
        config.alpn_protocols = vec![b"h2".to_vec()];
        self.links.tls = Some(Arc::new(config));
        self
    }

    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials =
            Some(Credentials::Password { user: name.into(), password: Password::Fixed(password.into()) });
        self
    }

    /// Like [`user`](Self::user), for a password that changes. `password` is called on another thread: for each login, and
    /// repeatedly after a refused one.
    /// It may return a file's whole text: the client tries it without a byte order mark and the final line end, and
    /// the exact text if that is refused.
    ///
    /// A wrong password fails [`connect`](Self::connect). If the cluster rejects the password later, single requests fail
    /// with [`Error::Login`], whereas sessions, candidates, caches and registrations log a warning and try again.
    #[must_use]
    pub fn user_with(mut self, name: impl Into<String>, password: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.credentials =
            Some(Credentials::Password { user: name.into(), password: Password::Changing(Arc::new(password)) });
        self
    }

    /// A JSON Web Token that was signed elsewhere, instead of a user and a password.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::Token(token.into()));
        self
    }

    /// Like [`token`](Self::token), for a token that is renewed in a file, such as that of a Pod's service account.
    ///
    /// A file without a token fails [`connect`](Self::connect). While members refuse the token, the client rereads the
    /// file, and tries its last accepted token and the other members. A single request fails with [`Error::Login`] at
    /// its deadline, whereas sessions, candidates, caches and registrations log a warning and keep trying.
    #[must_use]
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.credentials = Some(Credentials::TokenFile(path.into()));
        self
    }

    /// Sets the transport options, replacing [`Options::tls`] and the default timeouts.
    #[must_use]
    pub fn transport(mut self, links: TransportOptions) -> Self {
        self.links = links;
        self
    }

    /// Propagates tracing context. `parent` is called before each request and returns a W3C `traceparent`, or `None`
    /// outside a trace. Members with `--enable-distributed-tracing` export their spans as its children.
    #[must_use]
    pub fn trace(mut self, parent: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        self.trace = Trace(Some(Arc::new(parent)));
        self
    }

    /// Sets the timeout for a call, including retries. Defaults to 10 s. Does not apply to waiting on a lock or watch.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Lets a call outlast its deadline while its response keeps arriving. For long-running commands of `conclavectl`.
    #[doc(hidden)]
    #[must_use]
    pub fn finish_downloads(mut self, is_enabled: bool) -> Self {
        self.finishes_downloads = is_enabled;
        self
    }

    /// Connects to a member and authenticates. The lookup of names can take 15 s more than the deadline.
    ///
    /// # Errors
    /// [`Error::NoEndpoint`], [`Error::BadEndpoint`], [`Error::Unreachable`] or [`Error::Login`].
    pub async fn connect(self) -> Result<Client, Error> {
        let endpoints = self.endpoints.iter().map(|text| Endpoint::parse(text.trim()));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>().map_err(Error::BadEndpoint)?;
        if endpoints.is_empty() {
            return Err(Error::NoEndpoint);
        }
        let background = background::runtime().map_err(|error| Error::Unreachable {
            endpoint: endpoints[0].text.clone(),
            why: format!("cannot start the client's background thread: {error}"),
        })?;

        let client = Client::new(self, endpoints, background);
        client.shared.route.look_up().await;
        client.link(tokio::time::Instant::now() + client.options().deadline).await?;
        if let Some(Credentials::TokenFile(path)) = &client.options().credentials {
            client.follow_token_file(path.clone());
        }
        Ok(client)
    }
}

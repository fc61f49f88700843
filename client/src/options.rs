//! How to reach a cluster, and who asks.

use std::{sync::Arc, time::Duration};

use rustls::ClientConfig;

use crate::{Client, dial::TransportOptions, endpoint::Endpoint, error::Error};

/// How to reach a cluster. `Options::new(["http://a:2379", "http://b:2379"]).connect()` is enough for one without TLS and users.
#[derive(Clone, Debug)]
pub struct Options {
    pub(crate) endpoints: Vec<String>,
    pub(crate) links: TransportOptions,
    pub(crate) credentials: Option<Credentials>,
    pub(crate) deadline: Duration,
    pub(crate) trace: Trace,
}

/// Asked before each request for the trace that it is to be a part of.
#[derive(Clone, Default)]
pub(crate) struct Trace(pub(crate) Option<Arc<dyn Fn() -> Option<String> + Send + Sync>>);

impl std::fmt::Debug for Trace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_some() { "Trace" } else { "None" })
    }
}

#[derive(Clone)]
pub(crate) enum Credentials {
    Password { user: String, password: String },
    Token(String),
}

impl std::fmt::Debug for Credentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Password { user, .. } => f.debug_struct("Password").field("user", user).finish_non_exhaustive(),
            Self::Token(_) => f.debug_struct("Token").finish_non_exhaustive(),
        }
    }
}

impl Options {
    /// Members as `host:port`, `http://…`, `https://…` or `unix:…`. Name all of them: the client uses one and goes on to the next
    /// when that one does not answer.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            links: TransportOptions::default(),
            credentials: None,
            deadline: Duration::from_secs(10),
            trace: Trace::default(),
        }
    }

    /// What is trusted, and what is shown to the server; for endpoints with `https`, and those without a scheme.
    #[must_use]
    pub fn tls(mut self, config: ClientConfig) -> Self {
        let mut config = config;
        config.alpn_protocols = vec![b"h2".to_vec()];
        self.links.tls = Some(Arc::new(config));
        self
    }

    #[must_use]
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::Password { user: name.into(), password: password.into() });
        self
    }

    /// A JSON Web Token that was signed elsewhere, instead of a user and a password.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.credentials = Some(Credentials::Token(token.into()));
        self
    }

    /// How connections are made, instead of what [`Options::tls`] says and the usual times.
    #[must_use]
    pub fn transport(mut self, links: TransportOptions) -> Self {
        self.links = links;
        self
    }

    /// Makes requests part of the caller's traces: asked before each one for a `traceparent` as W3C's Trace Context has it; none if the
    /// caller is in no trace. Members with `--enable-distributed-tracing` send their spans to the collector as its children.
    #[must_use]
    pub fn trace(mut self, parent: impl Fn() -> Option<String> + Send + Sync + 'static) -> Self {
        self.trace = Trace(Some(Arc::new(parent)));
        self
    }

    /// How long a call may take, all its attempts included; 10 s unless said otherwise. What waits for somebody else (a lock, a watch) has
    /// none.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Comes back when a member was reached and knows who asks.
    ///
    /// # Errors
    /// [`Error::NoEndpoint`], [`Error::BadEndpoint`], [`Error::Unreachable`], [`Error::Login`].
    pub async fn connect(self) -> Result<Client, Error> {
        let endpoints = self.endpoints.iter().map(|text| Endpoint::parse(text.trim()));
        let endpoints = endpoints.collect::<Result<Vec<_>, _>>().map_err(Error::BadEndpoint)?;
        if endpoints.is_empty() {
            return Err(Error::NoEndpoint);
        }
        let until = tokio::time::Instant::now() + self.deadline;
        let client = Client::new(self, endpoints);
        client.link(until).await?;
        Ok(client)
    }
}

//! Client and peer URLs.

use std::{fmt, net::IpAddr, path::PathBuf};

/// Why a URL is rejected. Each variant holds the URL. The texts are etcd's where it has one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    #[error("URL scheme must be http, https, unix, or unixs: {0}")]
    UnknownScheme(String),
    #[error("expected an http or https URL: {0}")]
    NotHttp(String),
    #[error("URL must not contain a path: {0}")]
    HasPath(String),
    #[error("URL address does not have the form \"host:port\": {0}")]
    NoPort(String),
    #[error("invalid port {port:?} in URL: {url}")]
    InvalidPort { port: String, url: String },
    #[error("a path is missing, as in unix:///run/etcd.sock: {0}")]
    NoSocketPath(String),
    #[error("expected IP in URL for binding ({0})")]
    NotBindable(Url),
    #[error("unexpected empty host ({0})")]
    EmptyHost(Url),
}

/// `http://host:port` or `https://host:port`, without a path.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Url {
    /// The scheme is https. This field comes first so that URLs sort by scheme, as their strings do.
    pub tls: bool,
    /// An address, `localhost` or another name.
    pub host: String,
    pub port: u16,
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls { "https" } else { "http" };
        if self.host.contains(':') {
            write!(f, "{scheme}://[{}]:{}", self.host, self.port)
        } else {
            write!(f, "{scheme}://{}:{}", self.host, self.port)
        }
    }
}

impl Url {
    /// Parses a URL.
    ///
    /// # Errors
    /// Returns etcd's message if the URL is invalid.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let (scheme, rest) = text.split_once("://").unwrap_or(("", text));
        let tls = match &*scheme.to_ascii_lowercase() {
            "http" => false,
            "https" => true,
            "unix" | "unixs" => return Err(UrlError::NotHttp(text.to_owned())),
            _ => return Err(UrlError::UnknownScheme(text.to_owned())),
        };

        let (address, path) = rest.find(['/', '?', '#']).map_or((rest, ""), |at| rest.split_at(at));
        if path.starts_with('/') {
            return Err(UrlError::HasPath(text.to_owned()));
        }

        let no_port = || UrlError::NoPort(text.to_owned());
        let (host, port) = address.rsplit_once(':').ok_or_else(no_port)?;
        let host = match host.strip_prefix('[') {
            Some(inner) => inner.strip_suffix(']').ok_or_else(no_port)?,
            None if host.contains(':') => return Err(no_port()),
            None => host,
        };
        let port = port.parse().map_err(|_| UrlError::InvalidPort { port: port.to_owned(), url: text.to_owned() })?;
        Ok(Self { tls, host: host.to_owned(), port })
    }

    /// Requires an IP address or `localhost`, because other names may resolve to other hosts.
    pub fn check_bindable(&self) -> Result<(), UrlError> {
        if self.host == "localhost" || self.host.parse::<IpAddr>().is_ok() {
            Ok(())
        } else {
            Err(UrlError::NotBindable(self.clone()))
        }
    }

    /// Whether only this host can connect to it.
    pub fn is_loopback(&self) -> bool {
        self.host == "localhost"
            || self.host.parse::<IpAddr>().is_ok_and(|address| address.to_canonical().is_loopback())
    }
}

/// Where clients or peers reach a member: over the network, or by a socket in the file system of its host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Endpoint {
    Network(Url),
    /// `unix://path`, or with TLS `unixs://path`.
    Socket {
        tls: bool,
        path: PathBuf,
    },
}

impl From<Url> for Endpoint {
    fn from(url: Url) -> Self {
        Self::Network(url)
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(url) => url.fmt(f),
            Self::Socket { tls, path } => {
                let scheme = if *tls { "unixs" } else { "unix" };
                write!(f, "{scheme}://{}", path.display())
            }
        }
    }
}

impl Endpoint {
    /// Parses an endpoint as etcd does. The text after `unix://` is the path, which may be relative.
    ///
    /// # Errors
    /// Fails if the URL is invalid or the path is empty.
    pub fn parse(text: &str) -> Result<Self, UrlError> {
        let text = text.trim();
        let (tls, path) = match text.split_once(':') {
            Some((scheme, path)) if scheme.eq_ignore_ascii_case("unix") => (false, path),
            Some((scheme, path)) if scheme.eq_ignore_ascii_case("unixs") => (true, path),
            _ => return Url::parse(text).map(Self::Network),
        };
        match path.strip_prefix("//").unwrap_or(path) {
            "" => Err(UrlError::NoSocketPath(text.to_owned())),
            path => Ok(Self::Socket { tls, path: PathBuf::from(path) }),
        }
    }

    /// Parses a comma-separated list, sorted and deduplicated as in etcd.
    pub fn parse_list(text: &str) -> Result<Vec<Self>, UrlError> {
        let mut all = text.split(',').map(Self::parse).collect::<Result<Vec<_>, _>>()?;
        all.sort();
        all.dedup();
        Ok(all)
    }

    /// Checks that the URL can be advertised.
    ///
    /// # Errors
    /// If its host is empty.
    pub fn check_reachable(&self) -> Result<(), UrlError> {
        match self.network() {
            Some(url) if url.host.is_empty() => Err(UrlError::EmptyHost(url.clone())),
            _ => Ok(()),
        }
    }

    /// The same address with TLS if this one has none, and the reverse.
    #[must_use]
    pub fn with_other_scheme(&self) -> Self {
        let mut other = self.clone();
        let (Self::Network(Url { tls, .. }) | Self::Socket { tls, .. }) = &mut other;
        *tls = !*tls;
        other
    }

    /// Returns whether the scheme uses TLS.
    #[must_use]
    pub fn tls(&self) -> bool {
        match self {
            Self::Network(url) => url.tls,
            Self::Socket { tls, .. } => *tls,
        }
    }

    /// The host and port, unless this is a Unix socket.
    #[must_use]
    pub fn network(&self) -> Option<&Url> {
        if let Self::Network(url) = self { Some(url) } else { None }
    }

    /// Whether only this host can connect to it.
    pub fn is_loopback(&self) -> bool {
        self.network().is_none_or(Url::is_loopback)
    }

    /// Returns the name that the certificate must be valid for. For a socket, etcd clients expect the file name, up
    /// to its first colon.
    #[must_use]
    pub fn server_name(&self) -> String {
        match self {
            Self::Network(url) => url.host.clone(),
            Self::Socket { path, .. } => {
                let name = path.file_name().unwrap_or_default().to_string_lossy();
                name.split(':').next().unwrap_or_default().to_owned()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn unix_socket_urls_are_parsed() {
        let socket = |tls, path: &str| Ok(Endpoint::Socket { tls, path: path.into() });
        for (text, expected) in [
            ("unix:///run/a.sock", socket(false, "/run/a.sock")),
            ("unixs:///run/a.sock", socket(true, "/run/a.sock")),
            ("unix://localhost:12345", socket(false, "localhost:12345")),
            ("unix:/run/a.sock", socket(false, "/run/a.sock")),
            ("http://a:1", Url::parse("http://a:1").map(Endpoint::Network)),
        ] {
            assert_eq!(Endpoint::parse(text), expected, "{text}");
        }
        for bad in ["unix://", "unixs:", "unixt:///a", "unix"] {
            assert!(Endpoint::parse(bad).is_err(), "{bad}");
        }
        let list = Endpoint::parse_list("unixs://b,unix://c,unix:///a,https://a:1,http://b:1,unix:c").unwrap();
        let texts: Vec<_> = list.iter().map(Endpoint::to_string).collect();
        assert_eq!(texts, ["http://b:1", "https://a:1", "unix:///a", "unix://c", "unixs://b"]);
        assert_eq!(Endpoint::parse("unixs:///run/a.sock").unwrap().server_name(), "a.sock");
        assert!(Url::parse("unix:///run/a.sock").unwrap_err().to_string().contains("expected an http or https URL"));
    }
}

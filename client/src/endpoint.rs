//! Endpoints as etcd's client reads them: `host:port`, `http://…`, `https://…`, `unix:…`, `unixs:…`.

use std::path::PathBuf;

/// One endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    /// The original text, used for display.
    pub text: String,
    pub place: Address,
    pub tls: Encryption,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    Tcp { host: String, port: u16 },
    Unix(PathBuf),
}

/// Whether an endpoint's scheme requires TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Encryption {
    Always,
    Never,
    /// Use TLS if certificates are configured.
    IfConfigured,
}

impl Endpoint {
    /// Parses an endpoint.
    ///
    /// # Errors
    /// Fails if the scheme is unknown or the port is missing or invalid.
    pub fn parse(text: &str) -> Result<Self, String> {
        let unix = [("unixs://", Encryption::Always), ("unix://", Encryption::IfConfigured)]
            .into_iter()
            .chain([("unixs:", Encryption::Always), ("unix:", Encryption::IfConfigured)])
            .find_map(|(prefix, tls)| Some((text.strip_prefix(prefix)?, tls)));
        if let Some((path, tls)) = unix {
            return Ok(Self { text: text.to_owned(), place: Address::Unix(path.into()), tls });
        }

        let (rest, tls) = match text.split_once("://") {
            Some(("https", rest)) => (rest, Encryption::Always),
            Some(("http", rest)) => (rest, Encryption::Never),
            Some((scheme, _)) => return Err(format!("endpoint {text:?} has the unknown scheme {scheme:?}")),
            None => (text, Encryption::IfConfigured),
        };

        // The last colon of an IPv6 address such as `::1` starts no port.
        let authority = rest.split(['/', '?']).next().unwrap_or_default();
        let Some((host, port)) = authority.rsplit_once(':').filter(|(host, _)| !host.ends_with(':')) else {
            return Err(format!("endpoint {text:?} has no port"));
        };
        let port = port.parse().map_err(|_| format!("endpoint {text:?} has no port"))?;
        let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
        let host = if host.is_empty() { "localhost" } else { host };
        Ok(Self { text: text.to_owned(), place: Address::Tcp { host: host.to_owned(), port }, tls })
    }

    /// Returns the HTTP authority for requests.
    #[must_use]
    pub fn authority(&self) -> String {
        match &self.place {
            Address::Tcp { host, port } if host.contains(':') => format!("[{host}]:{port}"),
            Address::Tcp { host, port } => format!("{host}:{port}"),
            Address::Unix(_) => "localhost".to_owned(),
        }
    }

    /// Returns the name that the server's certificate must match.
    #[must_use]
    pub fn server_name(&self) -> String {
        match &self.place {
            Address::Tcp { host, .. } => host.clone(),
            Address::Unix(path) => path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn endpoint_forms_are_parsed() {
        for (text, authority, tls) in [
            ("127.0.0.1:2379", "127.0.0.1:2379", Encryption::IfConfigured),
            ("http://a:1/", "a:1", Encryption::Never),
            ("https://[::1]:2379", "[::1]:2379", Encryption::Always),
            (":2379", "localhost:2379", Encryption::IfConfigured),
        ] {
            let target = Endpoint::parse(text).unwrap();
            assert_eq!((target.authority().as_str(), target.tls, target.text.as_str()), (authority, tls, text));
        }
        assert_eq!(Endpoint::parse("unix:///run/a.sock").unwrap().place, Address::Unix("/run/a.sock".into()));
        assert_eq!(Endpoint::parse("unixs:b.sock:0").unwrap().server_name(), "b.sock:0");
        for text in ["", "localhost", "http://localhost", "ftp://a:1", "a:b", "a:99999"] {
            assert!(Endpoint::parse(text).is_err(), "{text}");
        }
    }
}

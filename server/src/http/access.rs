//! Enforces the allowed CORS origins and host names.
//!
//! The host list prevents DNS rebinding (CVE-2018-5702), in which another site points its own name at this address.
//! Both lists are etcd's, and allow everything by default.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_net::tls;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};

use super::{plain, reply};

/// An empty list allows everything.
#[derive(Clone, Debug, Default)]
pub struct Access {
    pub origins: BTreeSet<String>,
    pub hosts: BTreeSet<String>,
}

impl Access {
    /// Runs `response` only if the request is allowed, and adds the CORS headers.
    pub async fn serve_if_allowed<T: From<Bytes>>(
        &self,
        parts: &Parts,
        response: impl Future<Output = Response<T>>,
    ) -> Response<T> {
        if let Some(rejected) = self.reject_host(parts) {
            return rejected.map(T::from);
        }
        let mut response = match self.intercept_cors(parts) {
            Some(instead) => instead.map(T::from),
            None => response.await,
        };
        self.add_cors_headers(parts.headers.get(header::ORIGIN), response.headers_mut());
        response
    }

    /// Returns the response for a request whose host name is not allowed.
    #[must_use]
    pub fn reject_host(&self, parts: &Parts) -> Option<Response<Bytes>> {
        let host = authority(parts);
        let host = without_port(&host);
        // With TLS, the certificate already restricts the host names. Every TLS request has this extension.
        let plain_text = parts.extensions.get::<tls::PresentedCertificate>().is_none();
        if plain_text && !self.hosts.is_empty() && !self.hosts.contains(host) {
            tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
            return Some(plain(StatusCode::MISDIRECTED_REQUEST, unknown_host(host)));
        }
        None
    }

    /// Returns the response for a rejected origin or a preflight request.
    fn intercept_cors(&self, Parts { method, headers, .. }: &Parts) -> Option<Response<Bytes>> {
        // Browsers only restrict reading the response. The server must block cross-origin side effects and WebSockets
        // (CVE-2018-1098).
        let has_side_effects = method == Method::POST || headers.contains_key(header::SEC_WEBSOCKET_KEY);
        let origin = headers.get(header::ORIGIN);
        if has_side_effects && origin.is_some_and(|origin| !self.origins.is_empty() && !self.lists_origin(origin)) {
            return Some(plain(StatusCode::FORBIDDEN, "This origin is not allowed by --cors.\n"));
        }
        // A CORS preflight request.
        (method == Method::OPTIONS).then(|| reply(StatusCode::OK, "text/plain; charset=utf-8", ""))
    }

    fn lists_origin(&self, origin: &HeaderValue) -> bool {
        origin.to_str().is_ok_and(|origin| self.origins.contains(origin))
    }

    /// Adds the CORS headers if the origin is allowed.
    fn add_cors_headers(&self, origin: Option<&HeaderValue>, response: &mut HeaderMap) {
        let origin = match origin {
            _ if self.origins.is_empty() => HeaderValue::from_static("*"),
            Some(origin) if self.lists_origin(origin) => origin.clone(),
            _ => return,
        };
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        response.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        let headers = HeaderValue::from_static("accept, content-type, authorization");
        response.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, headers);
    }
}

/// Returns the host and port that a request names.
pub(crate) fn authority(parts: &Parts) -> String {
    let host = parts.headers.get(header::HOST).map(|host| String::from_utf8_lossy(host.as_bytes()).into_owned());
    host.or_else(|| parts.uri.authority().map(ToString::to_string)).unwrap_or_default()
}

/// Strips the port, if there is one, as Go's `SplitHostPort` does.
pub(crate) fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, _)) if name.starts_with('[') && name.ends_with(']') => &name[1..name.len() - 1],
        Some((name, _)) if !name.contains(':') => name,
        _ => host,
    }
}

fn unknown_host(host: &str) -> String {
    format!(
        "\nThe Host header {host:?} is not in --host-whitelist, which protects against DNS rebinding (CVE-2018-5702).\n\n\
         Add it with --host-whitelist={host}, or use TLS.\n\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_are_stripped_from_hosts() {
        for (host, name) in [
            ("a:1", "a"),
            ("a", "a"),
            ("[::1]:2", "::1"),
            ("::1", "::1"),
            ("a:::", "a:::"),
            ("", ""),
            ("1.2.3.4:5", "1.2.3.4"),
        ] {
            assert_eq!(without_port(host), name, "{host}");
        }
    }
}

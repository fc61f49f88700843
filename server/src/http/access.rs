//! Applies `--cors` and `--host-whitelist` to the rule of [`conclave_net::sites`].
//!
//! | Port | Pages of the origins in `--cors` | Programs under a name that `--host-whitelist` lacks |
//! |---|---|---|
//! | Client | Served | Refused |
//! | Consul | Refused | Refused |
//! | Metrics and peer | Refused | Served |

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_net::{
    sites::{self, ANY, Refusal, SitePolicy},
    url::Endpoint,
};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header, request::Parts};

use super::{plain, reply};
use crate::config::Config;

/// Each `refuse_*` method returns the response to a request that it does not allow.
#[derive(Clone, Debug, Default)]
pub struct Access {
    client_port: SitePolicy,
    other_ports: SitePolicy,
    /// This has no [`ANY`], so that no flag exposes the console to DNS rebinding.
    console: SitePolicy,
    /// The only host names for requests without TLS. If it is empty, programs may use any.
    whitelist: BTreeSet<String>,
}

impl Access {
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let listed = &config.http.hosts;
        let advertised = config.advertise_client.iter().chain(&config.advertise_peer).map(Endpoint::server_name);
        let other_ports = SitePolicy { origins: BTreeSet::new(), hosts: advertised.chain(listed.clone()).collect() };
        let mut console = other_ports.clone();
        console.hosts.remove(ANY);

        Self {
            client_port: SitePolicy { origins: config.http.origins.clone(), ..other_ports.clone() },
            other_ports,
            console,
            whitelist: listed.iter().filter(|_| !listed.contains(ANY)).map(|name| name.to_ascii_lowercase()).collect(),
        }
    }

    /// Runs `response` only if the client port allows the request, and adds the CORS headers.
    pub async fn serve_if_allowed<T: From<Bytes>>(
        &self,
        parts: &Parts,
        response: impl Future<Output = Response<T>>,
    ) -> Response<T> {
        if let Some(refusal) = self.refuse_unlisted_host(parts).or_else(|| self.refuse_page_on_client_port(parts)) {
            return refusal.map(T::from);
        }

        let is_preflight = parts.method == Method::OPTIONS;
        let mut response = if is_preflight {
            reply(StatusCode::OK, "text/plain; charset=utf-8", "").map(T::from)
        } else {
            response.await
        };
        self.add_cors_headers(parts, response.headers_mut());
        response
    }

    #[must_use]
    pub fn refuse_page_on_client_port(&self, parts: &Parts) -> Option<Response<Bytes>> {
        self.client_port.check(parts).err().map(explain)
    }

    /// For the ports to which `--cors` does not apply.
    #[must_use]
    pub fn refuse_page(&self, parts: &Parts) -> Option<Response<Bytes>> {
        self.other_ports.check(parts).err().map(explain)
    }

    /// Only browsers use the console, so it takes every request for a browser's.
    #[must_use]
    pub fn refuse_console_host(&self, parts: &Parts) -> Option<Response<Bytes>> {
        self.refuse_unlisted_host(parts).or_else(|| self.console.check_host(parts).err().map(explain))
    }

    #[must_use]
    pub fn refuse_unlisted_host(&self, parts: &Parts) -> Option<Response<Bytes>> {
        if self.whitelist.is_empty() || sites::uses_tls(parts) {
            return None;
        }
        let host = sites::host(parts);
        if self.whitelist.contains(&host) {
            return None;
        }

        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        let text = format!(
            "\nThe Host header {host:?} is not in --host-whitelist, which protects against DNS rebinding (CVE-2018-5702).\n\n\
             Add it with --host-whitelist={host}, or use TLS.\n\n"
        );
        Some(plain(StatusCode::MISDIRECTED_REQUEST, text))
    }

    fn add_cors_headers(&self, request: &Parts, response: &mut HeaderMap) {
        let origin = match request.headers.get(header::ORIGIN) {
            _ if self.client_port.origins.contains(ANY) => HeaderValue::from_static(ANY),
            Some(origin) if self.client_port.lists_origin(request) => origin.clone(),
            _ => return,
        };
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        let methods = HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE");
        response.insert(header::ACCESS_CONTROL_ALLOW_METHODS, methods);
        let headers = HeaderValue::from_static("accept, content-type, authorization");
        response.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, headers);
    }
}

/// Adds the flag that would allow the request.
fn explain(refusal: Refusal) -> Response<Bytes> {
    let remedy = match refusal {
        Refusal::OtherOrigin => "The client port serves the origins that --cors lists.",
        Refusal::UnknownHost(_) => "You can also add the name to --host-whitelist, or use TLS.",
    };
    plain(refusal.status(), format!("{refusal}\n{remedy}\n"))
}

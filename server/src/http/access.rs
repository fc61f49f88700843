//! Applies `--cors` and `--host-whitelist` to the rule of [`conclave_net::sites`].
//!
//! | Port | Pages of the origins in `--cors` | A program's GET under a public name that `--host-whitelist` lacks |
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

/// Listing one name would otherwise lock out the users of another.
const WHOLE_LIST: &str =
    "That flag must list every public name that clients use, and every name or address at which you open the console.";

/// Each `refuse_*` method returns the response to a request that it does not allow.
#[derive(Clone, Debug, Default)]
pub struct Access {
    client_port: SitePolicy,
    other_ports: SitePolicy,
    /// This has no [`ANY`], so that no flag exposes the console to DNS rebinding.
    console: SitePolicy,
    /// The only names for the console, and the only public ones for the requests that a page could make. If it is empty,
    /// programs may use any.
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

    /// Only browsers use the console, so it takes every request for a browser's. A private name does not suffice.
    #[must_use]
    pub fn refuse_console_host(&self, parts: &Parts) -> Option<Response<Bytes>> {
        if self.console.knows_host(parts) && self.passes_whitelist(parts) {
            return None;
        }

        let host = sites::host(parts);
        let address = if self.whitelist.is_empty() { "an IP address or TLS" } else { "TLS" };
        let text = format!(
            "To prevent DNS rebinding, the console is not served under the host name {host:?}. Use {address}, or add the \
             name to --host-whitelist.\n{WHOLE_LIST}\n"
        );
        Some(plain(StatusCode::MISDIRECTED_REQUEST, text))
    }

    #[must_use]
    pub fn refuse_unlisted_host(&self, parts: &Parts) -> Option<Response<Bytes>> {
        if self.passes_whitelist(parts) || sites::is_safe_from_rebinding(parts) {
            return None;
        }

        let host = sites::host(parts);
        tracing::warn!(host, "rejecting HTTP request to prevent DNS rebinding attacks");
        Some(explain(Refusal::UnknownHost(host)))
    }

    fn passes_whitelist(&self, parts: &Parts) -> bool {
        self.whitelist.is_empty() || sites::uses_tls(parts) || self.whitelist.contains(&sites::host(parts))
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
    let text = match refusal {
        Refusal::OtherOrigin => format!("{refusal}\nThe client port serves the origins that --cors lists.\n"),
        Refusal::UnknownHost(_) => {
            format!("{refusal}\nYou can also use TLS, or add the name to --host-whitelist.\n{WHOLE_LIST}\n")
        }
    };
    plain(refusal.status(), text)
}

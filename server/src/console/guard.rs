//! Protects the console from other web sites. Unlike the gateway's checks, which are etcd's, these are strict by default.

use std::{collections::BTreeSet, net::IpAddr};

use conclave_net::{tls, url::Endpoint};
use http::{HeaderMap, HeaderValue, header, request::Parts};

use crate::{
    config::Config,
    http::{authority, without_port},
};

/// Another origin can send this header only after a CORS preflight, which the console never approves.
const CALL_HEADER: &str = "x-conclave-console";

const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        // The hash is that of the script in `index.html`.
        "default-src 'none'; script-src 'self' 'sha256-X1cj+nRWFE3Cwikbs163coDxLN9ANLNkrPqJAvYPTyM='; \
         style-src 'self'; img-src 'self'; connect-src 'self'; base-uri 'none'; \
         form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("referrer-policy", "no-referrer"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The hosts under which the console is served without TLS. This prevents DNS rebinding.
pub(super) enum Hosts {
    /// Exactly those of `--host-whitelist`, as for the gateway.
    Listed(BTreeSet<String>),
    /// These advertised names, `localhost` and IP addresses, none of which another site controls.
    Own(Vec<String>),
}

impl Hosts {
    pub(super) fn new(config: &Config) -> Self {
        if config.http.hosts.is_empty() {
            Self::Own(
                config.advertise_client.iter().map(Endpoint::server_name).chain(["localhost".to_owned()]).collect(),
            )
        } else {
            Self::Listed(config.http.hosts.clone())
        }
    }

    pub(super) fn check(&self, parts: &Parts) -> Result<(), String> {
        let authority = authority(parts);
        let host = without_port(&authority);
        let is_allowed = match self {
            Self::Listed(hosts) => hosts.contains(host),
            Self::Own(names) => {
                host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
                    || names.iter().any(|name| name.eq_ignore_ascii_case(host))
            }
        };
        // Every request over TLS has this extension, even without a client certificate. The server's certificate then
        // already restricts the host names.
        let uses_tls = parts.extensions.get::<tls::PresentedCertificate>().is_some();
        if is_allowed || uses_tls {
            return Ok(());
        }
        Err(format!(
            "The console is not served under the host name {host:?}, to prevent DNS rebinding.\nAdd the name to --host-whitelist, or use TLS.\n"
        ))
    }
}

/// Rejects a call that a page of another origin could have made.
pub(super) fn check_same_origin(parts: &Parts) -> Result<(), &'static str> {
    // The scheme is not compared, because a proxy may have terminated TLS.
    let is_own = |origin: &HeaderValue| {
        let origin = origin.to_str().ok().and_then(|origin| origin.split_once("://"));
        origin.is_some_and(|(_, origin)| origin.eq_ignore_ascii_case(&authority(parts)))
    };
    if !parts.headers.get_all(header::ORIGIN).iter().all(is_own)
        || parts.headers.get_all("sec-fetch-site").iter().any(|site| site != "same-origin")
    {
        return Err("conclave: the console rejects cross-origin calls; a proxy must forward the Host header unchanged");
    }
    if !parts.headers.contains_key(CALL_HEADER) {
        return Err("conclave: a console call needs the X-Conclave-Console header");
    }
    Ok(())
}

pub(super) fn add_security_headers(headers: &mut HeaderMap) {
    for (name, value) in SECURITY_HEADERS {
        headers.entry(name).or_insert(HeaderValue::from_static(value));
    }
}

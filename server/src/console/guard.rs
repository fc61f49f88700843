//! Protects the console from other web sites, whatever `--cors` allows.

use conclave_net::sites;
use http::{HeaderMap, HeaderValue, request::Parts};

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

/// Rejects a call that a page of another origin could have made.
pub(super) fn check_same_origin(parts: &Parts) -> Result<(), &'static str> {
    if sites::is_cross_origin(parts) {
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

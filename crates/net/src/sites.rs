//! Keeps the pages of other web sites away from an HTTP port. Every HTTP listener applies [`SitePolicy::check`].
//!
//! A browser lets any page send requests to the addresses that its user can reach, in two ways:
//!
//! - The page calls another origin. The browser then names the page in `Origin` or `Sec-Fetch-Site`.
//! - The site points its own host name at this port (*DNS rebinding*, CVE-2018-5702). The browser then sees a single
//!   origin, and only `Host` reveals the site. So a browser is served only under a name that no other site controls.
//!
//! Programs reach a port through Services and load balancers that it does not know, so their names are not checked. But
//! some send a GET exactly as a page can, like the `fetch` of Node.js. They too need a name that no other site controls.

use std::{collections::BTreeSet, net::IpAddr};

use http::{Method, Response, StatusCode, header, request::Parts};

use crate::tls::PresentedCertificate;

/// In either list of a [`SitePolicy`], this allows everything.
pub const ANY: &str = "*";

/// The endings of host names that nobody can register in the public DNS.
const PRIVATE_SUFFIXES: [&str; 4] = [".svc", ".cluster.local", ".localhost", ".internal"];

/// Exceptions to the rule. By default, there are none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SitePolicy {
    /// The other origins whose pages are served.
    pub origins: BTreeSet<String>,
    /// The host names under which browsers are served without TLS, besides IP addresses and private names.
    pub hosts: BTreeSet<String>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("This port does not serve the pages of other origins.")]
    OtherOrigin,
    #[error(
        "To prevent DNS rebinding, this request is not served under the host name {0:?}. Use an IP address, a name \
         without a dot, or one that ends in one of these: {suffixes}",
        suffixes = PRIVATE_SUFFIXES.join(" ")
    )]
    UnknownHost(String),
}

impl Refusal {
    #[must_use]
    pub fn status(&self) -> StatusCode {
        match self {
            Self::OtherOrigin => StatusCode::FORBIDDEN,
            Self::UnknownHost(_) => StatusCode::MISDIRECTED_REQUEST,
        }
    }

    #[must_use]
    pub fn response(&self) -> Response<String> {
        let mut response = Response::new(format!("{self}\n"));
        *response.status_mut() = self.status();
        response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static("text/plain"));
        response
    }
}

impl SitePolicy {
    /// # Errors
    /// Refuses a request that another site's page may have made.
    pub fn check(&self, request: &Parts) -> Result<(), Refusal> {
        if self.lists_origin(request) || is_websocket_library(request) {
            return Ok(());
        }
        if is_cross_origin(request) && !is_visit(request) {
            return Err(Refusal::OtherOrigin);
        }
        let may_be_page = request.headers.contains_key(header::ORIGIN) || is_browser(request);
        if may_be_page && !is_safe_from_rebinding(request) && !self.knows_host(request) {
            return Err(Refusal::UnknownHost(host(request)));
        }
        Ok(())
    }

    /// Returns whether the request uses TLS, an IP address, `localhost` or a listed name.
    #[must_use]
    pub fn knows_host(&self, request: &Parts) -> bool {
        let host = host(request);
        uses_tls(request)
            || host == "localhost"
            || ip_address(&host).is_some()
            || self.hosts.iter().any(|name| name == ANY || name.eq_ignore_ascii_case(&host))
    }

    #[must_use]
    pub fn lists_origin(&self, request: &Parts) -> bool {
        self.origins.contains(ANY) || text(request, "origin").is_some_and(|origin| self.origins.contains(origin))
    }
}

/// Returns whether a rebound page cannot have made the request, or would gain nothing by it. No list of names applies then.
#[must_use]
pub fn is_safe_from_rebinding(request: &Parts) -> bool {
    uses_tls(request)
        || is_write_of_program(request)
        || is_status_path(request.uri.path())
        || is_private(&host(request))
}

/// With these methods, a browser always sends one of the two headers, and a page cannot remove them.
fn is_write_of_program(request: &Parts) -> bool {
    matches!(request.method, Method::POST | Method::PUT | Method::DELETE)
        && !request.headers.contains_key(header::ORIGIN)
        && !request.headers.contains_key("sec-fetch-site")
}

/// Monitors often send a browser's headers.
fn is_status_path(path: &str) -> bool {
    // Only a plain name may follow, because some ports resolve dots and escapes to another path.
    let is_single_check = (path.strip_prefix("/livez/").or_else(|| path.strip_prefix("/readyz/")))
        .is_some_and(|check| check.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_'));
    is_single_check || matches!(path, "/health" | "/livez" | "/readyz" | "/version" | "/metrics")
}

/// Returns whether no other site can control `host`.
fn is_private(host: &str) -> bool {
    // A final dot only turns off the resolver's search domains.
    let name = host.strip_suffix('.').unwrap_or(host);
    !host.contains('.')
        || name == "localhost"
        || ip_address(host).is_some()
        || PRIVATE_SUFFIXES.iter().any(|suffix| name.ends_with(suffix))
}

/// Returns whether the browser says that another origin caused the request.
#[must_use]
pub fn is_cross_origin(request: &Parts) -> bool {
    // The scheme is not compared, because a proxy may have terminated TLS.
    let is_own =
        |origin: &str| origin.split_once("://").is_some_and(|(_, rest)| rest.eq_ignore_ascii_case(authority(request)));
    !request.headers.get_all(header::ORIGIN).iter().all(|origin| origin.to_str().is_ok_and(is_own))
        || request.headers.get_all("sec-fetch-site").iter().any(|site| site != "same-origin" && site != "none")
}

/// With TLS, the certificate already restricts the host names.
#[must_use]
pub fn uses_tls(request: &Parts) -> bool {
    // Every request over TLS has this extension, even without a client certificate.
    request.extensions.get::<PresentedCertificate>().is_some()
}

/// Returns the host that a request names, in lower case and without its port.
#[must_use]
pub fn host(request: &Parts) -> String {
    without_port(authority(request)).to_ascii_lowercase()
}

/// Returns whether a person follows a link. The linking page cannot read the response.
fn is_visit(request: &Parts) -> bool {
    request.method == Method::GET
        && !request.headers.contains_key(header::ORIGIN)
        && text(request, "sec-fetch-mode") == Some("navigate")
        && text(request, "sec-fetch-dest").is_none_or(|destination| destination == "document")
}

/// Recognizes a browser without `Origin`, which a GET to the page's own origin lacks.
fn is_browser(request: &Parts) -> bool {
    let has = |name: &str| request.headers.contains_key(name);
    let names_browser =
        text(request, "user-agent").is_some_and(|agent| agent.starts_with("Mozilla/") && !agent.contains("PowerShell"));

    // Firefox lets a page replace `User-Agent` and `Accept-Language`. But the page cannot remove the latter, change
    // `Connection`, or add `Sec-Fetch-Mode`. The `fetch` of Deno sends no `Connection`, and that of older versions of Node
    // sends `Sec-Fetch-Mode`. Newer ones count as a browser. `Priority` would not help, because a page can suppress it.
    let is_disguised = has("accept-language")
        && !has("sec-fetch-mode")
        && (text(request, "accept-language") != Some("*") || text(request, "connection") == Some("keep-alive"));
    names_browser || is_disguised || has("sec-fetch-site")
}

/// Many WebSocket libraries send an `Origin`, made of the server's name or `localhost`. A page cannot pose as one,
/// because it cannot change the headers of a WebSocket's handshake.
fn is_websocket_library(request: &Parts) -> bool {
    let is_invented = |origin: &str| {
        let origin = origin.split_once("://").map_or(origin, |(_, rest)| rest).trim_end_matches('/');
        let name = without_port(origin);
        name.eq_ignore_ascii_case(&host(request))
            || name == "localhost"
            || ip_address(name).is_some_and(|ip| ip.is_loopback())
    };
    request.headers.contains_key(header::SEC_WEBSOCKET_KEY)
        && text(request, "origin").is_some_and(is_invented)
        && !is_browser(request)
}

fn text<'a>(request: &'a Parts, name: &str) -> Option<&'a str> {
    request.headers.get(name)?.to_str().ok()
}

fn authority(request: &Parts) -> &str {
    text(request, "host").or_else(|| Some(request.uri.authority()?.as_str())).unwrap_or_default()
}

fn ip_address(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

/// Strips the port, if there is one, as Go's `SplitHostPort` does.
fn without_port(host: &str) -> &str {
    match host.rsplit_once(':') {
        Some((name, _)) if name.starts_with('[') && name.ends_with(']') => &name[1..name.len() - 1],
        Some((name, _)) if !name.contains(':') => name,
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BROWSER: &str = "user-agent: Mozilla/5.0 Gecko/20100101";
    const SOCKET: &str = "sec-websocket-key: a";

    /// Returns the status for a GET with these header lines.
    fn status(policy: &SitePolicy, host: &str, lines: &[&str]) -> u16 {
        status_of("GET", "/", policy, host, lines)
    }

    fn status_of(method: &str, path: &str, policy: &SitePolicy, host: &str, lines: &[&str]) -> u16 {
        let mut request = http::Request::builder().method(method).uri(path).header("host", host);
        for (name, value) in lines.iter().filter_map(|line| line.split_once(": ")) {
            request = request.header(name, value);
        }
        let (parts, ()) = request.body(()).expect("the headers are valid").into_parts();
        policy.check(&parts).map_or_else(|refusal| refusal.status().as_u16(), |()| 200)
    }

    #[test]
    fn programs_are_served_under_any_name() {
        for headers in [
            &[][..],
            &["user-agent: node", "accept-language: *", "sec-fetch-mode: cors", "connection: keep-alive"],
            &["user-agent: Deno/2.1", "accept-language: *"],
            &["user-agent: Mozilla/5.0 (Windows NT 10.0; en-US) WindowsPowerShell/5.1"],
            &[SOCKET, "origin: http://db.example:2379"],
            &[SOCKET, "origin: db.example"],
            &[SOCKET, "origin: http://localhost/"],
        ] {
            assert_eq!(status(&SitePolicy::default(), "db.example:2379", headers), 200, "{headers:?}");
        }
    }

    #[test]
    fn a_browser_is_served_only_for_its_user_or_a_page_of_the_port_itself() {
        const CROSS_SITE: &str = "sec-fetch-site: cross-site";
        for (headers, expected) in [
            (&[BROWSER][..], 200),
            (&[BROWSER, "origin: https://localhost:2379", "sec-fetch-site: same-origin"], 200),
            (&[BROWSER, CROSS_SITE, "sec-fetch-mode: navigate", "sec-fetch-dest: document"], 200),
            (&[BROWSER, CROSS_SITE, "sec-fetch-mode: navigate", "sec-fetch-dest: iframe"], 403),
            (&[BROWSER, CROSS_SITE, "sec-fetch-mode: no-cors"], 403),
            (&["origin: https://site.example"], 403),
            (&["origin: null"], 403),
            (&[BROWSER, SOCKET, "origin: http://localhost:8080"], 403),
            (&[SOCKET, "origin: https://site.example"], 403),
        ] {
            assert_eq!(status(&SitePolicy::default(), "localhost:2379", headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn a_rebound_name_is_refused_unless_it_is_listed() {
        let listed = SitePolicy { hosts: ["Site.example".to_owned()].into(), ..SitePolicy::default() };
        for headers in [
            &[BROWSER][..],
            &["origin: http://site.example:2379"],
            &[BROWSER, SOCKET, "origin: http://site.example:2379"],
            &["user-agent: curl/8", "accept-language: en"],
            &["user-agent: node", "accept-language: *", "connection: keep-alive"],
        ] {
            assert_eq!(status(&SitePolicy::default(), "site.example:2379", headers), 421, "{headers:?}");
            assert_eq!(status(&listed, "site.example:2379", headers), 200, "{headers:?}");
        }
    }

    #[test]
    fn a_browser_is_served_only_under_names_that_nobody_can_register() {
        let private = "db DB:1 a.b.svc a.b.svc.cluster.local a.b.svc.cluster.local.:1 a.localhost localhost. a.Internal \
                       10.0.0.1:1 [::1]:1 [::ffff:10.0.0.1]";
        let public = "a.example a.example. example. a.svc.example a.xsvc a.local a.xcluster.local a.internal.example:1 \
                      localhost.example 10.0.0.1.example";
        for (hosts, expected) in [(private, 200), (public, 421)] {
            for host in hosts.split(' ') {
                assert_eq!(status(&SitePolicy::default(), host, &[BROWSER]), expected, "{host}");
                assert_eq!(status(&SitePolicy::default(), host, &[BROWSER, "origin: http://b.example"]), 403, "{host}");
            }
        }
    }

    #[test]
    fn a_public_name_serves_the_writes_of_programs_and_the_status_pages() {
        const OWN: &str = "origin: http://site.example";
        for (method, path, header, expected) in [
            ("POST", "/", "", 200),
            ("PUT", "/", "", 200),
            ("DELETE", "/", "", 200),
            ("HEAD", "/", "", 421),
            ("POST", "/", OWN, 421),
            ("POST", "/", "origin: null", 403),
            ("PUT", "/", "sec-fetch-site: same-origin", 421),
            ("GET", "/health?serializable=true", "", 200),
            ("GET", "/readyz/data_corruption", "", 200),
            ("GET", "/metrics", OWN, 200),
            ("GET", "/metrics", "origin: http://other.example", 403),
            ("GET", "/v1/kv/health", "", 421),
            ("GET", "/readyz/..%2fv1%2fkv%2fa", "", 421),
        ] {
            let status = status_of(method, path, &SitePolicy::default(), "site.example", &[BROWSER, header]);
            assert_eq!(status, expected, "{method} {path} {header}");
        }
    }

    #[test]
    fn ports_are_stripped_from_hosts() {
        for (host, name) in [("a:1", "a"), ("a", "a"), ("[::1]:2", "::1"), ("::1", "::1"), ("a:::", "a:::"), ("", "")] {
            assert_eq!(without_port(host), name, "{host}");
        }
    }
}

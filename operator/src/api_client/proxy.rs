//! Chooses the proxy for an API server by Go's rules, which kubectl follows.

use std::net::IpAddr;

use conclave_net::network::Network;
use hyper::Uri;
use percent_encoding::percent_decode_str;

use super::Error;

pub(super) struct Proxy {
    /// Has a scheme and a port, and no credentials.
    pub(super) url: Uri,
    pub(super) is_socks: bool,
    /// The user and the password.
    pub(super) login: Option<(String, String)>,
}

impl Proxy {
    /// Returns `None` for a direct connection. `configured` is the kubeconfig's `proxy-url`, from which no server is
    /// exempt. `variable` reads the environment.
    pub(super) fn choose(
        server: &Uri,
        configured: Option<&str>,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, Error> {
        let parse = |setting, text: &str| Self::parse(text).map(Some).ok_or(Error::Proxy { setting });
        if let Some(text) = configured {
            return parse("the kubeconfig's proxy-url", text);
        }

        let in_either_case = |name: &str| {
            [variable(name), variable(&name.to_lowercase())].into_iter().flatten().find(|value| !value.is_empty())
        };
        let setting = if server.scheme_str() == Some("https") { "HTTPS_PROXY" } else { "HTTP_PROXY" };
        match in_either_case(setting) {
            Some(text) if !is_exempt(server, &in_either_case("NO_PROXY").unwrap_or_default()) => parse(setting, &text),
            _ => Ok(None),
        }
    }

    fn parse(text: &str) -> Option<Self> {
        let (scheme, rest) = text.split_once("://").unwrap_or(("http", text));
        let scheme = scheme.to_ascii_lowercase();
        let default_port = match &*scheme {
            "http" => 80,
            "https" => 443,
            "socks5" | "socks5h" => 1080,
            _ => return None,
        };

        let authority = rest.split(['/', '?', '#']).next()?;
        let (login, address) = authority.rsplit_once('@').unwrap_or(("", authority));
        let (host, port) = split_port(address);
        let port: u16 = port.map_or(Some(default_port), |port| port.parse().ok())?;
        let url: Uri = format!("{scheme}://{host}:{port}").parse().ok().filter(|_| !host.is_empty())?;

        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        let login = (!login.is_empty()).then(|| (decode(user), decode(password)));
        Some(Self { url, is_socks: scheme.starts_with("socks"), login })
    }
}

pub(super) fn port_of(server: &Uri) -> u16 {
    server.port_u16().unwrap_or(if server.scheme_str() == Some("https") { 443 } else { 80 })
}

/// An IPv6 address has a port only after brackets, which stay part of the host.
fn split_port(address: &str) -> (&str, Option<&str>) {
    match address.rsplit_once(':') {
        Some((host, port)) if host.ends_with(']') || !host.contains(':') => {
            (host, Some(port).filter(|port| !port.is_empty()))
        }
        _ => (address, None),
    }
}

fn ip_of(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok().map(|ip: IpAddr| ip.to_canonical())
}

/// Whether the server is on this machine or in the list `no_proxy`. An entry that makes no sense matches nothing.
fn is_exempt(server: &Uri, no_proxy: &str) -> bool {
    let host = server.host().unwrap_or_default().to_ascii_lowercase();
    let ip = ip_of(&host);
    if host == "localhost" || ip.is_some_and(|ip| ip.is_loopback()) {
        return true;
    }

    no_proxy.to_ascii_lowercase().split(',').map(str::trim).any(|entry| {
        if let Ok(network) = entry.parse::<Network>() {
            return ip.is_some_and(|ip| network.contains(ip));
        }
        let (pattern, port) = split_port(entry);
        let has_host = if ip.is_some() { ip_of(pattern) == ip } else { is_in_domain(&host, pattern) };
        entry == "*" || (has_host && port.is_none_or(|port| port.parse() == Ok(port_of(server))))
    })
}

/// `a.b` stands for that name and those below it. `.a.b` and `*.a.b` stand only for those below it.
fn is_in_domain(host: &str, pattern: &str) -> bool {
    match pattern.strip_prefix("*.").or_else(|| pattern.strip_prefix('.')) {
        Some(domain) => host.ends_with(&format!(".{domain}")),
        None => !pattern.is_empty() && (host == pattern || host.ends_with(&format!(".{pattern}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The chosen proxy's URL, or an empty string.
    fn chosen(server: &'static str, configured: Option<&str>, variables: &[(&str, &str)]) -> String {
        let variable =
            |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        match Proxy::choose(&Uri::from_static(server), configured, variable) {
            Ok(proxy) => proxy.map(|proxy| proxy.url.to_string()).unwrap_or_default(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn no_proxy_has_gos_meaning() {
        for (server, exempting, not_exempting) in [
            ("https://api.Corp.example", "corp.example", "orp.example"),
            ("https://api.corp.example", ".CORP.example", ".api.corp.example"),
            ("https://api.corp.example", "*.corp.example", "*.api.corp.example"),
            ("https://api.corp.example", "api.corp.example:443", "api.corp.example:6443"),
            ("https://api.corp.example", ", <local>, 10.*, corp.example ,", ",,:443,10.0.0.0/8"),
            ("https://api.corp.example", "a,*", ""),
            ("https://192.0.2.7:6443", "192.0.2.0/24", "192.0.3.0/24"),
            ("https://192.0.2.7:6443", "192.0.2.7:6443", "192.0.2.7:443,2.7"),
            ("https://[2001:db8::7]:6443", "2001:db8::/32", "2001:db9::/32"),
            ("https://[2001:db8::7]:6443", "2001:db8:0::7", "2001:db8::8"),
            ("https://[2001:db8::7]:6443", "[2001:db8::7]:6443", "[2001:db8::7]:443"),
        ] {
            let with = |list| chosen(server, None, &[("HTTPS_PROXY", "proxy:3128"), ("no_proxy", list)]);
            assert_eq!(with(exempting), "", "{server} {exempting}");
            assert_eq!(with(not_exempting), "http://proxy:3128/", "{server} {not_exempting}");
        }
    }

    #[test]
    fn the_kubeconfig_and_then_the_servers_scheme_select_the_proxy() {
        let variables = [("HTTPS_PROXY", ""), ("https_proxy", "SOCKS5://[::1]"), ("HTTP_PROXY", "https://u:p@plain/")];
        assert_eq!(chosen("https://api", None, &variables), "socks5://[::1]:1080/");
        assert_eq!(chosen("http://api", None, &variables), "https://plain:443/");
        for local in ["https://localhost:6443", "https://127.0.0.2", "https://[::1]"] {
            assert_eq!(chosen(local, None, &variables), "");
            assert_eq!(chosen(local, Some("http://own"), &[("NO_PROXY", "*")]), "http://own:80/");
        }
    }

    #[test]
    fn an_invalid_proxy_is_named_without_its_password() {
        for text in ["ftp://u:secret@proxy", "u:secret@proxy:port", "http://u:secret@"] {
            let error = chosen("https://api", None, &[("HTTPS_PROXY", text)]);
            assert!(error.starts_with("HTTPS_PROXY must be") && !error.contains("secret"), "{error}");
        }
    }
}

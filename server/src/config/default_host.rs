//! Guesses the advertise address of a member that listens on all interfaces. It must match etcd's guess, because IDs
//! are derived from it.

use std::net::{IpAddr, UdpSocket};

use conclave_net::url::Url;

/// Returns this host's source address on the default route, if there is one.
fn default_host() -> Option<IpAddr> {
    // Connecting a UDP socket looks up a route but sends nothing. Both remote addresses are reserved for documentation.
    [("0.0.0.0:0", "192.0.2.1:9"), ("[::]:0", "[2001:db8::1]:9")].into_iter().find_map(|(local, remote)| {
        let socket = UdpSocket::bind(local).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip()).filter(|address| !address.is_unspecified())
    })
}

/// Replaces the default URL with this host's address if `listen` is `0.0.0.0`.
pub(super) fn guess(url: &mut Url, default: &str, listen: &Url) {
    if url.to_string() == default
        && listen.host == "0.0.0.0"
        && let Some(host) = default_host()
    {
        url.host = host.to_string();
        url.port = listen.port;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_default_url_gets_the_detected_host() {
        let url = |text: &str| Url::parse(text).expect("a URL");
        let default = "http://localhost:2380";
        let guessed = |advertise: &str, listen: &str| {
            let mut guessed = url(advertise);
            guess(&mut guessed, default, &url(listen));
            guessed.to_string()
        };
        assert_eq!(guessed("http://a:2380", "http://0.0.0.0:1"), "http://a:2380");
        assert_eq!(guessed(default, "http://127.0.0.1:1"), default);
        let expected =
            default_host().map_or_else(|| default.to_owned(), |host| url(&format!("http://{host}:1")).to_string());
        assert_eq!(guessed(default, "http://0.0.0.0:1"), expected);
    }
}

//! Addresses without a host, such as `:8080`, which take this machine's from a variable.

use std::{env, net::Ipv6Addr};

const VARIABLE: &str = "CONCLAVECTL_ADVERTISE_HOST";

/// Completes `:PORT` and `SCHEME://:PORT/PATH`. Returns any other text unchanged.
pub(super) fn complete(address: &str) -> Result<String, String> {
    complete_with(address, &env::var(VARIABLE).unwrap_or_default())
}

fn complete_with(address: &str, host: &str) -> Result<String, String> {
    let (scheme, rest) = address.split_at(address.find("://").map_or(0, |at| at + "://".len()));
    if !rest.strip_prefix(':').is_some_and(|port| port.starts_with(|first: char| first.is_ascii_digit())) {
        return Ok(address.to_owned());
    }
    if host.is_empty() {
        return Err(format!("it has no host; write one, or set {VARIABLE} to the IP address or name that callers use"));
    }

    let unbracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    if unbracketed.parse::<Ipv6Addr>().is_ok() {
        Ok(format!("{scheme}[{unbracketed}]{rest}"))
    } else if host.chars().all(|letter| letter.is_ascii_alphanumeric() || ".-_".contains(letter)) {
        Ok(format!("{scheme}{host}{rest}"))
    } else {
        Err(format!("{VARIABLE} must be one IP address or host name, without a port, but is {host:?}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_host_is_filled_in() {
        for (address, host, expected) in [
            (":80", "10.0.0.7", "10.0.0.7:80"),
            (":80", "fd50::7", "[fd50::7]:80"),
            (":80", "[fd50::7]", "[fd50::7]:80"),
            ("https://:443/a:1", "web-1.test", "https://web-1.test:443/a:1"),
            ("10.0.0.8:80", "10.0.0.7", "10.0.0.8:80"),
            ("::1:80", "", "::1:80"),
            ("unix:///run/web", "", "unix:///run/web"),
        ] {
            assert_eq!(complete_with(address, host).as_deref(), Ok(expected));
        }
        for host in ["", "10.0.0.7:80", "10.0.0.7,fd50::7", "$(POD_IP)", "10.0.0.7 "] {
            assert!(complete_with(":80", host).is_err_and(|error| error.contains(VARIABLE)), "{host}");
        }
    }
}

//! The addresses that the leader may probe with health checks.

use std::net::{IpAddr, SocketAddr};

use super::Values;

/// A CIDR network, optionally restricted to one port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Targets {
    network: IpAddr,
    bits: u32,
    port: Option<u16>,
}

impl Targets {
    /// `ADDRESS/BITS` or `ADDRESS/BITS:PORT`.
    fn parse(text: &str) -> Option<Self> {
        let (network, rest) = text.split_once('/')?;
        let (bits, port) = rest.split_once(':').map_or((rest, None), |(bits, port)| (bits, Some(port)));
        let network: IpAddr = network.parse().ok()?;
        let bits = bits.parse().ok().filter(|bits| *bits <= if network.is_ipv4() { 32 } else { 128 })?;
        Some(Self { network, bits, port: port.map(str::parse).transpose().ok()? })
    }

    #[must_use]
    pub fn allow(&self, address: SocketAddr) -> bool {
        let same = match (self.network, address.ip().to_canonical()) {
            (IpAddr::V4(network), IpAddr::V4(ip)) => {
                (network.to_bits() ^ ip.to_bits()).checked_shr(32 - self.bits).unwrap_or(0) == 0
            }
            (IpAddr::V6(network), IpAddr::V6(ip)) => {
                (network.to_bits() ^ ip.to_bits()).checked_shr(128 - self.bits).unwrap_or(0) == 0
            }
            _ => false,
        };
        same && self.port.is_none_or(|port| port == address.port())
    }
}

pub(super) fn check(values: &Values<'_>) -> Result<Vec<Targets>, String> {
    let targets = values.text("health-checks-targets");
    let parse = |text: &str| {
        let text = text.trim();
        Targets::parse(text).ok_or_else(|| {
            format!(
                "--health-checks-targets: {text:?} is not of the form ADDRESS/BITS or ADDRESS/BITS:PORT, such as \
                 10.0.0.0/8:8080"
            )
        })
    };
    targets.split(',').filter(|text| !text.is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, read};

    fn checks(targets: &str) -> Result<Vec<Targets>, String> {
        match read([format!("--health-checks-targets={targets}")], []) {
            Ok(Invocation::Serve(config)) => Ok(config.health_checks),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.text),
        }
    }

    #[test]
    fn target_allowlist_matches_addresses() {
        assert_eq!(checks("").expect("the default"), []);
        let allowed = |targets: &str, address: &str| {
            let targets = checks(targets).expect("it can be read");
            targets.iter().any(|one| one.allow(address.parse().expect("an address")))
        };
        assert!(allowed("10.0.0.0/8", "10.255.0.1:1") && !allowed("10.0.0.0/8", "11.0.0.1:1"));
        assert!(allowed("10.0.0.0/8:80,::/0:443", "[fd00::1]:443") && !allowed("10.0.0.0/8:80", "10.0.0.1:81"));
        assert!(allowed("0.0.0.0/0", "1.2.3.4:5") && !allowed("0.0.0.0/0", "[::1]:5"));
        assert!(allowed("127.0.0.1/32", "[::ffff:127.0.0.1]:5"), "equivalent forms of an address are treated alike");
        assert!(allowed("fd00::/8", "[fdff::1]:5") && !allowed("fd00::/8", "[fe00::1]:5"));
        for wrong in ["10.0.0.0", "10.0.0.0/33", "a/8", "10.0.0.0/8:99999", "10.0.0.0/8,,x"] {
            assert!(checks(wrong).is_err_and(|reason| reason.contains("ADDRESS/BITS")), "{wrong}");
        }
    }
}

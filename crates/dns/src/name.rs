//! The layout of names in the zone.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use hickory_proto::rr::Name;

/// Leaves space in a 255-byte name for the labels that the zone adds.
const MAX_DOMAIN_BYTES: usize = 128;

/// Returns whether `text` is 1 to 63 letters, digits, hyphens and underscores.
#[must_use]
pub fn is_label(text: &str) -> bool {
    (1..=63).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Parses a host name as an absolute DNS name.
pub(crate) fn absolute(text: &str) -> Option<Name> {
    let labels = text.strip_suffix('.').unwrap_or(text).split('.');
    if !labels.clone().all(is_label) {
        return None;
    }
    Name::from_labels(labels.map(str::as_bytes)).ok()
}

/// The address that a name below `in-addr.arpa` or `ip6.arpa` stands for.
pub(crate) fn reversed_address(name: &Name) -> Option<IpAddr> {
    let network = name.parse_arpa_name().ok()?;
    (network.prefix_len() == network.max_prefix_len()).then(|| network.addr().to_canonical())
}

/// The name of the zone.
#[derive(Clone, Debug)]
pub struct Domain(Name);

/// The error for a text that cannot name the zone.
#[derive(Debug)]
pub struct InvalidDomain(String);

impl fmt::Display for InvalidDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} is not a domain name of at most {MAX_DOMAIN_BYTES} characters", self.0)
    }
}

impl std::error::Error for InvalidDomain {}

impl FromStr for Domain {
    type Err = InvalidDomain;

    fn from_str(text: &str) -> Result<Self, InvalidDomain> {
        match absolute(text) {
            Some(name) if text.len() <= MAX_DOMAIN_BYTES => Ok(Self(name)),
            _ => Err(InvalidDomain(text.to_owned())),
        }
    }
}

/// The meaning of a name in the zone. Text is in lowercase.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Subject {
    Apex,
    /// `ns`.
    NameServer,
    /// `HEX.addr`.
    Address(IpAddr),
    /// The `[TAG.]NAME` of `[TAG.]NAME.service`. Both parts may contain dots, so only the catalog can separate them.
    Service(String),
    /// `NAME.node`.
    Node(String),
    /// `_NAME._TAG.service` (RFC 2782).
    Underscored {
        service: String,
        tag: Option<String>,
    },
    /// A name without records that may have names below it.
    Intermediate,
    Unknown,
}

impl Domain {
    /// Returns the name with these labels below the apex.
    pub(crate) fn child(&self, labels: &[&str]) -> Name {
        let labels = labels.iter().map(|label| label.as_bytes()).chain(self.0.iter());
        Name::from_labels(labels).expect("the domain leaves space for the zone's own labels")
    }

    /// Returns the name that resolves to `address`. An SRV target must be a name.
    pub(crate) fn address_name(&self, address: IpAddr) -> Name {
        let hex = match address {
            IpAddr::V4(address) => format!("{:08x}", address.to_bits()),
            IpAddr::V6(address) => format!("{:032x}", address.to_bits()),
        };
        self.child(&[&hex, "addr"])
    }

    /// Returns `NAME.KIND.DATACENTER` in the zone, or `None` if that is not a valid host name.
    pub(crate) fn host_name(&self, name: &str, kind: &str, datacenter: &str) -> Option<Name> {
        let relative = absolute(&format!("{name}.{kind}.{datacenter}"))?;
        Name::from_labels(relative.iter().chain(self.0.iter())).ok()
    }

    /// Interprets a name. Returns `None` if it is outside the zone.
    pub(crate) fn subject(&self, name: &Name, datacenter: &str) -> Option<Subject> {
        if !self.0.zone_of(name) {
            return None;
        }
        let relative = name.iter().take(name.iter().len() - self.0.iter().len());
        let labels: Vec<_> = relative.map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect();
        let labels: Vec<_> = labels.iter().map(String::as_str).collect();
        Some(match labels.as_slice() {
            [] => Subject::Apex,
            ["ns"] => Subject::NameServer,
            [rest @ .., last] if last.eq_ignore_ascii_case(datacenter) => in_datacenter(rest),
            labels => in_datacenter(labels),
        })
    }
}

/// Interprets the labels before the domain and the optional name of the datacenter.
///
/// | Labels | Subject |
/// |---|---|
/// | `0a000001.addr` | The address 10.0.0.1 |
/// | `db1.node` | The node `db1` |
/// | `_web._v2.service`, `_web._v2` | The service `web` with the tag `v2` |
/// | `_v2.service` | `Service("_v2")`, since a service's name may start with an underscore |
/// | `_v2` | `Intermediate`, as the parent of `_web._v2` |
/// | `v2.web.service` | `Service("v2.web")` |
fn in_datacenter(labels: &[&str]) -> Subject {
    match labels {
        [] | ["service" | "addr" | "node"] => Subject::Intermediate,
        [hex, "addr"] => decode_address(hex).map_or(Subject::Unknown, Subject::Address),
        [name @ .., "node"] => Subject::Node(name.join(".")),
        // As in Consul, `service` is optional in the underscored form.
        [name @ .., tag, "service"] | [name @ .., tag] if tag.starts_with('_') => {
            match name.join(".").strip_prefix('_') {
                Some(service) => Subject::Underscored {
                    service: service.to_owned(),
                    // `_tcp` matches every instance.
                    tag: (*tag != "_tcp").then(|| tag[1..].to_owned()),
                },
                // No `_NAME` precedes the tag, so this is an ordinary service name or the parent of underscored ones.
                None => labels
                    .strip_suffix(&["service"])
                    .map_or(Subject::Intermediate, |name| Subject::Service(name.join("."))),
            }
        }
        [name @ .., "service"] => Subject::Service(name.join(".")),
        _ => Subject::Unknown,
    }
}

fn decode_address(hex: &str) -> Option<IpAddr> {
    // `from_str_radix` would accept a sign.
    if hex.starts_with('+') {
        return None;
    }
    let bits = u128::from_str_radix(hex, 16).ok()?;
    match hex.len() {
        8 => Some(Ipv4Addr::from_bits(bits.try_into().ok()?).into()),
        32 => Some(Ipv6Addr::from_bits(bits).into()),
        _ => None,
    }
}

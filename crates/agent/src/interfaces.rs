//! This machine's network interfaces, and the one address template of Consul's files that names them.

use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;

/// Each address of this machine, with the name of its interface.
pub(crate) fn addresses() -> impl Iterator<Item = (String, IpAddr)> {
    getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
        Some((interface.interface_name, ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))?))
    })
}

/// Replaces each `{{ GetInterfaceIP "NAME" }}` with an address of that interface. IPv4 comes first.
pub(crate) fn evaluate_templates(mut text: &str) -> Result<String, String> {
    let mut evaluated = String::new();
    while let Some((before, rest)) = text.split_once("{{")
        && let Some((template, after)) = rest.split_once("}}")
        && let Some(argument) = template.trim_matches([' ', '-']).strip_prefix("GetInterfaceIP ")
    {
        // Consul takes a regular expression, which files often anchor.
        let name = argument.trim_matches([' ', '"', '`', '^', '$']);
        let is_routable = |ip: &IpAddr| !matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let found = addresses().filter(|(interface, _)| interface == name).map(|(_, ip)| ip).filter(is_routable);
        let ip =
            found.min_by_key(IpAddr::is_ipv6).ok_or_else(|| format!("no interface named {name:?} has an address"))?;
        evaluated.extend([before, &ip.to_string()]);
        text = after;
    }
    Ok(evaluated + text)
}

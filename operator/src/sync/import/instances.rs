//! Turns the keys of a service into the addresses that a slice can hold.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use conclave_client::{Error, Record};

use super::plan::Plan;

/// The limit on the instances of one service.
const MAX_INSTANCES: u32 = 100_000;
/// The most skipped instances that an Event names.
const NAMED_IN_EVENT: usize = 5;

#[derive(Default)]
pub(super) struct Instances {
    /// The addresses of those that take calls, by ID.
    usable: BTreeMap<String, SocketAddr>,
    /// Why others that take calls are left out, by ID.
    skipped: BTreeMap<String, String>,
}

impl Instances {
    /// Applies the new value of the key `SERVICE/ID` to `plan`. A deleted key has an empty value.
    pub(super) fn set(&mut self, id: &[u8], value: &[u8], plan: &mut Plan) -> Result<(), Error> {
        let id = String::from_utf8_lossy(id).into_owned();
        self.skipped.remove(&id);
        if let Some(former) = self.usable.remove(&id) {
            plan.remove_instance(former);
        }

        // The prefix may hold other keys, such as those of a lock with the same name.
        let Ok(record) = Record::decode(value) else { return Ok(()) };
        // A slash marks a nested service, unless it is part of the address.
        if id.contains('/') && id.split('#').next() != Some(record.address.as_str()) {
            return Ok(());
        }
        if self.usable.len() + self.skipped.len() >= MAX_INSTANCES as usize {
            return Err(Error::Full { most: MAX_INSTANCES });
        }

        match (endpoint(&record.address), record.healthy && record.weight > 0) {
            (Ok(address), true) => {
                self.usable.insert(id, address);
                plan.add_instance(address);
            }
            (Ok(address), false) => plan.release(address),
            (Err(why), true) => _ = self.skipped.insert(id, format!("{:.100} {why}", record.address)),
            (Err(_), false) => {}
        }
        Ok(())
    }

    pub(super) fn describe_skipped(&self) -> Option<String> {
        let named: Vec<_> = self.skipped.values().take(NAMED_IN_EVENT).map(String::as_str).collect();
        let others = if self.skipped.len() > named.len() { "; and others" } else { "" };
        (!named.is_empty())
            .then(|| format!("an EndpointSlice cannot hold every instance: {}{others}", named.join("; ")))
    }
}

/// Parses `IP:PORT` or a URL. The API server would refuse a whole slice for one address that this refuses.
fn endpoint(address: &str) -> Result<SocketAddr, &'static str> {
    let (scheme, authority) = match address.split_once("://") {
        Some((scheme, rest)) => (scheme, rest.split(['/', '?', '#']).next().unwrap_or_default()),
        None => ("", address),
    };
    let parsed = authority.parse::<SocketAddr>().or_else(|error| match scheme {
        "http" => format!("{authority}:80").parse(),
        "https" => format!("{authority}:443").parse(),
        _ => Err(error),
    });
    let parsed = parsed.ok().filter(|parsed| parsed.port() != 0).ok_or("is not an IP address with a port")?;

    match parsed.ip().to_canonical() {
        ip if ip.is_loopback() => Err("is a loopback address"),
        ip if ip.is_unspecified() || ip.is_multicast() => Err("is not the address of one host"),
        IpAddr::V4(ip) if ip.is_link_local() => Err("is a link-local address"),
        IpAddr::V6(ip) if ip.is_unicast_link_local() => Err("is a link-local address"),
        ip => Ok(SocketAddr::new(ip, parsed.port())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_urls_become_endpoints() {
        for (address, expected) in [
            ("10.0.0.1:80", "10.0.0.1:80"),
            ("http://10.0.0.1/path", "10.0.0.1:80"),
            ("https://[2001:DB8:0::1]", "[2001:db8::1]:443"),
            ("grpc://10.0.0.1:9", "10.0.0.1:9"),
            ("[::ffff:10.0.0.1]:80", "10.0.0.1:80"),
        ] {
            assert_eq!(endpoint(address).map(|endpoint| endpoint.to_string()).as_deref(), Ok(expected));
        }
    }

    #[test]
    fn addresses_that_the_api_server_refuses_are_left_out() {
        let names = ["db.example:80", "http://db.example", "unix:/run/db", "10.0.0.1", "10.0.0.1:0", "010.0.0.1:80"];
        let local = ["127.0.0.2:80", "[::1]:80", "[::ffff:127.0.0.1]:80", "169.254.0.9:80", "[fe80::1]:80"];
        for address in names.into_iter().chain(local).chain(["0.0.0.0:80", "224.0.0.1:80", "[ff02::1]:80"]) {
            assert!(endpoint(address).is_err(), "{address}");
        }
    }

    #[test]
    fn only_instances_that_take_calls_are_imported() -> Result<(), Error> {
        let mut plan = Plan::default();
        let mut instances = Instances::default();
        for (id, record) in [
            ("managed@node", Record::new("10.0.0.1:80")),
            ("http://10.0.0.2#0000000000000001", Record::new("http://10.0.0.2")),
            ("admin/10.0.0.3:80", Record::new("10.0.0.3:80")),
            ("draining", Record { weight: 0, ..Record::new("10.0.0.4:80") }),
            ("unhealthy", Record { healthy: false, ..Record::new("10.0.0.5:80") }),
            ("named", Record::new("db.example:80")),
        ] {
            instances.set(id.as_bytes(), &record.encode(), &mut plan)?;
        }
        instances.set(b"lock", b"holder", &mut plan)?;

        let ips = plan.next_addition().map(|write| write.ips);
        assert_eq!(ips, Some([[10, 0, 0, 1].into(), [10, 0, 0, 2].into()].into()));
        assert!(instances.describe_skipped().is_some_and(|text| text.contains("db.example:80")));
        instances.set(b"named", b"", &mut plan)?;
        assert_eq!(instances.describe_skipped(), None);
        Ok(())
    }
}

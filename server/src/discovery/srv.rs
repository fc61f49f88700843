//! Members from DNS: the SRV records `_etcd-server._tcp.DOMAIN` and `_etcd-server-ssl._tcp.DOMAIN`.

use std::{collections::BTreeMap, net::SocketAddr};

use conclave_net::{
    dns::{Record, Resolver},
    url::{Endpoint, Url},
};

use crate::config::{Config, SrvDomain};

pub(super) async fn members(config: &Config, domain: &SrvDomain) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    let own_addresses = addresses(&config.advertise_peer).await?;
    let resolver = Resolver::from_system()?;
    let suffix = if domain.service.is_empty() { String::new() } else { format!("-{}", domain.service) };

    let mut members = BTreeMap::new();
    let mut errors = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{service}{suffix}");
        let found = match resolver.srv(&format!("_{service}._tcp.{}", domain.domain)).await {
            Ok(records) => name_records(&config.name, scheme, records, &own_addresses).await,
            Err(error) => Err(error.to_string()),
        };
        match found {
            Ok(found) => {
                tracing::info!(service, found = ?found, "got cluster for SRV");
                for (name, url) in found {
                    members.entry(name).or_insert_with(Vec::new).push(url.into());
                }
            }
            Err(reason) => errors.push(format!("error querying DNS SRV records for _{service} {reason}")),
        }
    }

    if members.is_empty() {
        return Err(errors.join("; "));
    }
    if !members.contains_key(&config.name) {
        return Err(format!("cannot find local etcd member {:?} in SRV records", config.name));
    }
    Ok(members)
}

async fn addresses(urls: &[Endpoint]) -> Result<Vec<SocketAddr>, String> {
    let mut all = Vec::new();
    for url in urls.iter().filter_map(Endpoint::network) {
        all.extend(resolve(&url.host, url.port).await?);
    }
    Ok(all)
}

async fn resolve(host: &str, port: u16) -> Result<Vec<SocketAddr>, String> {
    let found = tokio::net::lookup_host((host, port)).await;
    Ok(found.map_err(|error| format!("lookup {host}: {error}"))?.collect())
}

/// Names the records. This member is identified by its address; the others are numbered, because SRV records carry no
/// member names.
async fn name_records(
    name: &str,
    scheme: &str,
    records: Vec<Record>,
    own_addresses: &[SocketAddr],
) -> Result<Vec<(String, Url)>, String> {
    let mut named_urls = Vec::new();
    let mut last_error = String::new();
    for (number, record) in records.into_iter().enumerate() {
        let host = record.target.trim_end_matches('.');
        match resolve(host, record.port).await {
            Ok(addresses) => {
                let name = if addresses.iter().any(|address| own_addresses.contains(address)) {
                    name.to_owned()
                } else {
                    number.to_string()
                };
                named_urls.push((name, Url::parse(&format!("{scheme}://{host}:{}", record.port))?));
            }
            Err(reason) => last_error = reason,
        }
    }
    if named_urls.is_empty() { Err(last_error) } else { Ok(named_urls) }
}

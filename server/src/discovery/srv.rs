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

    let mut lists = Vec::new();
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
                lists.push(found);
            }
            Err(reason) => errors.push(format!("error querying DNS SRV records for _{service} {reason}")),
        }
    }

    if let [https, http] = lists.as_mut_slice() {
        pair_schemes(&config.name, https, http);
    }
    let mut members = BTreeMap::new();
    for (name, url) in lists.into_iter().flatten() {
        members.entry(name).or_insert_with(Vec::new).push(url.into());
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
    conclave_net::lookup::resolve(host, port).await.map_err(|error| error.to_string())
}

/// Names the records. This member is identified by its address. SRV records carry no member names, so another member
/// is named after its URL until it publishes its own name.
async fn name_records(
    name: &str,
    scheme: &str,
    records: Vec<Record>,
    own_addresses: &[SocketAddr],
) -> Result<Vec<(String, Url)>, String> {
    let mut named_urls = Vec::new();
    let mut last_error = String::new();
    for record in records {
        let host = record.target.trim_end_matches('.');
        match resolve(host, record.port).await {
            Ok(addresses) => {
                let url = Url::parse(&format!("{scheme}://{host}:{}", record.port))?;
                let is_own = addresses.iter().any(|address| own_addresses.contains(address));
                let name = if is_own { name.to_owned() } else { url.to_string() };
                named_urls.push((name, url));
            }
            Err(reason) => last_error = reason,
        }
    }
    if named_urls.is_empty() { Err(last_error) } else { Ok(named_urls) }
}

/// If every member has both an https and an http record, gives both records one name. Otherwise, this member would
/// count each of its peers twice, and derive a different cluster ID than they do.
///
/// The lists are taken to describe the same members if they have the same hosts in the same order, and this member has
/// the same position in both.
fn pair_schemes(own_name: &str, https: &[(String, Url)], http: &mut [(String, Url)]) {
    let own_position = |list: &[(String, Url)]| list.iter().position(|(name, _)| name == own_name);
    let is_in_both = own_position(https).is_some() && own_position(https) == own_position(http);
    let has_same_hosts = https.iter().map(|(_, url)| &url.host).eq(http.iter().map(|(_, url)| &url.host));
    if is_in_both && has_same_hosts {
        for ((name, _), (paired_name, _)) in http.iter_mut().zip(https) {
            name.clone_from(paired_name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Names records for a member called "0". An IP literal needs no DNS query.
    async fn named(scheme: &str, ports: [u16; 2], own_port: u16) -> Vec<(String, Url)> {
        let records = ports.map(|port| Record { priority: 0, target: "127.0.0.1".to_owned(), port });
        let own_address = SocketAddr::from(([127, 0, 0, 1], own_port));
        name_records("0", scheme, records.into(), &[own_address]).await.expect("the records are valid")
    }

    #[tokio::test]
    async fn different_members_get_different_names() {
        let https = named("https", [1, 2], 2).await;
        let mut http = named("http", [3, 4], 2).await;
        pair_schemes("0", &https, &mut http);

        let members: BTreeMap<_, _> = https.into_iter().chain(http).collect();
        assert_eq!(members.len(), 4);
        assert_eq!(members["0"].port, 2);
    }

    #[tokio::test]
    async fn a_member_with_both_schemes_gets_one_name() {
        let https = named("https", [1, 2], 2).await;
        let mut http = named("http", [3, 4], 4).await;
        pair_schemes("0", &https, &mut http);

        assert_eq!(http[0].0, https[0].0);
        assert_eq!(http[1].0, "0");
    }
}

//! Parses `--initial-cluster`, and compares its URLs with the advertised ones.

use std::{
    collections::BTreeMap,
    net::{IpAddr, ToSocketAddrs},
};

use crate::url::{Endpoint, Url, UrlError};

/// Why `--initial-cluster` does not describe a cluster with this member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InitialClusterError {
    #[error(transparent)]
    Url(#[from] UrlError),
    #[error("--initial-cluster: {0:?} is not of the form name=URL")]
    InvalidEntry(String),
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NameMissing(String),
    #[error("--initial-cluster has {name}={listed} but --initial-advertise-peer-urls is {advertised}")]
    UrlMismatch { name: String, listed: String, advertised: String },
    #[error("failed to resolve {url}: {reason}")]
    Unresolved { url: Url, reason: String },
    #[error("--discovery: v2 discovery is not supported; use --discovery-endpoints or --initial-cluster")]
    V2Discovery,
}

/// Parses `--initial-cluster` and checks it against a member's name and `--initial-advertise-peer-urls`. Used by tools
/// that create a data directory without starting a member.
///
/// # Errors
/// Fails if a URL is invalid, or the member is missing or listed with other URLs.
pub fn parse(name: &str, text: &str, advertise: &str) -> Result<BTreeMap<String, Vec<Endpoint>>, InitialClusterError> {
    let advertise = Endpoint::parse_list(advertise)?;
    advertise.iter().try_for_each(Endpoint::check_reachable)?;
    let members = members_of(name, text, &advertise)?;
    let listed = texts(&members[name]);
    let advertised = texts(&advertise);
    if same_urls(&listed, &advertised)? { Ok(members) } else { Err(url_mismatch(name, &listed, &advertised)) }
}

/// Like [`parse`], but does not compare hosts. That may need DNS, and matters only at the first start.
pub fn members_of(
    name: &str,
    text: &str,
    advertise: &[Endpoint],
) -> Result<BTreeMap<String, Vec<Endpoint>>, InitialClusterError> {
    if text.is_empty() {
        // Without the flag, the cluster consists of this member alone.
        return Ok(BTreeMap::from([(name.to_owned(), advertise.to_vec())]));
    }
    let members = named_members(text)?;
    match members.get(name) {
        None => Err(InitialClusterError::NameMissing(name.to_owned())),
        Some(urls) if without_hosts(urls) != without_hosts(advertise) => {
            Err(url_mismatch(name, &texts(urls), &texts(advertise)))
        }
        Some(_) => Ok(members),
    }
}

/// Parses `name=URL,name=URL`. A name may appear more than once.
///
/// # Errors
/// Fails if an entry or URL is invalid.
pub fn named_members(text: &str) -> Result<BTreeMap<String, Vec<Endpoint>>, InitialClusterError> {
    let mut members: BTreeMap<String, Vec<Endpoint>> = BTreeMap::new();
    for entry in text.split(',').filter(|entry| !entry.trim().is_empty()) {
        let (name, url) = entry
            .trim()
            .split_once('=')
            .filter(|(_, url)| !url.is_empty())
            .ok_or_else(|| InitialClusterError::InvalidEntry(entry.to_owned()))?;
        let url = Endpoint::parse(url)?;
        url.check_reachable()?;
        members.entry(name.to_owned()).or_default().push(url);
    }
    for urls in members.values_mut() {
        urls.sort();
        urls.dedup();
    }
    Ok(members)
}

pub fn texts(urls: &[Endpoint]) -> Vec<String> {
    urls.iter().map(Endpoint::to_string).collect()
}

fn without_hosts(urls: &[Endpoint]) -> Vec<Endpoint> {
    let strip = |url: &Url| Url { host: String::new(), ..*url }.into();
    let mut stripped: Vec<_> = urls.iter().map(|other| other.network().map_or_else(|| other.clone(), strip)).collect();
    stripped.sort();
    stripped
}

/// The error for a member whose entry in `--initial-cluster` is not what it advertises.
#[must_use]
pub fn url_mismatch(name: &str, listed: &[String], advertised: &[String]) -> InitialClusterError {
    InitialClusterError::UrlMismatch {
        name: name.to_owned(),
        listed: listed.join(","),
        advertised: advertised.join(","),
    }
}

/// Whether two lists of URLs name the same addresses. Blocks on DNS if they differ only in their hosts.
///
/// # Errors
/// If a URL is invalid or a host cannot be resolved.
pub fn same_urls(left: &[String], right: &[String]) -> Result<bool, InitialClusterError> {
    let left = Endpoint::parse_list(&left.join(","))?;
    let right = Endpoint::parse_list(&right.join(","))?;
    if without_hosts(&left) != without_hosts(&right) {
        return Ok(false);
    }
    Ok(contains_all(&left, &right)? && contains_all(&right, &left)?)
}

/// Returns whether `list` has each network URL of `wanted`, under the same host name or one that shares an IP address with it.
fn contains_all(list: &[Endpoint], wanted: &[Endpoint]) -> Result<bool, InitialClusterError> {
    for url in wanted.iter().filter_map(Endpoint::network) {
        let candidates =
            || list.iter().filter_map(Endpoint::network).filter(|other| (other.tls, other.port) == (url.tls, url.port));
        if candidates().any(|other| other.host.eq_ignore_ascii_case(&url.host)) {
            continue;
        }
        let known = candidates().map(resolve).collect::<Result<Vec<_>, _>>()?.concat();
        if !resolve(url)?.iter().any(|address| known.contains(address)) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn resolve(url: &Url) -> Result<Vec<IpAddr>, InitialClusterError> {
    let addresses = (&*url.host, url.port)
        .to_socket_addrs()
        .map_err(|error| InitialClusterError::Unresolved { url: url.clone(), reason: error.to_string() })?;
    Ok(addresses.map(|address| address.ip().to_canonical()).collect())
}

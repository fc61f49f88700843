//! Parses `--initial-cluster`, and compares its URLs with the advertised ones.

use std::{
    collections::BTreeMap,
    net::{IpAddr, ToSocketAddrs},
};

use crate::url::{Endpoint, Url};

/// Parses `--initial-cluster` and checks it against a member's name and `--initial-advertise-peer-urls`. Used by tools
/// that create a data directory without starting a member.
///
/// # Errors
/// Fails if a URL is invalid, or the member is missing or listed with other URLs.
pub fn parse(name: &str, text: &str, advertise: &str) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    let advertise = Endpoint::parse_list(advertise)?;
    advertise.iter().try_for_each(Endpoint::check_reachable)?;
    let members = members_of(name, text, &advertise)?;
    let (listed, advertised) = (texts(&members[name]), texts(&advertise));
    if same_urls(&listed, &advertised)? { Ok(members) } else { Err(url_mismatch(name, &listed, &advertised)) }
}

/// Hosts are not compared here: that may need DNS, and matters only at the first start.
pub fn members_of(name: &str, text: &str, advertise: &[Endpoint]) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    if text.is_empty() {
        return Ok(BTreeMap::from([(name.to_owned(), advertise.to_vec())]));
    }
    let members = named_members(text)?;
    match members.get(name) {
        None => Err(format!("couldn't find local name {name:?} in the initial cluster configuration")),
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
pub fn named_members(text: &str) -> Result<BTreeMap<String, Vec<Endpoint>>, String> {
    let mut members: BTreeMap<String, Vec<Endpoint>> = BTreeMap::new();
    for entry in text.split(',').filter(|entry| !entry.trim().is_empty()) {
        let (name, url) = entry
            .trim()
            .split_once('=')
            .filter(|(_, url)| !url.is_empty())
            .ok_or_else(|| format!("--initial-cluster: {entry:?} is not of the form name=URL"))?;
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
    let mut stripped: Vec<_> = urls.iter().map(|one| one.network().map_or_else(|| one.clone(), strip)).collect();
    stripped.sort();
    stripped
}

/// The error for a member whose entry in `--initial-cluster` is not what it advertises.
#[must_use]
pub fn url_mismatch(name: &str, listed: &[String], advertised: &[String]) -> String {
    let (listed, advertised) = (listed.join(","), advertised.join(","));
    format!("--initial-cluster has {name}={listed} but --initial-advertise-peer-urls is {advertised}")
}

/// Whether two lists of URLs name the same addresses. Blocks on DNS if they differ only in their hosts.
///
/// # Errors
/// If a URL is invalid or a host cannot be resolved.
pub fn same_urls(remaining: &[String], right: &[String]) -> Result<bool, String> {
    let (remaining, right) = (Endpoint::parse_list(&remaining.join(","))?, Endpoint::parse_list(&right.join(","))?);
    if without_hosts(&remaining) != without_hosts(&right) {
        return Ok(false);
    }
    Ok(contains_all(&remaining, &right)? && contains_all(&right, &remaining)?)
}

fn contains_all(list: &[Endpoint], wanted: &[Endpoint]) -> Result<bool, String> {
    for url in wanted.iter().filter_map(Endpoint::network) {
        let candidates =
            || list.iter().filter_map(Endpoint::network).filter(|one| (one.tls, one.port) == (url.tls, url.port));
        if candidates().any(|one| one.host.eq_ignore_ascii_case(&url.host)) {
            continue;
        }
        let known = candidates().map(resolve).collect::<Result<Vec<_>, _>>()?.concat();
        if !resolve(url)?.iter().any(|address| known.contains(address)) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn resolve(url: &Url) -> Result<Vec<IpAddr>, String> {
    let found =
        (&*url.host, url.port).to_socket_addrs().map_err(|error| format!("failed to resolve {url}: {error}"))?;
    Ok(found.map(|address| address.ip().to_canonical()).collect())
}

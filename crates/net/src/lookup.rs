//! Looks up names with the system's resolver, so that slow or failing DNS does not keep programs apart.
//!
//! Every call asks the resolver, so a changed record takes effect at once. The previous answer stands in only while the
//! resolver is slow or unreachable. A lookup continues if its caller gives up, so the caller's next attempt succeeds
//! however short its timeout is.

use std::{
    collections::BTreeMap,
    io::{self, ErrorKind},
    net::{IpAddr, SocketAddr},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use dns_lookup::{AddrInfoHints, LookupError, LookupErrorKind, SockType};
use tokio::{
    sync::watch,
    time::{Instant, timeout_at},
};

/// The limit without a previous answer. A silent name server costs 5 s per search domain, and a Pod has three or more.
pub const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a lookup may run before the previous answer is used.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);
const MAX_ENTRIES: usize = 16_384;

static ADDRESSES: Lookups<Vec<SocketAddr>> = Lookups::new();
static NAMES: Lookups<String> = Lookups::new();

/// Returns the addresses of a host name or IP address.
///
/// # Errors
/// Fails if the name does not exist, or if DNS has never answered for it. The error names the host.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![(ip, port).into()]);
    }

    let name = host.to_owned();
    let query = move || {
        let hints = AddrInfoHints { socktype: SockType::Stream.into(), ..AddrInfoHints::default() };
        let found = dns_lookup::getaddrinfo(Some(&name), None, Some(hints))?;
        Ok(found.flatten().map(|info| info.sockaddr).collect())
    };
    let mut addresses = ADDRESSES.get(host, query).await?;
    addresses.iter_mut().for_each(|address| address.set_port(port));
    Ok(addresses)
}

/// Like [`resolve`], for `HOST:PORT`.
///
/// # Errors
/// Also fails if the port is missing or invalid.
pub async fn resolve_authority(authority: &str) -> io::Result<Vec<SocketAddr>> {
    let invalid = || io::Error::new(ErrorKind::InvalidInput, format!("{authority:?} is not HOST:PORT"));
    let (host, port) = authority.rsplit_once(':').ok_or_else(invalid)?;
    resolve(host.trim_matches(['[', ']']), port.parse().map_err(|_| invalid())?).await
}

/// Returns the host name of an address.
pub(crate) async fn reverse(ip: IpAddr) -> io::Result<String> {
    NAMES.get(&ip.to_string(), move || Ok(dns_lookup::lookup_addr(&ip)?)).await
}

#[derive(Clone)]
struct Failure {
    reason: String,
    /// DNS has answered that there is no such record, so the previous answer is wrong.
    is_final: bool,
}

impl From<LookupError> for Failure {
    fn from(error: LookupError) -> Self {
        let is_final = matches!(error.kind(), LookupErrorKind::NoName | LookupErrorKind::NoData);
        Self { reason: io::Error::from(error).to_string(), is_final }
    }
}

/// The latest lookup of one name.
#[derive(Clone)]
struct Lookup<T> {
    started: Instant,
    /// `None` until the resolver returns.
    outcome: watch::Receiver<Option<Result<T, Failure>>>,
    previous_answer: Option<T>,
}

impl<T: Clone> Lookup<T> {
    fn is_running(&self) -> bool {
        // A runtime that stops drops its queued lookups, which closes their channels.
        self.outcome.borrow().is_none() && self.outcome.has_changed().is_ok()
    }

    fn best_answer(&self) -> Result<T, String> {
        match self.outcome.borrow().clone() {
            Some(Ok(answer)) => Ok(answer),
            Some(Err(failure)) if failure.is_final => Err(failure.reason),
            Some(Err(failure)) => self.previous_answer.clone().ok_or(failure.reason),
            None => self.previous_answer.clone().ok_or_else(|| "no name server answered in time".to_owned()),
        }
    }
}

struct Lookups<T>(Mutex<BTreeMap<String, Lookup<T>>>);

impl<T: Clone + Send + Sync + 'static> Lookups<T> {
    const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    async fn get(&self, name: &str, query: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> io::Result<T> {
        let mut lookup = self.join_or_start(name, query);
        let limit = if lookup.previous_answer.is_some() { REFRESH_TIMEOUT } else { LOOKUP_TIMEOUT };
        // `best_answer` also covers a lookup that has not finished.
        let _ = timeout_at(lookup.started + limit, lookup.outcome.changed()).await;
        lookup.best_answer().map_err(|reason| io::Error::other(format!("lookup {name}: {reason}")))
    }

    /// Callers share a running lookup, because each blocks a thread.
    fn join_or_start(&self, name: &str, query: impl FnOnce() -> Result<T, Failure> + Send + 'static) -> Lookup<T> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(running) = entries.get(name).filter(|lookup| lookup.is_running()) {
            return running.clone();
        }

        let previous_answer = entries.remove(name).and_then(|lookup| lookup.best_answer().ok());
        let (sender, outcome) = watch::channel(None);
        tokio::task::spawn_blocking(move || sender.send_replace(Some(query())));
        let lookup = Lookup { started: Instant::now(), outcome, previous_answer };

        if entries.len() >= MAX_ENTRIES {
            entries.pop_last();
        }
        entries.insert(name.to_owned(), lookup.clone());
        lookup
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use futures::FutureExt;

    use super::*;

    fn failure(is_final: bool) -> Result<u8, Failure> {
        Err(Failure { reason: "failed".to_owned(), is_final })
    }

    #[tokio::test]
    async fn an_answer_outlasts_an_outage_but_not_its_record() {
        let lookups = Lookups::new();
        for (outcome, expected) in [
            (failure(false), None),
            (Ok(1), Some(1)),
            (Ok(2), Some(2)),
            (failure(false), Some(2)),
            (failure(false), Some(2)),
            (failure(true), None),
            (failure(false), None),
        ] {
            let mut lookup = lookups.join_or_start("m1", move || outcome);
            lookup.outcome.changed().await.unwrap();
            assert_eq!(lookup.best_answer().ok(), expected);
        }
    }

    #[tokio::test]
    async fn a_slow_lookup_serves_later_callers() {
        let lookups = Lookups::<u8>::new();
        let (answer, slow) = std::sync::mpsc::channel();
        assert!(lookups.get("m1", move || slow.recv().unwrap()).now_or_never().is_none());
        let mut shared = lookups.join_or_start("m1", || Ok(2));
        answer.send(Ok(1)).unwrap();
        shared.outcome.changed().await.unwrap();

        let (_never, silent) = std::sync::mpsc::channel();
        assert_eq!(lookups.get("m1", move || silent.recv().unwrap_or(Ok(3))).await.unwrap(), 1);
    }

    #[tokio::test]
    async fn names_and_addresses_resolve_with_their_port() {
        for authority in ["localhost:7", "127.0.0.1:7", "[::1]:7"] {
            let address = resolve_authority(authority).await.unwrap()[0];
            assert!(address.ip().is_loopback() && address.port() == 7, "{address}");
        }
        assert_eq!(resolve_authority("localhost").await.unwrap_err().kind(), ErrorKind::InvalidInput);
    }
}

//! Name lookup that keeps a slow name server out of a failover.
//!
//! Each dial asks the system again, but waits only briefly if an earlier lookup succeeded. A lookup runs on its own
//! thread, so its answer serves later dials even if the first has given up.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{sync::watch, time::timeout};

use crate::locked;

/// Allows for two silent name servers, at the system's default of 5 s each.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a dial waits for a new answer before it uses the last one.
const REFRESH_WAIT: Duration = Duration::from_millis(100);
const MAX_NAMES: usize = 1_024;

static NAMES: Mutex<BTreeMap<(String, u16), Name>> = Mutex::new(BTreeMap::new());

#[derive(Clone, Default)]
struct Name(Arc<watch::Sender<Answer>>);

#[derive(Default)]
struct Answer {
    addresses: Vec<SocketAddr>,
    error: Option<String>,
    is_pending: bool,
    /// Selects the first address of the next dial.
    dials: usize,
}

/// Returns the addresses to dial. Each call starts with the next one, because a name can stand for several members.
pub(super) async fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name = Name::look_up(host, port);
    name.wait().await?;
    Ok(name.next_addresses())
}

/// Starts a lookup at once, and returns a future that waits until a dial would find addresses.
pub(crate) fn prefetch(host: &str, port: u16) -> impl Future<Output = io::Result<()>> + use<> {
    let name = host.parse::<IpAddr>().is_err().then(|| Name::look_up(host, port));
    async move {
        match name {
            Some(name) if !name.is_known() => name.wait().await,
            _ => Ok(()),
        }
    }
}

impl Name {
    fn look_up(host: &str, port: u16) -> Self {
        let key = (host.to_owned(), port);
        let mut names = locked(&NAMES);
        if names.len() >= MAX_NAMES && !names.contains_key(&key) {
            names.pop_first();
        }
        let name = names.entry(key.clone()).or_default().clone();
        drop(names);

        name.refresh(move || key.to_socket_addrs().map(Vec::from_iter));
        name
    }

    /// Runs `query`, unless a lookup is in progress.
    fn refresh(&self, query: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send + 'static) {
        let was_idle = self.0.send_if_modified(|answer| !std::mem::replace(&mut answer.is_pending, true));
        let name = self.clone();
        // A blocking task would delay the shutdown of the runtime.
        if was_idle && let Err(error) = std::thread::Builder::new().spawn(move || name.record(query())) {
            self.record(Err(error));
        }
    }

    fn record(&self, outcome: io::Result<Vec<SocketAddr>>) {
        self.0.send_modify(|answer| {
            answer.is_pending = false;
            answer.error = outcome.as_ref().err().map(ToString::to_string);
            match outcome {
                // A name server may shuffle its answers, which would defeat the rotation.
                Ok(found) => {
                    answer.addresses = found;
                    answer.addresses.sort_unstable();
                }
                // The addresses of a removed name may pass to another server.
                Err(error) if is_no_such_name(&error) => answer.addresses.clear(),
                Err(_) => {}
            }
            // Clients must not all start with the same member.
            if answer.dials == 0 {
                answer.dials = rand::random_range(1..=usize::from(u16::MAX));
            }
        });
    }

    fn is_known(&self) -> bool {
        !self.0.borrow().addresses.is_empty()
    }

    async fn wait(&self) -> io::Result<()> {
        let limit = if self.is_known() { REFRESH_WAIT } else { LOOKUP_TIMEOUT };
        let _ = timeout(limit, self.0.subscribe().wait_for(|answer| !answer.is_pending)).await;
        if self.is_known() {
            return Ok(());
        }
        let error = self.0.borrow().error.clone();
        Err(io::Error::other(error.unwrap_or_else(|| format!("no answer from a name server within {limit:?}"))))
    }

    fn next_addresses(&self) -> Vec<SocketAddr> {
        let mut addresses = Vec::new();
        self.0.send_modify(|answer| {
            addresses.clone_from(&answer.addresses);
            addresses.rotate_left(answer.dials % answer.addresses.len().max(1));
            answer.dials = answer.dials.wrapping_add(1);
        });
        addresses
    }
}

/// The standard library gives `EAI_NONAME` only as text: that of glibc and macOS, or that of musl.
fn is_no_such_name(error: &io::Error) -> bool {
    let text = error.to_string();
    text.ends_with("not known") || text.ends_with("does not resolve")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_last_addresses_are_used_in_turn_until_the_name_is_removed() -> io::Result<()> {
        let members = [1, 2, 3].map(|last| SocketAddr::from(([127, 0, 0, last], 2379)));
        let name = Name::default();
        name.refresh(move || Ok(members.to_vec()));
        name.wait().await?;

        let (_silent_server, answers) = std::sync::mpsc::channel();
        name.refresh(move || answers.recv().map_err(io::Error::other));
        name.wait().await?;
        let mut dialed = [(); 3].map(|()| name.next_addresses()[0]);
        dialed.sort_unstable();
        assert_eq!(dialed, members);

        name.record(Err(io::Error::other("Temporary failure in name resolution")));
        name.wait().await?;
        name.record(Err(io::Error::other("Name or service not known")));
        assert!(name.wait().await.is_err_and(|error| error.to_string().contains("not known")));
        Ok(())
    }
}

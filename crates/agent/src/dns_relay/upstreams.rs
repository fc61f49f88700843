//! Finds the members' DNS ports, and chooses the one that answers a query.

use std::{cell::RefCell, io, net::SocketAddr, rc::Rc, time::Duration};

use conclave_net::{
    dial::first_success,
    lookup::{resolve, resolve_authority},
};
use futures::future::{join_all, select_ok};
use tokio::{
    sync::Notify,
    task::spawn_local,
    time::{sleep, timeout},
};

use crate::{interfaces, log::warn, machine::Link};

const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(2);
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(300);
const SERVFAIL: u8 = 2;

pub(super) struct Upstreams {
    link: Rc<Link>,
    /// The addresses of each server, as far as they are known.
    servers: RefCell<Vec<Vec<SocketAddr>>>,
    /// A query got no response, so the addresses may have changed.
    refresh_due: Notify,
    local_member_answered: Notify,
}

impl Upstreams {
    /// On a member's machine, waits until that member serves DNS. It may want the agent's port, and could not start without it.
    pub(super) async fn find(dns_to: Vec<String>, link: Rc<Link>) -> Rc<Self> {
        let hosts = link.api.hosts();
        let count = if dns_to.is_empty() { hosts.len() } else { dns_to.len() };
        let servers = RefCell::new(vec![Vec::new(); count]);
        let upstreams =
            Rc::new(Self { link, servers, refresh_due: Notify::new(), local_member_answered: Notify::new() });
        if !dns_to.is_empty() {
            for (index, server) in dns_to.into_iter().enumerate() {
                spawn_local(Rc::clone(&upstreams).follow_server(index, server));
            }
            return upstreams;
        }

        let found = join_all(hosts.iter().map(|host| resolve(host, 0))).await;
        let has_local_member = found.iter().flatten().flatten().any(is_local);
        for (index, host) in hosts.into_iter().enumerate() {
            spawn_local(Rc::clone(&upstreams).follow_member(index, host));
        }
        if has_local_member {
            upstreams.local_member_answered.notified().await;
        }
        upstreams
    }

    async fn follow_server(self: Rc<Self>, index: usize, server: String) {
        loop {
            match resolve_authority(&server).await {
                Ok(addresses) => self.servers.borrow_mut()[index] = addresses,
                Err(error) => warn(format_args!("--dns-to: {error}")),
            }
            self.until_refresh_is_due().await;
        }
    }

    async fn follow_member(self: Rc<Self>, index: usize, host: String) {
        loop {
            let (Ok(announced), Ok(mut addresses)) = (self.link.api.dns_port(index).await, resolve(&host, 0).await)
            else {
                sleep(MIN_REFRESH_INTERVAL).await;
                continue;
            };
            match announced {
                0 => addresses.clear(),
                port => addresses.iter_mut().for_each(|address| address.set_port(port)),
            }
            if addresses.iter().any(is_local) {
                self.local_member_answered.notify_one();
            }
            self.servers.borrow_mut()[index] = addresses;
            self.until_refresh_is_due().await;
        }
    }

    async fn until_refresh_is_due(&self) {
        let failure = self.refresh_due.notified();
        sleep(MIN_REFRESH_INTERVAL).await;
        let _ = timeout(MAX_REFRESH_INTERVAL, failure).await;
    }

    /// Starts with the member that has the agent's heartbeats, which is in contact with the leader. Adds the next one
    /// whenever a response is late, unless it asks them `all_at_once`.
    pub(super) async fn ask(
        &self,
        exchange: impl AsyncFn(SocketAddr) -> io::Result<Vec<u8>>,
        all_at_once: bool,
    ) -> io::Result<Vec<u8>> {
        let mut servers = self.servers.borrow().clone();
        let first = self.link.api.current_member() % servers.len();
        servers.rotate_left(first);

        let exchange = &exchange;
        let server_failure = &RefCell::new(None);
        let attempts = servers.concat().into_iter().map(|server| async move {
            let response = exchange(server).await.map_err(drop)?;
            if is_server_failure(&response) {
                server_failure.replace(Some(response));
                return Err(());
            }
            Ok(response)
        });
        let first_response = async {
            if all_at_once && attempts.len() > 0 {
                select_ok(attempts.map(Box::pin)).await.ok().map(|(response, _)| response)
            } else {
                first_success(attempts).await.and_then(Result::ok)
            }
        };
        if let Ok(Some(response)) = timeout(QUERY_TIMEOUT, first_response).await {
            return Ok(response);
        }
        self.refresh_due.notify_waiters();
        server_failure.take().ok_or_else(|| io::ErrorKind::TimedOut.into())
    }
}

/// A member that is starting fails every query.
pub(super) fn is_server_failure(response: &[u8]) -> bool {
    // The low bits of the fourth byte are the response code.
    response.get(3).is_some_and(|flags| flags & 0x0f == SERVFAIL)
}

fn is_local(address: &SocketAddr) -> bool {
    address.ip().is_loopback() || interfaces::addresses().any(|(_, ip)| ip == address.ip())
}

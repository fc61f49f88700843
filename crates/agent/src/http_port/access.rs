//! Applies the settings in Consul's files that restrict who may call the agent.
//!
//! If the files ask for a protection that is not in effect, the agent serves only its own machine.

use std::{cell::RefCell, collections::HashMap, net::IpAddr, rc::Rc};

use http::{Method, StatusCode, request::Parts};
use percent_encoding::percent_decode_str;

use super::Refusal;
use crate::machine::Machine;

/// The other end of a connection.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    pub(super) ip: IpAddr,
    pub(super) is_on_this_machine: bool,
}

pub(super) fn admit(machine: &Machine, peer: Peer, request: &Parts) -> Result<(), Refusal> {
    let forbidden = |reason: &str| Err(Refusal(StatusCode::FORBIDDEN, reason.to_owned()));
    let settings = machine.settings.borrow();

    // Every spelling of a path must meet the same rule.
    let path = format!("/{}", percent_decode_str(request.uri.path()).decode_utf8_lossy().trim_start_matches('/'));
    if settings.blocked_endpoints.iter().any(|prefix| path.starts_with(prefix)) {
        return forbidden("Endpoint is blocked by agent configuration");
    }

    let is_read = matches!(request.method, Method::GET | Method::HEAD | Method::OPTIONS);
    let may_write = settings.writers.is_empty() || settings.writers.iter().any(|network| network.contains(peer.ip));
    if !is_read && !may_write {
        return forbidden("Access is restricted by allow_write_http_from");
    }

    if !peer.is_on_this_machine
        && let Some(reason) = settings.missing_protection(machine.cluster_checks_tokens())
    {
        return forbidden(&format!("Access is restricted to the agent's own machine: {reason}"));
    }
    Ok(())
}

/// The number of open connections from each address.
#[derive(Clone, Default)]
pub(super) struct ConnectionCounts(Rc<RefCell<HashMap<IpAddr, usize>>>);

impl ConnectionCounts {
    /// Counts a connection, unless its address has reached the limit.
    pub(super) fn try_add(&self, ip: IpAddr, limit: Option<usize>) -> bool {
        let mut counts = self.0.borrow_mut();
        let count = counts.entry(ip).or_default();
        let has_room = limit.is_none_or(|limit| *count < limit);
        *count += usize::from(has_room);
        has_room
    }

    pub(super) fn remove(&self, ip: IpAddr) {
        let mut counts = self.0.borrow_mut();
        if let Some(count @ 2..) = counts.remove(&ip) {
            counts.insert(ip, count - 1);
        }
    }
}

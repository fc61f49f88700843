//! Serves calls without credentials as the *anonymous user* (`--anonymous-user`), so that authentication can be enabled
//! before the clients have passwords. It also remembers these clients, for `conclavectl doctor`.
//!
//! # Invariants
//!
//! - No caller gets more than it had while authentication was off. A client that `pre_auth` keeps out is never anonymous.
//! - Only a client's own gRPC or JSON call can be anonymous, and only without a token or a certificate's user.
//! - While the user does not exist, calls fail as they do without the flag.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Instant,
};

use conclave_state::{auth, error::Error, mvcc::ReadView};
use conclave_storage::sync::lock;
use conclave_wire::conclave::{admin::v1 as pb, raft::v1::Caller};
use http::{HeaderMap, header::USER_AGENT};

use super::authz::{Requirement, requirement};
use crate::{Api, Method, Protocol, Sender, pipeline::metadata::Metadata};

/// The auth revision of an anonymous caller. It has no login that could become outdated, and its client would not
/// repeat a write that failed for that reason. Apply still checks the user's permissions as of the entry.
const NEVER_OUTDATED: u64 = u64::MAX;
const MAX_CLIENTS: usize = 256;
const MAX_PROGRAM_CHARS: usize = 60;

#[derive(Debug)]
pub(crate) struct AnonymousUser {
    name: String,
    clients: Mutex<Clients>,
}

/// The port is left out, so that a client that reconnects stays one client.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Client {
    address: Option<IpAddr>,
    program: String,
}

#[derive(Debug)]
struct Calls {
    open: usize,
    last_ended: Instant,
}

#[derive(Debug, Default)]
struct Clients {
    calls: BTreeMap<Client, Calls>,
    is_incomplete: bool,
}

/// A call that is served as the anonymous user. Its client counts as calling until this is dropped.
#[derive(Debug)]
pub(crate) struct AnonymousCall {
    user: Arc<AnonymousUser>,
    /// `None` if the table was full.
    client: Option<Client>,
}

/// Returns whether `caller` stands for a call without credentials.
pub(crate) fn is_anonymous(caller: &Caller) -> bool {
    caller.auth_revision == NEVER_OUTDATED
}

impl AnonymousUser {
    pub(crate) fn new(name: String) -> Self {
        Self { name, clients: Mutex::default() }
    }

    fn exists_in(&self, view: &ReadView) -> bool {
        auth::account(&view.view, &self.name).user.is_some()
    }

    /// Describes the setting, without the clients.
    pub(crate) fn describe(&self, view: &ReadView) -> pb::AnonymousAccess {
        // Authentication cannot be enabled without root, so that user will exist in time.
        let user_missing = self.name != auth::ROOT && !self.exists_in(view);
        pb::AnonymousAccess { user: self.name.clone(), user_missing, clients: None }
    }

    pub(crate) fn clients(&self) -> pb::AnonymousClients {
        lock(&self.clients).report()
    }
}

impl Clients {
    /// Counts an open call, and returns whether its client fits in the table.
    fn open(&mut self, client: &Client) -> bool {
        if self.calls.len() >= MAX_CLIENTS && !self.calls.contains_key(client) {
            self.is_incomplete = true;
            let idle = self.calls.iter().filter(|(_, calls)| calls.open == 0);
            let longest_idle = idle.min_by_key(|(_, calls)| calls.last_ended).map(|(client, _)| client.clone());
            let Some(longest_idle) = longest_idle else { return false };
            self.calls.remove(&longest_idle);
        }

        self.calls.entry(client.clone()).or_insert_with(|| Calls { open: 0, last_ended: Instant::now() }).open += 1;
        true
    }

    fn close(&mut self, client: &Client) {
        let calls = self.calls.get_mut(client).expect("a client with an open call stays in the table");
        *calls = Calls { open: calls.open - 1, last_ended: Instant::now() };
    }

    fn report(&self) -> pb::AnonymousClients {
        let encode = |(client, calls): (&Client, &Calls)| pb::AnonymousClient {
            address: client.address.map(|address| address.to_string()).unwrap_or_default(),
            program: client.program.clone(),
            idle_seconds: if calls.open > 0 { 0 } else { calls.last_ended.elapsed().as_secs() },
        };
        pb::AnonymousClients { seen: self.calls.iter().map(encode).collect(), incomplete: self.is_incomplete }
    }
}

impl AnonymousCall {
    pub(crate) fn caller(&self) -> Caller {
        Caller { user: self.user.name.clone(), auth_revision: NEVER_OUTDATED }
    }

    pub(crate) fn has_user_in(&self, view: &ReadView) -> bool {
        self.user.exists_in(view)
    }
}

impl Drop for AnonymousCall {
    fn drop(&mut self) {
        if let Some(client) = &self.client {
            lock(&self.user.clients).close(client);
        }
    }
}

impl Api {
    /// Returns `None` unless the anonymous user applies to this call of a client.
    pub(crate) fn begin_anonymous_call(
        &self,
        method: Method,
        metadata: &Metadata,
        sender: Sender<'_>,
        headers: &HeaderMap,
    ) -> Option<Rc<AnonymousCall>> {
        let user = self.admission.anonymous_user.as_ref()?;
        let has_credentials = metadata.token.is_some() || metadata.certificate_user.is_some();
        let is_api_call = matches!(sender.protocol, Protocol::Grpc | Protocol::Json);
        // These calls work without the flag too, so they must not put their client on the list.
        let needs_no_user =
            matches!(requirement(method), Requirement::Nothing | Requirement::OptionalToken) || self.is_public(method);
        if has_credentials || metadata.needs_auth || !is_api_call || needs_no_user {
            return None;
        }

        let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
        let client = Client {
            address: sender.origin.map(|origin| origin.ip().to_canonical()),
            program: agent.unwrap_or(sender.protocol.name()).chars().take(MAX_PROGRAM_CHARS).collect(),
        };
        let is_listed = lock(&user.clients).open(&client);
        Some(Rc::new(AnonymousCall { user: Arc::clone(user), client: is_listed.then_some(client) }))
    }

    /// Like [`Self::caller`], but an anonymous call has the anonymous user.
    pub(crate) fn caller_or_anonymous(&self, view: &ReadView, metadata: &Metadata) -> Result<Option<Caller>, Error> {
        match &metadata.anonymous {
            Some(call) if view.is_auth_enabled => Ok(call.has_user_in(view).then(|| call.caller())),
            _ => self.caller(view, metadata),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_table_forgets_only_idle_clients_and_says_so() {
        let client = |number: usize| Client { address: None, program: number.to_string() };
        let mut clients = Clients::default();
        assert!((0..MAX_CLIENTS).all(|number| clients.open(&client(number))));
        assert!(clients.open(&client(0)) && !clients.report().incomplete);

        assert!(!clients.open(&client(MAX_CLIENTS)), "every listed client has an open call");
        clients.close(&client(0));
        clients.close(&client(1));
        assert!(clients.open(&client(MAX_CLIENTS)));

        let report = clients.report();
        let is_listed = |program| report.seen.iter().any(|seen| seen.program == program);
        assert!(report.incomplete && report.seen.len() == MAX_CLIENTS);
        assert!(is_listed("0") && !is_listed("1"));
    }
}

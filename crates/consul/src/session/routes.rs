//! The routes that create, renew and destroy a session.
//!
//! A session is stored as *rows*, which are etcd keys under the prefix of a [`Table`]. Its row in `Sessions` holds its
//! settings. It is valid while it has a row in `Alive`, which is attached to a lease if the session has a TTL. A row in
//! `Checked` tells the leader that the session must end when one of its health checks fails.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use conclave_api::{Principal, ReadMeter};
use conclave_registry::{
    Catalog, HEARTBEAT_VIEW_TIMEOUT,
    consul_records::{Session, Table, encode},
};
use conclave_state::{
    auth::Access,
    error::Error as StoreError,
    mvcc::{self, ReadView},
};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::{
    admin::v1::ClientIdentity,
    raft::v1::{LeaseGrant, Note, command::Kind},
};
use http::StatusCode;
use serde_json::json;
use tokio::time::timeout;

use super::{checks, ending, id, json::SessionJson, settings};
use crate::{
    Consul,
    caller::Caller,
    kv::{
        batch::{Batch, Quotas, propose},
        commit::{MAX_ATTEMPTS, too_many_conflicts},
        permissions::Permissions,
        selection::read_sessions,
    },
    reply::{self, Error, Reply},
};

/// A session outlasts its TTL by this factor, as in Consul.
const TTL_FACTOR: u32 = 2;
const NO_LEASE: i64 = 0;

impl Consul {
    pub(crate) async fn create_session(&self, body: &[u8], caller: &Caller, principal: &Principal) -> Reply {
        let (mut session, ttl) = settings::parse(body, &caller.node_name)?;
        // Fails if the cluster's feature level is too low for Consul's keys and sessions.
        self.require_level().await?;
        session.owner = principal.caller().map(|caller| caller.user.clone()).unwrap_or_default();

        for _ in 0..MAX_ATTEMPTS {
            let view = self.view_for_new_session(&session.node, principal).await?;
            let is_checked = self.resolve_checks(&mut session, caller).await?;
            session.id = id::random();
            if self.store_session(&view, &session, ttl, is_checked, principal).await? {
                return Ok(reply::json(json!({ "ID": session.id }).to_string()));
            }
        }
        Err(too_many_conflicts())
    }

    /// Returns a view in which the caller may create a session. This member may lag, so a denial is checked again on a
    /// linearizable view.
    async fn view_for_new_session(&self, node: &str, principal: &Principal) -> Result<Arc<ReadView>, Error> {
        let authorized = |view: Arc<ReadView>| -> Result<Arc<ReadView>, Error> {
            let permissions = Permissions::load(&view, principal)?;
            if permissions.allow_sessions(Access::Write, node) { Ok(view) } else { Err(denied(&permissions, node)) }
        };
        let handle = self.access.handle();
        match authorized(handle.read_view()) {
            Ok(view) => Ok(view),
            Err(_) => authorized(handle.linearizable().await?),
        }
    }

    /// Sets `session.check_node`, and requires that the session's checks pass. Returns whether any can fail later.
    async fn resolve_checks(&self, session: &mut Session, caller: &Caller) -> Result<bool, Error> {
        let is_own_node = session.node.eq_ignore_ascii_case(&caller.node_name);
        if is_own_node {
            // `check_node` is the node under which the registry keeps the checks. For the caller's own checks that is
            // `caller.node()`, which is empty if IDs are cluster-wide, and otherwise equals `node_name`.
            caller.node().clone_into(&mut session.check_node);
            // The caller's own node needs no registration, so without checks there is nothing to ask the leader.
            let has_checks = checks::need_registration(session)
                || self.access.catalog().is_ok_and(|local| checks::can_fail(local, session));
            if !has_checks {
                // An agent's check may be about to appear, as after a restore.
                return Ok(caller.is_named);
            }
        }

        let catalog = self.access.linearizable().await?;
        if !is_own_node {
            session.check_node =
                listed_node_name(catalog, &session.node).ok_or_else(|| Error::internal("Missing node registration"))?;
        }
        match checks::first_failure(catalog, session) {
            Some(reason) => Err(Error::internal(reason)),
            None => Ok(checks::can_fail(catalog, session)),
        }
    }

    /// Returns whether the session was stored. If not, its lease expires unused.
    async fn store_session(
        &self,
        view: &ReadView,
        session: &Session,
        ttl: Duration,
        is_checked: bool,
        principal: &Principal,
    ) -> Result<bool, Error> {
        let handle = self.access.handle();
        // Sessions without a TTL need no lease, but the same limit bounds their number.
        let (lease, in_use) = if ttl.is_zero() {
            (NO_LEASE, mvcc::count_in(&view.view, &[Table::Sessions.range("")]))
        } else {
            (id::lease(&session.id).0, handle.stats().leases.load(Relaxed))
        };
        if in_use >= self.access.registry().options().max_leases {
            return Err(Error::overloaded("too many sessions and leases; end some or raise --max-leases"));
        }

        let mut batch = Batch::default();
        batch.put(Table::Sessions.key(&session.id), encode(session));
        batch.mark(Table::Alive.key(&session.id), lease);
        if is_checked {
            batch.mark(Table::Checked.key(&session.id), NO_LEASE);
        }
        let request = batch.into_request();
        self.access.charge_write_rates([Table::Sessions.key(&session.id)])?;

        // Consul's clients do not describe their process, but name its machine as the node.
        let client = ClientIdentity { host: session.node.clone(), ..self.access.client(principal) };
        let note = handle.note(|| Note { client: Some(client), consul_session: session.id.clone(), ..Note::default() });
        let store = propose(handle, view, note.clone(), Kind::Txn(request), Quotas::Enforced);
        if lease == NO_LEASE {
            return Ok(store.await?.is_some());
        }

        // Both usually share one sync. If the grant has no effect or comes second, the transaction finds no lease, and
        // stores nothing.
        let grant = Kind::LeaseGrant(LeaseGrant { id: lease, ttl_ms: (ttl * TTL_FACTOR).as_millis() as i64 });
        let (granted, stored) = tokio::join!(biased; propose(handle, view, note, grant, Quotas::Enforced), store);
        granted?;
        Ok(stored?.is_some())
    }

    /// A successful renewal of the lease proves that the session is valid, however old this member's view is.
    pub(crate) async fn renew_session(&self, id: &str, principal: &Principal) -> Reply {
        let handle = self.access.handle();
        let not_found = || Error::new(StatusCode::NOT_FOUND, format!("Session id '{id}' not found"));
        let lease_in = |view: &ReadView| Table::Alive.get(view, id).map(|alive| alive.lease);

        let mut view = handle.read_view();
        // Without a lease to renew, only a current view can tell whether the session is valid.
        if lease_in(&view).is_none_or(|lease| lease == NO_LEASE) {
            view = self.catch_up_while_renewing(id).await?;
        }

        let session = permitted_session(&view, id, principal)?.ok_or_else(not_found)?;
        let lease = lease_in(&view).ok_or_else(not_found)?;
        if lease != NO_LEASE && !self.renewers.renew(handle, self.origin, LeaseId(lease)).await? {
            return Err(not_found());
        }
        Ok(reply::json(serde_json::to_vec(&[SessionJson::of(&session)]).expect("a session contains no maps")))
    }

    /// Waits for a linearizable view. If that takes long, renews the session's lease meanwhile, so that the session
    /// does not expire while this member has yet to apply its creation.
    async fn catch_up_while_renewing(&self, id: &str) -> Result<Arc<ReadView>, StoreError> {
        let handle = self.access.handle();
        let mut view = std::pin::pin!(handle.linearizable());
        if let Ok(view) = timeout(HEARTBEAT_VIEW_TIMEOUT, &mut view).await {
            return view;
        }
        // The lease's ID is derived from the session's, so this needs no view.
        handle.lease_renew(id::lease(id)).await?;
        view.await
    }

    pub(crate) async fn destroy_session(&self, id: &str, principal: &Principal) -> Reply {
        let handle = self.access.handle();
        let view = handle.linearizable().await?;
        if let Some(session) = permitted_session(&view, id, principal)? {
            drop(view);
            ending::end(handle, &session, self.sender_note(principal)).await?;
        }
        Ok(reply::json("true"))
    }

    /// Ends the sessions of a deregistered node. Without a rule for the node, only those that the caller may destroy.
    pub(crate) async fn end_sessions_of_node(&self, node: String, principal: &Principal) -> Result<(), Error> {
        let handle = self.access.handle();
        let view = handle.read_view();
        let permissions = Permissions::load(&view, principal)?;
        let read = move |view: &ReadView, meter: &mut ReadMeter| Ok(read_sessions(view, Some(&node), meter));
        let (sessions, _charge) = self.access.read_store(&view, read).await?;
        drop(view);

        let may_write_node =
            |node: &str| permissions.rules().is_some_and(|rules| rules.nodes.allow(Access::Write, node));
        for session in
            sessions.iter().filter(|session| may_write_node(&session.node) || permissions.allow_session(session))
        {
            ending::end(handle, session, self.sender_note(principal)).await?;
        }
        Ok(())
    }
}

/// Finds a node that `catalog/nodes` lists, which may be a voter's. Ignores case, and returns the catalog's spelling.
fn listed_node_name(catalog: &Catalog, name: &str) -> Option<String> {
    if catalog.has_node_exact_case(name) {
        return Some(name.to_owned());
    }
    if let Some(instance) = catalog.on_node(name).first() {
        return Some(instance.node_name().into_owned());
    }
    let voters = catalog.members()?;
    voters.instances().iter().find(|voter| voter.node.eq_ignore_ascii_case(name)).map(|voter| voter.node.to_string())
}

fn denied(permissions: &Permissions, node: &str) -> Error {
    match permissions.rules() {
        Some(_) => Error::denied(&format!("this needs a session rule with write access to the node {node:?}")),
        None => {
            Error::denied("only its own user may use a session, and needs write permission on a key below /consul/kv/")
        }
    }
}

/// Reads a session. Fails if it exists and the caller may not use it.
fn permitted_session(view: &ReadView, id: &str, principal: &Principal) -> Result<Option<Session>, Error> {
    let permissions = Permissions::load(view, principal)?;
    match Session::read(view, id) {
        Some(session) if !permissions.allow_session(&session) => Err(denied(&permissions, &session.node)),
        session => Ok(session),
    }
}

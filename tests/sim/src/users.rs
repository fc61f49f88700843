//! Simulates authentication. Clients present cached tokens while operators change permissions. The server's
//! [`state::authorize`] checks writes at apply time, and reads on the view that serves them.

use bytes::Bytes;
use conclave_state::{
    auth,
    error::Error,
    mvcc::{KeyRange, ReadView},
    state::{self, Request},
};
use conclave_wire::{
    authpb::Permission,
    conclave::raft::v1::{self as entry, Caller, command::Kind},
    etcdserverpb as pb,
};
use rand::RngExt;

use super::{
    clients::Requester,
    commands,
    observation::{Observation, ReturnedKeys},
    permissions::{AuthModel, ROOT},
    world::World,
};

/// All but the first need permissions.
const USERS: [&str; 3] = [ROOT, "u1", "u2"];
const ROLES: [&str; 2] = ["r1", "r2"];

impl World {
    /// Returns the caller for a request. A client uses its cached token or authenticates again. All other requesters
    /// act as root, with a token that is never stale.
    pub(super) fn caller(&mut self, by: Requester, member: usize) -> Option<Caller> {
        if !self.options.users {
            return None;
        }
        let Requester::Client(client) = by else {
            return Some(Caller { user: ROOT.to_owned(), auth_revision: u64::MAX });
        };
        if self.clients[client].token.is_none() || self.rng.random_ratio(1, 4) {
            let view = self.machines[member].member.as_ref()?.state().read_view();
            let auth_revision = auth::status(&view.view).revision;
            // Half are root, so that many requests succeed.
            let user = USERS[self.rng.random_range(0..4) % USERS.len()].to_owned();
            self.clients[client].token = Some(Caller { user, auth_revision });
        }
        self.clients[client].token.clone()
    }

    /// Authorizes a read, like the API does.
    pub(super) fn may_read(
        &mut self,
        by: Requester,
        view: &ReadView,
        range: &KeyRange,
        caller: Option<&Caller>,
    ) -> bool {
        let (key, range_end): (&[u8], &[u8]) = match range {
            KeyRange::One(key) => (key, &[]),
            KeyRange::From(key) => (key, &[0]),
            KeyRange::Between { from, to } => (from, to),
        };
        match state::authorize(&view.view, caller, &Request::Range { key, range_end }) {
            Ok(()) => true,
            Err(error) => {
                self.handle_auth_error(by, error);
                false
            }
        }
    }

    /// Reports the keys returned to a user to the checker.
    pub(super) fn observe_returned_keys(
        &mut self,
        view: &ReadView,
        caller: Option<Caller>,
        kvs: &[conclave_wire::mvccpb::KeyValue],
    ) {
        if let Some(caller) = caller.filter(|_| view.is_auth_enabled) {
            self.counts.guarded_reads += 1;
            let keys = kvs.iter().map(|kv| kv.key.clone()).collect();
            self.observe(&Observation::KeysReturned(ReturnedKeys { caller, applied: view.applied, keys }));
        }
    }

    /// Counts an auth error, and makes the client authenticate again.
    pub(super) fn handle_auth_error(&mut self, by: Requester, error: Error) {
        self.counts.denied += u64::from(error == Error::PermissionDenied);
        self.counts.outdated += u64::from(error == Error::AuthOldRevision);
        if let Requester::Client(client) = by
            && matches!(error, Error::AuthOldRevision | Error::PermissionDenied)
        {
            self.clients[client].token = None;
        }
    }

    /// Returns an operator's next auth command: first the steps to enable it, then random changes.
    pub(super) fn change_permissions(&mut self) -> Kind {
        let auth = self.checker.committed().auth();
        if !auth.enabled {
            return enable_auth(&auth);
        }
        let rng = &mut self.rng;
        let role = ROLES[rng.random_range(0..ROLES.len())].to_owned();
        let name = USERS[rng.random_range(1..USERS.len())].to_owned();
        match rng.random_range(0..10) {
            0..3 => Kind::UserGrantRole(pb::AuthUserGrantRoleRequest { user: name, role }),
            3 => Kind::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role }),
            4 => Kind::UserPassword(entry::UserPassword { name, ..Default::default() }),
            5..9 => {
                let (key, end) = (commands::key(rng), commands::range_end(rng));
                let range_end = if end.is_empty() || end > key { end } else { Bytes::from_static(b"\0") };
                let perm = Some(Permission { perm_type: rng.random_range(0..3), key, range_end });
                Kind::RoleGrantPermission(pb::AuthRoleGrantPermissionRequest { name: role, perm })
            }
            _ => {
                let given: Vec<_> = auth.roles[&role].keys().cloned().collect();
                let any = (!given.is_empty()).then(|| given[rng.random_range(0..given.len())].clone());
                let (key, range_end) = any.unwrap_or_default();
                Kind::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end })
            }
        }
    }
}

/// Returns the next step towards enabling authentication.
fn enable_auth(auth: &AuthModel) -> Kind {
    let root = || ROOT.to_owned();
    if let Some(name) = USERS.iter().find(|name| !auth.users.contains_key(**name)) {
        return Kind::UserAdd(entry::UserAdd { name: (*name).to_owned(), ..Default::default() });
    }
    if let Some(name) = ROLES.iter().find(|name| !auth.roles.contains_key(**name)) {
        return Kind::RoleAdd(pb::AuthRoleAddRequest { name: (*name).to_owned() });
    }
    if !auth.users[ROOT].roles.contains(ROOT) {
        return Kind::UserGrantRole(pb::AuthUserGrantRoleRequest { user: root(), role: root() });
    }
    Kind::AuthEnable(pb::AuthEnableRequest {})
}

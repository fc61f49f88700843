//! Authenticates and authorizes API calls, using `state::authorize`.
//!
//! [`requirement`] gives each method's requirement in an exhaustive match. If that depends on the request, the handler
//! checks it after decoding. Reads use [`Api::permit_read`], which returns a view only to an authorized caller. Other
//! calls use [`Api::permit`], whose result is proposed with the command.
//!
//! A permission or token may just have been granted through another member, so denials are confirmed against a
//! linearizable view. A read permitted by a stale view reads that same view, and writes are authorized again in apply.
//!
//! With authentication disabled, the cost is one load of the published view, with no lock or allocation.
//!
//! A call's `ticket` collects its sender and cost for *load reports*, which show the busiest clients and keys.

use std::sync::Arc;

use conclave_state::{
    error::Error,
    mvcc::ReadView,
    state::{self, Request},
};
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::raft::v1::Caller;
use tokio::time::Instant;

use super::all_services;
use crate::{
    Api, Method,
    admission::activity::{Client, accessed_key},
    pipeline::{metadata::Metadata, status::Status},
};

/// How recent the view of a read must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Consistency {
    /// It includes every write that was acknowledged before the read.
    Linearizable,
    /// It is this member's current view, which may be stale.
    Serializable,
}

impl Consistency {
    /// Converts the `serializable` field of a request.
    pub(crate) fn serializable_if(serializable: bool) -> Self {
        if serializable { Self::Serializable } else { Self::Linearizable }
    }
}

/// The authorization that a method requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Requirement {
    /// Credentials are ignored.
    Nothing,
    /// Credentials are optional, but a presented token must be valid.
    OptionalToken,
    AnyUser,
    Root,
    /// Depends on the request, so the handler checks it.
    ByMessage,
}

pub(crate) fn requirement(method: Method) -> Requirement {
    use Method::*;
    match method {
        Reflection | ReflectionAlpha => Requirement::Nothing,
        Authenticate | HealthCheck | HealthWatch | HealthList => Requirement::Nothing,
        AuthStatus => Requirement::OptionalToken,
        Status | MemberList | AdminReadReplicas | LeaseGrant | AdminProgress | AdminCanRemove | AdminCanStop
        | AdminInfo => Requirement::AnyUser,
        Range | Put | Txn | DeleteRange | RangeStream | Watch | LeaseKeepAlive | LeaseRevoke | LeaseTimeToLive
        | LeaseLeases | Alarm | UserGet | RoleGet | InspectOverview | InspectListKeys | InspectListLeases
        | InspectListLocks | WatchMany | PutNumbered | LockAcquire | LockRelease | Lock | Unlock | Campaign
        | Proclaim | Leader | Observe | Resign | LockSession | InspectListDeletions => Requirement::ByMessage,
        InspectTimeline | InspectListTimelines | InspectRevisionTimes | InspectRevisionAt => Requirement::ByMessage,
        AdminHandOver => Requirement::ByMessage,
        RegistryRegister
        | RegistryDeregister
        | RegistrySetCheck
        | RegistrySetMaintenance
        | RegistryAddCheck
        | RegistryRemoveCheck
        | RegistryReportAbsence
        | RegistryListServices
        | RegistryListInstances => Requirement::ByMessage,
        Compact | HashKv | Hash | Defragment | Snapshot | MoveLeader | Downgrade | InspectActivity | MemberAdd
        | MemberRemove | MemberUpdate | MemberPromote | AdminReplace | AdminAddReadReplica | AdminFinalizeUpgrade
        | AdminDrain | AdminCertificates | AdminSetQuota | AdminSetStorageQuota | AdminQuotas | AdminZnodes
        | AdminImportZnodes | AdminArchive | AdminLog | AuthEnable | AuthDisable | UserAdd | UserList | UserDelete
        | UserChangePassword | UserGrantRole | UserRevokeRole | RoleAdd | RoleList | RoleDelete
        | RoleGrantPermission | RoleRevokePermission | AdminEditZnode | AdminUserOptions => Requirement::Root,
        InspectListZnodeLocks => Requirement::Root,
    }
}

/// Authorizes a request while authentication is off.
///
/// `needs_auth` marks a client that is served only while authentication is on (`pre_auth`). Its new calls are rejected
/// when they start, but a call such as a watch stream may have started before authentication was disabled.
pub(super) fn without_auth(metadata: &Metadata) -> Result<Option<Caller>, Error> {
    if metadata.needs_auth { Err(Error::PermissionDenied) } else { Ok(None) }
}

impl Api {
    /// Whether authentication is on.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.handle.published().load().is_auth_enabled
    }

    /// Whether `--allow-anonymous-status` serves `method` to every caller.
    pub(super) fn is_public(&self, method: Method) -> bool {
        self.limits.allow_anonymous_status && matches!(method, Method::MemberList | Method::Status)
    }

    /// Waits until the member is ready for `method`. Then runs the checks that do not depend on the request, and stores
    /// the caller in `metadata` for proposals.
    pub(crate) async fn authorize_method(&self, method: Method, metadata: &mut Metadata) -> Result<(), Status> {
        if !self.handle.readiness().is_open() {
            Box::pin(self.wait_until_ready(method, metadata)).await?;
        }
        if self.is_public(method) {
            // This only names the user for the audit log and load reports. An invalid token is no error: Patroni lists
            // the members with its old token to find one where it can log in again.
            let _ = self.authorize_in_view(&self.handle.read_view(), metadata, &Request::Open);
            return Ok(());
        }

        let requirement = requirement(method);
        if let Some(token) = &metadata.token
            && requirement != Requirement::Nothing
        {
            self.wait_for_token_key(token.as_bytes()).await?;
        }

        let request = match requirement {
            Requirement::Nothing | Requirement::ByMessage => return Ok(()),
            Requirement::OptionalToken => Request::Open,
            Requirement::AnyUser => Request::AnyUser,
            Requirement::Root => Request::Root,
        };
        metadata.caller = self.permit(metadata, &request).await?;
        Ok(())
    }

    /// Authorizes a request and returns the caller to propose it for. While authentication is disabled, only an
    /// anonymous call has one. Also charges the request to the rate limits, and records it for load reports and the
    /// audit log.
    pub(crate) async fn permit(&self, metadata: &Metadata, request: &Request<'_>) -> Result<Option<Caller>, Error> {
        let caller = if self.is_auth_enabled() {
            // Boxed, to keep the future small when authentication is disabled.
            Box::pin(self.permit_with_auth(metadata, request)).await
        } else {
            // Authentication may be enabled before the entry is applied, or while the call waits.
            without_auth(metadata).map(|_| metadata.anonymous.as_ref().map(|call| call.caller()))
        };
        self.count_activity(metadata, request);

        // Charge the write quotas of the keys' prefixes. A call that keeps a lease or health check alive is exempt.
        let caller = caller.and_then(|caller| {
            if !metadata.is_sign_of_life {
                self.rates.take(|| self.handle.read_view(), request, Instant::now().into_std())?;
            }
            Ok(caller)
        });
        if let Some(record) = &metadata.audit_record {
            record.record_authorization(request, caller.as_ref().err().copied());
        }
        caller
    }

    /// Authorizes a request against the local view, and confirms a denial against a linearizable one.
    async fn permit_with_auth(&self, metadata: &Metadata, request: &Request<'_>) -> Result<Option<Caller>, Error> {
        let rejection = match self.authorize_in_view(&self.handle.read_view(), metadata, request) {
            Ok(caller) => return self.charge_user_rate(metadata, caller, request),
            Err(rejection) => rejection,
        };
        // Without a leader, no fresher view is available.
        if self.handle.status().leader.is_none() {
            return Err(rejection);
        }
        let started = Instant::now();
        let view = self.handle.linearizable().await.map_err(|_| rejection)?;
        let caller = self.authorize_in_view(&view, metadata, request)?;
        // If this member was cut off during the wait, the client may have given up and written through another member.
        // Proposing this write now could undo that later write. A late read does no such harm.
        if !matches!(request, Request::Range { .. }) && self.handle.may_be_overtaken(started.elapsed()) {
            return Err(Error::NoLeader);
        }
        self.charge_user_rate(metadata, caller, request)
    }

    /// Counts the request's key for the load report, if such a report was requested recently (`is_reporting`). A nested
    /// call is skipped, because it is part of another front end's request.
    #[inline]
    fn count_activity(&self, metadata: &Metadata, request: &Request<'_>) {
        if self.admission.is_reporting()
            && !metadata.is_nested
            && let Some(ticket) = &metadata.ticket
            && let Some((key, is_write)) = accessed_key(request)
        {
            ticket.count_access(&self.admission, key, is_write);
        }
    }

    /// Counts a call that names no key, such as a login, for the load report's table of clients.
    pub(crate) fn count_keyless_call(&self, method: Method, metadata: &Metadata) {
        let is_write = match method {
            Method::LeaseGrant | Method::LeaseRevoke | Method::Authenticate => true,
            Method::LeaseTimeToLive | Method::LeaseLeases => false,
            _ => return,
        };
        if self.admission.is_reporting()
            && !metadata.is_nested
            && let Some(ticket) = &metadata.ticket
        {
            if let Ok(Some(caller)) = self.caller_or_anonymous(&self.handle.read_view(), metadata) {
                ticket.identify(&caller.user);
            }
            ticket.count_access(&self.admission, &[], is_write);
        }
    }

    /// Names the sender of a call for load reports. The user is empty without valid credentials.
    pub(crate) fn client(&self, metadata: &Metadata) -> Client {
        let Some(ticket) = &metadata.ticket else { return Client::default() };
        if let Ok(Some(caller)) = self.caller_or_anonymous(&self.handle.read_view(), metadata) {
            ticket.identify(&caller.user);
        }
        ticket.sender().into()
    }

    /// Charges a permitted request to its user's rate limit.
    fn charge_user_rate(
        &self,
        metadata: &Metadata,
        caller: Option<Caller>,
        request: &Request<'_>,
    ) -> Result<Option<Caller>, Error> {
        // A nested call is part of a request that another front end, such as Consul's, has already charged. Reports of
        // health checks (signs of life) and writes to leases are exempt, so that a throttled user's checks
        // and leases do not expire.
        let is_exempt = metadata.is_nested || metadata.is_sign_of_life || matches!(request, Request::WriteLease(_));
        if !is_exempt && let Some((caller, ticket)) = caller.as_ref().zip(metadata.ticket.as_ref()) {
            // A unary call is charged only at its first authorization, and a stream at each.
            let is_already_charged = metadata.charges_rate_once && ticket.is_rate_charged.get();
            if !is_already_charged {
                // This does not wait. It fails if the user has exceeded its rate.
                self.admission.charge_user_rate(ticket.sender().protocol, &caller.user)?;
                ticket.is_rate_charged.set(true);
            }
        }
        Ok(caller)
    }

    /// Authorizes the first step of a multi-step call and remembers the caller, because the call may outlive its token.
    /// Permissions are still checked at each step.
    pub(crate) async fn permit_and_remember(
        &self,
        mut metadata: Metadata,
        request: &Request<'_>,
    ) -> Result<Metadata, Error> {
        metadata.caller = self.permit(&metadata, request).await?;
        Ok(metadata)
    }

    /// Checks that the caller stored by [`Api::permit_and_remember`] may still keep `session` alive.
    ///
    /// An expired token is accepted. One that is invalid because of a new password or a removed binding is not.
    pub(crate) async fn authorize_session(&self, metadata: &Metadata, session: LeaseId) -> Result<(), Error> {
        let request = Request::WriteLease(session);
        let check = |view: Arc<ReadView>| self.authorize_in_view(&view, metadata, &request).map(drop);
        if !self.is_auth_enabled() || check(self.handle.read_view()).is_ok() {
            return Ok(());
        }

        // The local view may be stale, so confirm its denial against a linearizable view.
        let decision = check(self.handle.linearizable().await?);
        if let Some(record) = &metadata.audit_record {
            record.record_authorization(&request, decision.err());
        }
        decision
    }

    /// Authorizes a read and returns the view to serve it from.
    pub(crate) async fn permit_read(
        &self,
        metadata: &Metadata,
        consistency: Consistency,
        request: &Request<'_>,
    ) -> Result<Arc<ReadView>, Error> {
        let view = self.authorized_view(metadata, consistency, request).await;
        self.count_activity(metadata, request);
        if let Some(record) = &metadata.audit_record {
            record.record_authorization(request, view.as_ref().err().copied());
        }
        view
    }

    async fn authorized_view(
        &self,
        metadata: &Metadata,
        consistency: Consistency,
        request: &Request<'_>,
    ) -> Result<Arc<ReadView>, Error> {
        let serializable = consistency == Consistency::Serializable;
        let view = if serializable { self.handle.read_view() } else { self.handle.linearizable().await? };
        if !view.is_auth_enabled {
            return without_auth(metadata).map(|_| view);
        }
        if let Ok(caller) = self.authorize_in_view(&view, metadata, request) {
            self.charge_user_rate(metadata, caller, request)?;
            return Ok(view);
        }

        // Confirm the denial against a linearizable view. Only a serializable read does not have one yet.
        let view = if serializable { self.handle.linearizable().await? } else { view };
        let caller = self.authorize_in_view(&view, metadata, request)?;
        self.charge_user_rate(metadata, caller, request)?;
        Ok(view)
    }

    /// Authorizes a request against `view`.
    pub(crate) fn authorize_in_view(
        &self,
        view: &ReadView,
        metadata: &Metadata,
        request: &Request<'_>,
    ) -> Result<Option<Caller>, Error> {
        let caller = self.caller_or_anonymous(view, metadata)?;
        if let Some(record) = &metadata.audit_record {
            record.record_caller(caller.as_ref());
        }
        if let Some((caller, ticket)) = caller.as_ref().zip(metadata.ticket.as_ref()) {
            ticket.identify(&caller.user);
        }

        // The registry's methods also honour a user's permission on all services.
        if metadata.is_for_services {
            all_services::authorize(view, caller.as_ref(), request, metadata.registry_node.as_deref())?;
        } else {
            state::authorize(&view.view, caller.as_ref(), request)?;
        }
        // Defining a health check or writing the registry's own keys needs further permissions.
        super::health_checks::authorize(view, caller.as_ref(), request)?;
        Ok(caller)
    }
}

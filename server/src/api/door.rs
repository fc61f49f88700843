//! Who calls, and whether the call may go on: the api's side of the one door (`state::authorize`).
//!
//! [`need`] says for each method of the wire contract what it takes, in a match without a wildcard. Where it depends on the
//! message, the method's handler asks when it has read it: a read by [`Api::reading`], which gives the view only to whom may
//! read from it, and everything else by [`Api::permit`], whose answer goes into the log with the command.
//!
//! A refusal must be true for the cluster, not only for what this member has heard of it: a user who was granted a right
//! through another member a moment ago, or got a token there, has it. So a refusal is given only as of a linearizable view.
//! What is permitted by a view that is old is permitted as a read of that view would be, and a write is judged again when it
//! is applied.
//!
//! While authentication is off this costs one look at the published view: no lock, no allocation.

use std::{sync::Arc, time::Instant};

use conclave_proto::conclave::raft::v1::Caller;

use super::{Api, Method, metadata::Metadata, status::Status, tokens};
use crate::{
    auth,
    error::Error,
    mvcc::ReadView,
    state::{self, Request},
};

/// What a method takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    /// Whatever the call brings along is not looked at.
    Nothing,
    /// Nobody has to say who it is, but a token that is shown has to be good.
    Honesty,
    AnyUser,
    Root,
    /// What the message asks for; the handler finds out.
    ByMessage,
}

pub(super) fn need(method: Method) -> Need {
    match method {
        Method::Reflection | Method::ReflectionAlpha => Need::Nothing,
        Method::Authenticate | Method::HealthCheck | Method::HealthWatch | Method::HealthList => Need::Nothing,
        Method::AuthStatus => Need::Honesty,
        Method::Status
        | Method::MemberList
        | Method::LeaseGrant
        | Method::AdminProgress
        | Method::AdminCanRemove
        | Method::AdminCanStop
        | Method::AdminInfo => Need::AnyUser,
        Method::Range
        | Method::Put
        | Method::Txn
        | Method::DeleteRange
        | Method::RangeStream
        | Method::Watch
        | Method::LeaseKeepAlive
        | Method::LeaseRevoke
        | Method::LeaseTimeToLive
        | Method::LeaseLeases
        | Method::Alarm
        | Method::UserGet
        | Method::RoleGet
        | Method::SessionHold
        | Method::WatchMany
        | Method::PutNumbered
        | Method::LockAcquire
        | Method::LockRelease
        | Method::Lock
        | Method::Unlock
        | Method::Campaign
        | Method::Proclaim
        | Method::Leader
        | Method::Observe
        | Method::Resign => Need::ByMessage,
        Method::Compact
        | Method::HashKv
        | Method::Hash
        | Method::Defragment
        | Method::Snapshot
        | Method::MoveLeader
        | Method::Downgrade
        | Method::MemberAdd
        | Method::MemberRemove
        | Method::MemberUpdate
        | Method::MemberPromote
        | Method::AdminReplace
        | Method::AdminDrain
        | Method::AdminCertificates
        | Method::AdminSetQuota
        | Method::AdminQuotas
        | Method::AdminArchive
        | Method::AdminLog
        | Method::AuthEnable
        | Method::AuthDisable
        | Method::UserAdd
        | Method::UserList
        | Method::UserDelete
        | Method::UserChangePassword
        | Method::UserGrantRole
        | Method::UserRevokeRole
        | Method::RoleAdd
        | Method::RoleList
        | Method::RoleDelete
        | Method::RoleGrantPermission
        | Method::RoleRevokePermission => Need::Root,
    }
}

impl Api {
    /// Whether authentication is on.
    #[must_use]
    pub fn is_guarded(&self) -> bool {
        self.handle.published().load().guarded
    }

    /// Asks what can be asked before the message is read. The caller is there for whoever proposes.
    pub(super) async fn enter(&self, method: Method, metadata: &mut Metadata) -> Result<(), Status> {
        if !self.handle.readiness().is_open() {
            Box::pin(self.wait_until_ready(method)).await?;
        }
        let request = match need(method) {
            Need::Nothing | Need::ByMessage => return Ok(()),
            Need::Honesty => Request::Open,
            Need::AnyUser => Request::AnyUser,
            Need::Root => Request::Root,
        };
        metadata.caller = self.permit(metadata, &request).await?;
        Ok(())
    }

    /// On whose behalf the request may be proposed; nobody's while authentication is off.
    pub(super) async fn permit(&self, metadata: &Metadata, request: &Request<'_>) -> Result<Option<Caller>, Error> {
        let caller = if self.is_guarded() {
            // Boxed, so that it is no part of the calls that do not need it.
            Box::pin(self.permit_guarded(metadata, request)).await
        } else {
            Ok(None)
        };
        let caller = caller.and_then(|caller| {
            self.rates.take(|| self.handle.read_view(), request, Instant::now())?;
            Ok(caller)
        });
        if let Some(record) = &metadata.record {
            record.asked(request, caller.as_ref().err().copied());
        }
        caller
    }

    async fn permit_guarded(&self, metadata: &Metadata, request: &Request<'_>) -> Result<Option<Caller>, Error> {
        let refusal = match self.judge(&self.handle.read_view(), metadata, request) {
            Ok(caller) => return self.counted(caller, request),
            Err(refusal) => refusal,
        };
        // Without a leader nobody knows better.
        if self.handle.status().leader.is_none() {
            return Err(refusal);
        }
        let view = self.handle.linearizable().await.map_err(|_| refusal)?;
        let caller = self.judge(&view, metadata, request)?;
        self.counted(caller, request)
    }

    /// Takes what may go on from the share of its user.
    fn counted(&self, caller: Option<Caller>, request: &Request<'_>) -> Result<Option<Caller>, Error> {
        if let Some(caller) = caller.as_ref().filter(|_| !matches!(request, Request::WriteLease(_))) {
            self.shares.take(&caller.user, Instant::now())?;
        }
        Ok(caller)
    }

    /// Begins a call of several steps, the last of which may come when its token has long ended: if it may have the first thing
    /// that it needs, who it is counts as shown. What it may do is asked at each step.
    pub(super) async fn begin(&self, mut metadata: Metadata, request: &Request<'_>) -> Result<Metadata, Error> {
        metadata.caller = self.permit(&metadata, request).await?;
        Ok(metadata)
    }

    /// The view to answer a read from, if the caller may read it.
    pub(super) async fn reading(
        &self,
        metadata: &Metadata,
        serializable: bool,
        request: &Request<'_>,
    ) -> Result<Arc<ReadView>, Error> {
        let view = self.readable(metadata, serializable, request).await;
        if let Some(record) = &metadata.record {
            record.asked(request, view.as_ref().err().copied());
        }
        view
    }

    async fn readable(
        &self,
        metadata: &Metadata,
        serializable: bool,
        request: &Request<'_>,
    ) -> Result<Arc<ReadView>, Error> {
        let view = if serializable { self.handle.read_view() } else { self.handle.linearizable().await? };
        if !view.guarded {
            return Ok(view);
        }
        if let Ok(caller) = self.judge(&view, metadata, request) {
            self.counted(caller, request)?;
            return Ok(view);
        }
        let view = if serializable { self.handle.linearizable().await? } else { view };
        let caller = self.judge(&view, metadata, request)?;
        self.counted(caller, request)?;
        Ok(view)
    }

    /// Whether the caller may have it in the state that the view shows.
    pub(super) fn judge(
        &self,
        view: &ReadView,
        metadata: &Metadata,
        request: &Request<'_>,
    ) -> Result<Option<Caller>, Error> {
        let caller = self.caller(view, metadata)?;
        if let Some(record) = &metadata.record {
            record.known(caller.as_ref());
        }
        state::authorize(&view.view, caller.as_ref(), request)?;
        super::check_rights::authorize(view, caller.as_ref(), request)?;
        Ok(caller)
    }

    /// The user that the call's token stands for. None: it shows none, or nobody needs one.
    ///
    /// Where that was found out when the call began, it is not asked for again: a call that waits may outlive the token that it
    /// came with. What the user may do is judged by the present revision all the same.
    fn caller(&self, view: &ReadView, metadata: &Metadata) -> Result<Option<Caller>, Error> {
        if let Some(known) = metadata.caller.as_ref().filter(|_| view.guarded) {
            return Ok(Some(Caller { auth_revision: auth::status(&view.view).revision, ..known.clone() }));
        }
        if !view.guarded {
            return Ok(None);
        }
        let Some(token) = &metadata.token else {
            // Who sends no token is who the certificate says; a wrong one is not made good by it.
            let auth_revision = auth::status(&view.view).revision;
            return Ok(metadata.certified.clone().map(|user| Caller { user, auth_revision }));
        };
        let token = token.as_bytes();
        let token = token.strip_prefix(b"Bearer ").unwrap_or(token);
        if let Some(jwt) = &self.jwt {
            return jwt.verify(token).map(Some).ok_or(Error::InvalidAuthToken);
        }
        let (hash, index) = tokens::parse(token).ok_or(Error::InvalidAuthToken)?;
        let issued = self.handle.use_token(&hash, index).ok_or(Error::InvalidAuthToken)?;
        let status = auth::status(&view.view);
        if !issued.holds(status, auth::user(&view.view, &issued.user).as_ref()) {
            return Err(Error::InvalidAuthToken);
        }
        Ok(Some(Caller { user: issued.user, auth_revision: status.revision }))
    }
}

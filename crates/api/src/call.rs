//! The pipeline that every call passes through: grpc-go's checks in grpc-go's order, metrics, audit, authorization,
//! the method's handler and the memory budget.
//!
//! A transport calls [`check_headers`], then [`Call::start`], and then [`Call::unary`] or [`Call::stream`]. A *nested* call has
//! no transport: another front end, such as Consul's, makes it as part of a request that was already admitted.
//!
//! Three values follow a call. Its `Ticket` collects the sender and the cost, its `Record` is the audit entry, and its `Tally`
//! reports both, with the metrics, when the call ends.
//!
//! A unary call goes from [`Call::unary`] to `Call::dispatch`, which authorizes it and runs the reads and writes of
//! keys and the lease reads itself. Every other method passes through three more functions:
//!
//! 1. `dispatch_boxed` boxes the future.
//! 2. `run_handler_within_memory` repeats a read whose reply does not fit the memory budget.
//! 3. `run_handler` calls the method's handler.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    rc::Rc,
    sync::atomic::Ordering,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_net::tls;
use conclave_node::maintenance::backup::{BackupFormat, LINEAGE_HEADER};
use conclave_state::{
    error::{Code, Error},
    memory::{Pool, UNCHARGED_BYTES},
    state,
};
use futures::Stream;
use http::{HeaderMap, HeaderValue, Request, StatusCode, header::CONTENT_TYPE, request::Parts};

use crate::{
    Api, ConnectionState, Method, Principal, Protocol, Shape,
    admission::ticket::Ticket,
    inspect,
    pipeline::{
        codec::{self, Encoded},
        metadata::{self, Metadata},
        method, metrics,
        readiness::{is_shed, reaches_leader},
        status::Status,
        streams::{Outgoing, Requests, Responses},
        tally::Tally,
    },
    policy::{
        audit::{self, Origin, Record},
        budget::MemoryWait,
        identification::Credential,
        pre_auth::AUTH_IS_OFF,
    },
    services::{
        admin, alarm, auth, cluster, downgrade, election, fenced_lock, handover, health, keep_alive, kv, lease,
        lineage, lock, maintenance, quotas,
        range::{self, Reply},
        range_stream, registry, snapshot, upgrade, watch, znode_edit, znodes,
    },
};

/// Returns whether the content type is gRPC. Any subtype is accepted and treated as protobuf.
#[must_use]
pub fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(CONTENT_TYPE)
        .and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"))
        .is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Returns whether a request opens a watch stream. Watchers are counted per connection, so the caller must add the
/// connection's [`conclave_state::watch::WatcherCount`] counter to the request's extensions.
#[must_use]
pub fn is_watch<B>(request: &Request<B>) -> bool {
    matches!(request.uri().path(), "/etcdserverpb.Watch/Watch" | "/conclave.v1.Watch/Watch")
}

/// Request extension with the time at which a request's headers arrived. It is for a transport that reads the body
/// before it calls [`Call::start`], as the JSON gateway does. Without it, a call's age counts from [`Call::start`].
#[derive(Clone, Copy, Debug)]
pub struct ReceivedAt(pub Instant);

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    /// A client's own call.
    Direct,
    /// Part of another front end's request.
    Nested,
}

/// A call that has passed the checks of its metadata. It counts as cancelled if it is dropped before it ends.
pub struct Call {
    api: Rc<Api>,
    method: Method,
    metadata: Metadata,
    /// The state that all calls of the connection share: the writes in flight, the client's address and the
    /// *backlog*, which is the charged bytes that only the client can free.
    connection: ConnectionState,
    /// `None` once a streamed response has taken it over.
    tally: Option<Tally>,
    /// When the headers arrived, which is before any wait for the memory of the message.
    received_at: Instant,
}

impl Call {
    /// Starts a call that [`check_headers`] accepted.
    ///
    /// # Errors
    /// Fails if the metadata is invalid, or if this member cannot serve the method now.
    pub fn start(api: Rc<Api>, method: Method, parts: &Parts, connection: ConnectionState) -> Result<Self, Status> {
        // The JSON gateway and the console mark their requests with this extension. The default is gRPC.
        let protocol = parts.extensions.get::<Protocol>().copied().unwrap_or_default();
        let ticket = Ticket::new(protocol, connection.origin().or_else(|| Origin::of(parts)));
        Self::record_and_check(api, method, parts, connection, Rc::new(ticket), CallKind::Direct)
    }

    /// Starts a call that is part of a request which another front end has admitted for `principal`.
    ///
    /// A sign of life keeps a lease, session or health check alive, and is exempt from rate limits.
    pub(crate) fn nested(
        api: Rc<Api>,
        method: Method,
        ticket: &Rc<Ticket>,
        principal: &Principal,
        is_sign_of_life: bool,
    ) -> Result<Self, Status> {
        let (empty_parts, ()) = Request::new(()).into_parts();
        let mut call = Self::record_and_check(
            api,
            method,
            &empty_parts,
            ConnectionState::default(),
            Rc::clone(ticket),
            CallKind::Nested,
        )?;
        call.metadata.caller = principal.caller().cloned();
        if let Some(user) = principal.bound_user() {
            call.metadata.credential = Credential::IssuedToken(user).into();
        }
        call.metadata.is_sign_of_life = is_sign_of_life;
        Ok(call)
    }

    /// Gives a Registry method a change that is already validated, so that it does not parse one from its message.
    pub(crate) fn set_registry_write(&mut self, write: conclave_registry::Write, node: Option<Box<str>>) {
        self.metadata.registry_node = node;
        self.metadata.registry_write = Some(Box::new(write));
    }

    /// Records the start of the call, and then checks it, so that a rejected call is counted and audited too.
    #[inline]
    fn record_and_check(
        api: Rc<Api>,
        method: Method,
        parts: &Parts,
        connection: ConnectionState,
        ticket: Rc<Ticket>,
        kind: CallKind,
    ) -> Result<Self, Status> {
        let origin = ticket.sender().origin;
        let record = Record::begin(&api, method, origin);
        let span = api
            .traces
            .as_ref()
            .and_then(|traces| traces.begin((method.service(), method.name()), &parts.headers, origin));
        metrics::record_start(&api.calls, method, &parts.headers);

        // The cost of a nested call is reported with the request that it is part of.
        let is_nested = kind == CallKind::Nested;
        let ticket_to_report = if is_nested { None } else { Some(Rc::clone(&ticket)) };
        let mut tally = Tally::start(&api, method, ticket_to_report, record.clone(), span);

        let mut metadata = api.check_call(method, parts, record).inspect_err(|status| tally.end(Err(status)))?;
        // A nested call without a caller must stay without one, or another front end would get the anonymous user.
        if !is_nested {
            metadata.anonymous = api.begin_anonymous_call(method, &metadata, ticket.sender(), &parts.headers);
        }
        metadata.connection_state = Some(connection.clone());
        metadata.ticket = Some(ticket);
        metadata.is_nested = is_nested;
        let received_at = parts.extensions.get::<ReceivedAt>().map_or(tally.started, |received| received.0);
        Ok(Self { api, method, metadata, connection, tally: Some(tally), received_at })
    }

    /// Runs a unary method, once. The caller applies the deadline ([`within`]), which also covers receiving the request.
    ///
    /// # Errors
    /// Returns the status with which the call ended.
    pub async fn unary(&mut self, message: Bytes) -> Result<Responses, Status> {
        if let Some(tally) = &self.tally {
            tally.received(message.len());
        }
        if let Some(record) = &self.metadata.audit_record {
            record.record_request(&message);
        }
        self.check_not_overtaken(&message).inspect_err(|status| self.fail(status))?;

        // Each poll is measured separately, so that the time spent waiting does not count as work.
        let reply = {
            let mut handler = pin!(Self::dispatch(&self.api, self.method, message, &mut self.metadata));
            poll_fn(|cx| Tally::measure(self.tally.as_ref(), || handler.as_mut().poll(cx))).await
        };
        reply.and_then(|reply| self.respond(reply)).inspect_err(|status| self.fail(status))
    }

    /// Rejects a write if this member was cut off from the cluster between the call's headers and its message.
    ///
    /// For example, a large put waits for memory during a partition. Its client gives up, unnoticed by this member,
    /// and writes a newer value through another member. If the put were proposed after the partition, it would
    /// replace that newer value.
    fn check_not_overtaken(&self, message: &Bytes) -> Result<(), Status> {
        // `audit::is_read` treats a method that it does not list as a write, which is the safe default here too. It may
        // decode the message, so it comes last. Range is exempted first, which saves reading the clock.
        let is_overtaken_write = self.method != Method::Range
            && self.api.handle.may_be_overtaken(self.received_at.elapsed())
            && !audit::is_read(self.method, message);
        if is_overtaken_write { Err(Error::NoLeader.into()) } else { Ok(()) }
    }

    /// Authorizes the method, and runs its handler. The handler consumes `metadata`, which is left empty.
    async fn dispatch(api: &Rc<Api>, method: Method, message: Bytes, metadata: &mut Metadata) -> Result<Reply, Status> {
        let mut metadata = std::mem::take(metadata);
        api.authorize_method(method, &mut metadata).await?;
        api.count_keyless_call(method, &metadata);

        match method {
            Method::Range => range::range(api, message, metadata).await,
            Method::Put => kv::put(api, message, metadata).await.map(Reply::from),
            Method::DeleteRange => kv::delete_range(api, message, metadata).await.map(Reply::from),
            Method::Txn => kv::txn(api, message, metadata).await.map(Reply::Complete),
            Method::LeaseTimeToLive => Box::pin(lease::time_to_live(api, message, metadata)).await.map(Reply::Complete),
            Method::LeaseLeases => Box::pin(lease::leases(api, message, metadata)).await.map(Reply::Complete),
            _ => api.dispatch_boxed(method, message, metadata).await.map(Reply::Complete),
        }
    }

    /// Charges a unary reply to the memory budget, and turns it into the parts that the transport sends.
    fn respond(&mut self, reply: Reply) -> Result<Responses, Status> {
        let new_output = || Outgoing::new(&self.api.memory, self.connection.backlog());
        let reply = match reply {
            Reply::Complete(reply) => self.api.charge_reply(self.method, reply, self.connection.backlog())?,
            // This range is read while it is sent, so the call ends only with its stream, which takes the tally.
            Reply::Large(range) => {
                let api = Rc::clone(&self.api);
                return Ok(Responses::run(self.tally.take(), new_output(), |out| async move {
                    range.send(&api, &out).await
                }));
            }
        };

        if let Some(tally) = &mut self.tally {
            tally.sent(reply.len());
            tally.end(Ok(()));
        }
        Ok(match reply.into_small() {
            Ok(message) => Responses::from(message),
            // A long reply goes out in chunks. The call has already been counted, so this stream needs no tally.
            Err(reply) => Responses::run(None, new_output(), |out| async move {
                out.send_encoded(reply).await;
                Ok(())
            }),
        })
    }

    /// Records that the call failed, unless it has already ended.
    pub fn fail(&mut self, status: &Status) {
        if let Some(tally) = &mut self.tally {
            tally.end(Err(status));
        }
    }

    /// Returns the metadata to send before the first response of a stream.
    pub async fn response_metadata(&self) -> HeaderMap {
        let mut headers = HeaderMap::new();
        if self.method == Method::AdminArchive
            && let Some(lineage) = lineage::header(&self.api).await
        {
            headers.insert(LINEAGE_HEADER, lineage);
        }
        headers
    }

    /// Runs a streaming method. Its handler advances only while the responses are polled.
    #[must_use]
    pub fn stream(
        self,
        requests: Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>,
        deadline: Option<Duration>,
    ) -> Responses {
        let Self { api, method, metadata, connection, tally, .. } = self;
        let requests = Requests::new(requests, &api.calls, method);
        // Each future that it passes through would keep room for it, for as long as the stream is open.
        let metadata = Box::new(metadata);
        Responses::run(tally, Outgoing::new(&api.memory, connection.backlog()), |out| async move {
            let interrupted = stopped_or_leaderless(api.signals.clone(), metadata.require_leader);
            let is_shed = is_shed(method, &metadata);
            let handler = pin!(api.dispatch_stream(method, requests, metadata, &out));
            tokio::select! {
                biased;
                status = api.until_sessions_must_move(), if is_shed => Err(status),
                outcome = within(deadline, handler) => outcome,
                status = interrupted => Err(status),
                // This member's state has turned out to be wrong or too old.
                status = api.until_streams_must_end() => Err(status),
            }
        })
    }
}

impl Api {
    /// Runs the checks that etcd's interceptors make before a handler.
    fn check_call(&self, method: Method, parts: &Parts, record: Option<Rc<Record>>) -> Result<Metadata, Status> {
        // This is `None` without TLS. With TLS, it holds the client's verified certificate, if the client sent one.
        let tls_client = parts.extensions.get::<tls::PresentedCertificate>();
        // The certificate stands for a user only with `--client-cert-auth`.
        let certificate_user = tls_client.and_then(tls::PresentedCertificate::user).map(str::to_owned);
        // The transport adds this extension only to watch requests (`is_watch`).
        let watcher_count = parts.extensions.get().cloned();
        // With `--pre-auth-users` or `--client-cert-optional`, some clients are served only while authentication is on.
        let is_served_only_with_auth = !self.limits.pre_auth.admits(tls_client);
        let metadata = Metadata {
            is_sign_of_life: method == Method::RegistrySetCheck,
            is_for_services: method.is_registry(),
            is_etcd_api: method.is_etcd_api(),
            // A unary call counts once towards its user's rate limit, however often it is authorized.
            charges_rate_once: method.shape() == Shape::Unary,
            certificate_user,
            needs_auth: is_served_only_with_auth,
            watcher_count,
            audit_record: record,
            ..Metadata::read(&parts.headers)?
        };
        if let Some(record) = &metadata.audit_record {
            record.record_credentials(&metadata);
        }

        let is_health_check = matches!(method, Method::HealthCheck | Method::HealthWatch | Method::HealthList);
        if is_served_only_with_auth && !self.is_auth_enabled() && !is_health_check {
            return Err(AUTH_IS_OFF);
        }
        if let Some(encoding) = parts.headers.get("grpc-encoding")
            && !matches!(encoding.as_bytes(), b"" | b"identity" | b"gzip")
        {
            return Err(codec::no_decompressor(&String::from_utf8_lossy(encoding.as_bytes())));
        }

        let status = self.handle.status();
        let is_about_this_member = matches!(
            method,
            Method::AdminInfo | Method::AdminDrain | Method::AdminCertificates | Method::InspectOverview
        );
        // A learner, unless it is a read replica, serves only these methods. Range's handler rejects linearizable reads.
        let is_served_by_learner = is_about_this_member
            || matches!(method, Method::Status | Method::Range | Method::Snapshot | Method::AdminArchive);
        // A removed member has no vote and soon no leader, but etcd's clients give up on both errors. Its readiness
        // refuses the call instead, with an error that they retry.
        let is_removed = || self.handle.readiness().get().is_removed;
        if !status.serves_clients() && !is_served_by_learner && !is_removed() {
            return Err(Error::NotSupportedForLearner.into());
        }
        if self.handle.is_draining() && !is_about_this_member && metadata.moves_on_drain() {
            return Err(Error::Stopped.into());
        }
        // etcd's client logs in again as soon as the shutdown ends its watch. The token would not outlast the restart,
        // and the client gives up a watch whose new token is refused.
        if method == Method::Authenticate && *self.signals.stopping.borrow() {
            return Err(Status::new(Code::Unavailable, "conclave: the member is stopping"));
        }
        // Clients choose their member with a health check, so for that the leader must also be within reach. Other
        // calls wait for the connection, because etcd's client gives up its leases on this error.
        let has_leader = match method {
            Method::HealthCheck => reaches_leader(&self.handle),
            _ => status.leader.is_some(),
        };
        if metadata.require_leader && !has_leader && !is_removed() {
            return Err(self.refusal_without_leader(method));
        }
        Ok(metadata)
    }

    /// etcd accepts no client before it has found a leader. Its clients end their watches on `NoLeader`, so a starting
    /// member gives them an error that they retry.
    fn refusal_without_leader(&self, method: Method) -> Status {
        const STARTING: Status =
            Status::new(Code::Unavailable, "conclave: the member is starting, and has found no leader yet");

        let is_starting = self.signals.awaits_first_leader.load(Ordering::Relaxed);
        if is_starting && method != Method::HealthCheck { STARTING } else { Error::NoLeader.into() }
    }

    /// Runs a unary method that [`Call::dispatch`] does not list.
    ///
    /// Returns a trait object, so that these methods enlarge neither the future of frequent ones nor each caller's code.
    fn dispatch_boxed<'a>(
        self: &'a Rc<Self>,
        method: Method,
        message: Bytes,
        metadata: Metadata,
    ) -> Pin<Box<dyn Future<Output = Result<Encoded, Status>> + 'a>> {
        if !matches!(method, Method::Lock | Method::Campaign | Method::LockAcquire) {
            return Box::pin(self.run_handler_within_memory(method, message, metadata));
        }

        // These calls wait without a limit, for a grant that this member may no longer be able to see.
        let is_shed = is_shed(method, &metadata);
        Box::pin(async move {
            tokio::select! {
                biased;
                status = self.until_sessions_must_move(), if is_shed => Err(status),
                status = self.until_streams_must_end(), if !is_shed => Err(status),
                reply = self.run_handler_within_memory(method, message, metadata) => reply,
            }
        })
    }

    /// Runs the handler. If a read's reply does not fit the budget, drops the reply, waits for memory and reads again.
    async fn run_handler_within_memory(
        self: &Rc<Self>,
        method: Method,
        message: Bytes,
        metadata: Metadata,
    ) -> Result<Encoded, Status> {
        let mut wait = MemoryWait::new(self);
        loop {
            let reply = self.run_handler(method, message.clone(), metadata.clone()).await?;
            // A small reply needs no charge. A write must not run again, so `Call::respond` charges its reply or fails.
            if reply.len() <= UNCHARGED_BYTES || !audit::is_read(method, &message) {
                return Ok(reply.into());
            }

            codec::check_length(reply.len())?;
            match self.memory.charge(Pool::Replies, reply.len()) {
                Ok(charge) => return Ok(Encoded::from(reply).with_charge(Some(charge))),
                Err(exhausted) => {
                    drop(reply);
                    wait.until_free(exhausted).await?;
                }
            }
        }
    }

    async fn run_handler(self: &Rc<Self>, method: Method, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
        match method {
            Method::Compact => kv::compact(self, message, metadata).await,
            Method::LeaseGrant => lease::grant(self, message, metadata).await,
            Method::LeaseRevoke => lease::revoke(self, message, metadata).await,
            Method::Status => maintenance::status(self, message),
            Method::Alarm => alarm::alarm(self, message, metadata).await,
            Method::Defragment => maintenance::defragment(self, message).await,
            Method::Hash => maintenance::hash(self, message).await,
            Method::Downgrade => downgrade::downgrade(self, message, metadata).await,
            Method::HashKv => maintenance::hash_kv(self, message).await,
            Method::MoveLeader => maintenance::move_leader(self, message).await,
            Method::MemberList => cluster::member_list(self, message).await,
            Method::MemberAdd => cluster::member_add(self, message, metadata).await,
            Method::MemberRemove => cluster::member_remove(self, message, metadata).await,
            Method::MemberUpdate => cluster::member_update(self, message, metadata).await,
            Method::MemberPromote => cluster::member_promote(self, message, metadata).await,
            Method::AdminProgress => admin::progress(self, message),
            Method::AdminCanRemove => admin::can_remove(self, message),
            Method::AdminCanStop => admin::can_stop(self, message),
            Method::AdminReplace => admin::replace(self, message, metadata).await,
            Method::AdminAddReadReplica => cluster::add_read_replica(self, message, metadata).await,
            Method::AdminReadReplicas => cluster::read_replicas(self, message).await,
            Method::AdminInfo => admin::info(self, message, &metadata),
            Method::AdminFinalizeUpgrade => upgrade::finalize(self, message).await,
            Method::AdminDrain => admin::drain(self, message).await,
            Method::AdminCertificates => admin::certificates(self, message),
            Method::AdminSetQuota => quotas::set(self, message, metadata).await,
            Method::AdminSetStorageQuota => quotas::set_storage(self, message, metadata).await,
            Method::AdminQuotas => quotas::list(self, message).await,
            Method::AdminUserOptions => auth::user_options(self, message).await,
            Method::AdminEditZnode => znode_edit::edit(self, message).await,
            Method::AdminZnodes => znodes::browse(self, message).await,
            Method::AdminImportZnodes => znodes::import(self, message, metadata).await,
            Method::AdminLog => snapshot::log(self, message).await,
            Method::AdminHandOver => Box::pin(handover::hand_over(self, message, metadata)).await,
            Method::PutNumbered => kv::put_numbered(self, message, metadata).await,
            Method::LockAcquire => fenced_lock::acquire(self, message, metadata).await,
            Method::LockRelease => fenced_lock::release(self, message, metadata).await,
            Method::Lock => lock::lock(self, message, metadata).await,
            Method::Unlock => lock::unlock(self, message, metadata).await,
            Method::Campaign => election::campaign(self, message, metadata).await,
            Method::Proclaim => election::proclaim(self, message, metadata).await,
            Method::Leader => election::leader(self, message, metadata).await,
            Method::Resign => election::resign(self, message, metadata).await,
            Method::InspectOverview => inspect::overview::overview(self, message, metadata).await,
            Method::InspectListKeys => inspect::keys::list(self, message, metadata).await,
            Method::InspectListDeletions => inspect::deletions::list(self, message, metadata).await,
            Method::InspectListLeases => inspect::leases::list(self, message, metadata).await,
            Method::InspectListLocks => inspect::locks::list(self, message, metadata).await,
            Method::InspectListZnodeLocks => inspect::znode_locks::list(self, message).await,
            Method::InspectActivity => inspect::activity::report(self, message).await,
            Method::InspectTimeline => Box::pin(inspect::timeline::timeline(self, message, metadata)).await,
            Method::InspectListTimelines => Box::pin(inspect::timeline::list(self, message, metadata)).await,
            Method::InspectRevisionTimes => Box::pin(inspect::timeline::revision_times(self, message, metadata)).await,
            Method::InspectRevisionAt => Box::pin(inspect::timeline::revision_at(self, message, metadata)).await,
            Method::HealthCheck => health::check(self, message),
            Method::HealthList => health::list(self, message),
            _ if method.is_registry() => registry::call(self, method, message, metadata).await,
            // The only unary methods left are those of the Auth service.
            other => auth::call(self, other, message, metadata).await,
        }
    }

    /// Authorizes a streaming method, and runs its handler.
    async fn dispatch_stream(
        self: &Rc<Self>,
        method: Method,
        messages: Requests,
        mut metadata: Box<Metadata>,
        out: &Outgoing,
    ) -> Result<(), Status> {
        // Without the boxes, every open stream would take the memory of its largest step, or of the largest handler.
        Box::pin(self.authorize_method(method, &mut metadata)).await?;

        match method {
            Method::Watch => Box::pin(watch::watch(self, messages, &metadata, out, watch::decode_etcd_request)).await,
            Method::WatchMany => {
                Box::pin(watch::watch(self, messages, &metadata, out, watch::decode_multi_range_request)).await
            }
            Method::LeaseKeepAlive => Box::pin(keep_alive::serve(self, messages, metadata, out)).await,
            Method::LockSession => Box::pin(crate::lock_session::run(self, messages, metadata, out)).await,
            Method::RangeStream => Box::pin(range_stream::range_stream(self, messages, metadata, out)).await,
            Method::Snapshot | Method::AdminArchive => {
                let format = if method == Method::Snapshot { BackupFormat::Etcd } else { BackupFormat::Snapshot };
                let backup = snapshot::stream(self, format, metadata.origin(), messages, out);
                Box::pin(self.while_permitted(&metadata, &state::Request::Root, backup)).await
            }
            Method::Observe => Box::pin(election::observe(self, messages, &metadata, out)).await,
            Method::Reflection | Method::ReflectionAlpha => {
                Box::pin(crate::services::reflection::serve(messages, out)).await
            }
            Method::HealthWatch => Box::pin(health::watch(self, messages, out)).await,
            other => Err(Status::not_built(&format!("{}/{}", other.service(), other.name()))),
        }
    }
}

/// Completes when the member stops or, with `require_leader`, has been without a leader for too long.
async fn stopped_or_leaderless(signals: crate::Signals, require_leader: bool) -> Status {
    let crate::Signals { mut leader_lost, mut stopping, .. } = signals;
    tokio::select! {
        biased;
        // A dropped sender means that the member has stopped.
        _ = stopping.wait_for(|stopping| *stopping) => Error::Stopped.into(),
        // This sender is dropped earlier, while the member still serves. etcd's client would give up on `NoLeader`.
        Ok(_) = leader_lost.wait_for(|lost| *lost), if require_leader => Error::NoLeader.into(),
    }
}

/// Runs `work` with an optional deadline. The caller pins `work`, because a future that is passed by value takes up
/// its space twice in the enclosing future.
///
/// # Errors
/// Returns the error of `work`, or `DeadlineExceeded`.
pub async fn within<T>(
    deadline: Option<Duration>,
    work: Pin<&mut impl Future<Output = Result<T, Status>>>,
) -> Result<T, Status> {
    match deadline {
        None => work.await,
        // The timer is armed only when the work does not end at its first poll.
        Some(deadline) => tokio::time::timeout(deadline, work)
            .await
            .unwrap_or(Err(Status::new(Code::DeadlineExceeded, "context deadline exceeded"))),
    }
}

/// Checks a request's headers as grpc-go does, and returns its method and timeout.
///
/// # Errors
/// Returns the HTTP status and the gRPC status of the first check that fails.
pub fn check_headers(parts: &Parts) -> Result<(Method, Option<Duration>), (StatusCode, Status)> {
    if !is_grpc(&parts.headers) {
        let content_type = parts.headers.get(CONTENT_TYPE).map_or(&b""[..], HeaderValue::as_bytes);
        let text = format!("invalid gRPC request content-type {:?}", String::from_utf8_lossy(content_type));
        return Err((StatusCode::UNSUPPORTED_MEDIA_TYPE, Status::with(Code::InvalidArgument, text)));
    }

    let deadline = match parts.headers.get("grpc-timeout") {
        None => None,
        Some(value) => {
            let value = String::from_utf8_lossy(value.as_bytes());
            Some(metadata::timeout(&value).map_err(|reason| {
                (StatusCode::BAD_REQUEST, Status::with(Code::Internal, format!("malformed grpc-timeout: {reason}")))
            })?)
        }
    };

    if parts.method != http::Method::POST {
        let text = format!("Received a HEADERS frame with :method {:?} which should be POST", parts.method.as_str());
        return Err((StatusCode::METHOD_NOT_ALLOWED, Status::with(Code::Internal, text)));
    }
    let method = method::lookup(parts.uri.path()).map_err(|status| (StatusCode::OK, status))?;
    Ok((method, deadline))
}

//! Sends a command's requests: connects, logs in, and retries until a request succeeds, is rejected or times out.
//!
//! Commands reach `Client::call` through the `rpc!` macro. A request that fails gives a `Fault`, which the command can
//! inspect. To end the command, the fault is converted to a `Failure`: the message, hints and exit code for the user.

use std::{
    error::Error as _,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use conclave_client::{
    failover::Connection,
    status::{is_cut, server_code},
};
use conclave_wire::etcdserverpb::{self as pb, auth_client::AuthClient};
use prost::Message;
use tonic::{Code, Request, Response, Status, metadata::AsciiMetadataValue, transport::Channel};

use super::{Client, CredentialFile, Credentials, MAX_ATTEMPTS, PasswordFile, balancer};
use crate::{
    failure::{Failure, code},
    print::{escaped, warn},
    server_error::{Kind, ServerError},
};

/// Initial delay after no endpoint could be connected to. Doubles up to `MAX_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const MAX_PAUSE: Duration = Duration::from_secs(1);
/// Delay before a request is sent again, to the next endpoint.
const RESEND_PAUSE: Duration = Duration::from_millis(25);
/// How long a broken stream waits for a healthy member, before it tries any member and reports why that fails.
const REPLACEMENT_WAIT: Duration = Duration::from_secs(3);
/// Further delay after a refused login, because each one costs the member a slow password check.
const REFUSED_LOGIN_PAUSE: Duration = Duration::from_secs(1);
/// The version of the API that this client was written for; etcd logs and counts it.
const API_VERSION: &str = "3.7";

/// Whether a request with an unknown outcome may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Repeat {
    /// Repeating it is harmless.
    Yes,
    No,
}

/// A command's deadline, or `None` if it runs until stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Deadline(Option<Instant>);

impl Deadline {
    pub(crate) const NEVER: Self = Self(None);

    pub(crate) fn after(time: Duration) -> Self {
        Self(Instant::now().checked_add(time))
    }

    fn remaining(self) -> Option<Duration> {
        self.0.map(|end| end.saturating_duration_since(Instant::now()))
    }

    pub(crate) fn has_expired(self) -> bool {
        self.remaining().is_some_and(|remaining| remaining.is_zero())
    }

    /// Runs `future`, or returns `None` at the deadline.
    pub(crate) async fn limit<T>(self, future: impl Future<Output = T>) -> Option<T> {
        match self.remaining() {
            Some(remaining) => tokio::time::timeout(remaining, future).await.ok(),
            None => Some(future.await),
        }
    }
}

/// A failed attempt to connect to an endpoint and log in.
#[derive(Clone, Debug)]
pub(crate) struct ConnectError {
    endpoint: String,
    reason: String,
}

/// Why a request failed.
#[derive(Debug)]
pub(crate) enum Fault {
    /// An error from the server or an established connection.
    Status(Status),
    /// Authentication failed.
    Login(Status),
    /// The deadline passed. `connect_error` is set if that happened after a failed attempt to connect.
    Deadline { connect_error: Option<ConnectError> },
    /// Rejected locally, before sending.
    Rejected(String),
}

impl From<conclave_client::Error> for Fault {
    fn from(error: conclave_client::Error) -> Self {
        use conclave_client::Error;
        match error {
            Error::Unreachable { endpoint, why } => {
                Self::Deadline { connect_error: Some(ConnectError { endpoint, reason: why }) }
            }
            Error::Deadline => Self::Deadline { connect_error: None },
            Error::Login(text) => Self::Login(Status::invalid_argument(text)),
            Error::Refused { code, text } => Self::Status(Status::new(code, text)),
            Error::Compacted => Self::Status(Status::out_of_range(Kind::Compacted.text())),
            other => Self::Rejected(other.to_string()),
        }
    }
}

/// Uses the default exit code. Some commands choose another.
impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        fault.failure(code::ERROR)
    }
}

impl ServerError for Fault {
    fn reply(&self) -> Option<(Code, &str)> {
        match self {
            Self::Status(status) | Self::Login(status) => status.reply(),
            Self::Deadline { .. } | Self::Rejected(_) => None,
        }
    }
}

impl Fault {
    /// Returns the message that etcd's client would print.
    pub(crate) fn text(&self) -> String {
        match self {
            Self::Status(status) | Self::Login(status) => status_text(status),
            Self::Deadline { .. } => "context deadline exceeded".to_owned(),
            Self::Rejected(text) => text.clone(),
        }
    }

    /// Returns a short reason, for lists.
    pub(crate) fn reason(&self) -> String {
        match self {
            Self::Deadline { connect_error: Some(ConnectError { reason, .. }) } => reason.clone(),
            Self::Deadline { connect_error: None } => "timed out waiting for a response".to_owned(),
            other => other.text(),
        }
    }

    pub(crate) fn failure(&self, code: i32) -> Failure {
        // etcdctl treats a failed login as a connection error.
        let code = if matches!(self, Self::Login(_)) { code::BAD_CONNECTION } else { code };
        let mut failure = Failure::new(code, self.text()).retryable(self.is_retryable());
        failure.is_refused_login = self.is_refused_login();
        match self {
            Self::Deadline { connect_error: Some(ConnectError { endpoint, reason }) } => {
                failure.cause = Some(format!("{endpoint}: {reason}"));
                failure.hint(format!(
                    "No response from {endpoint}: {reason}. Check that a member is running there. Set the address with \
                     --endpoints (default 127.0.0.1:2379), and the timeout with --command-timeout."
                ))
            }
            Self::Deadline { connect_error: None } => failure.hint(
                "A member accepted the request but did not respond in time; a write may still have been applied. \
                 Check `conclavectl status`, or raise --command-timeout.",
            ),
            Self::Status(status) | Self::Login(status) => failure.caused_by(status),
            Self::Rejected(_) => failure,
        }
    }

    /// Prefers an earlier TLS alert, which names the cause, to a fault without a response.
    fn or_alert(self, alert: Option<Status>) -> Self {
        let has_no_response = match &self {
            Self::Deadline { .. } => true,
            Self::Status(status) => is_transport_failure(status),
            Self::Login(_) | Self::Rejected(_) => false,
        };
        alert.filter(|_| has_no_response).map_or(self, Self::Status)
    }

    /// Whether the cluster refused the password, or the token that it had just given for it.
    pub(super) fn is_refused_login(&self) -> bool {
        match self {
            Self::Login(_) => true,
            Self::Status(status) => status.code() == Code::Unauthenticated,
            Self::Deadline { .. } | Self::Rejected(_) => false,
        }
    }

    /// Whether a long-running command can continue with a new session.
    fn is_retryable(&self) -> bool {
        const TRANSIENT_ERRORS: [Kind; 4] =
            [Kind::RequestTooManyRequests, Kind::LeaseNotFound, Kind::SessionExpired, Kind::ElectionNotLeader];
        // Go's own error, which etcd's lock services return with the code `Unknown` when the member stops.
        const CANCELLED: &str = "context canceled";
        match self {
            Self::Deadline { .. } => true,
            Self::Status(status) => {
                self.is_unavailable() || status.is_any(&TRANSIENT_ERRORS) || status.message() == CANCELLED
            }
            Self::Login(_) | Self::Rejected(_) => false,
        }
    }

    /// Whether the member or the connection failed, so that another member may succeed.
    pub(crate) fn is_unavailable(&self) -> bool {
        let Self::Status(status) = self else { return false };
        matches!(server_code(status), Code::Unavailable | Code::Internal) || is_transport_failure(status)
    }
}

/// Formats a status: etcd's errors as bare text, others with their code.
pub(crate) fn status_text(status: &Status) -> String {
    let code = status.code();
    let message = status.message();
    if is_transport_failure(status) || is_cut(status) {
        return format!("rpc error: code = Unavailable desc = {}", transport_failure_text(status));
    }
    // etcd's client prints bare text only for the errors in its table, which lacks this one.
    if message.starts_with("etcdserver: ") && message != "etcdserver: request timed out, leader transfer took too long"
    {
        return message.to_owned();
    }
    let name = match code {
        Code::Cancelled => "Canceled".to_owned(),
        other => format!("{other:?}"),
    };
    format!("rpc error: code = {name} desc = {message}")
}

/// Returns whether the status is a transport failure rather than a server response. Only a status that tonic created
/// from a local error has a source.
fn is_transport_failure(status: &Status) -> bool {
    // `OutOfRange` is tonic's code for a message above the size limit, which says nothing about the connection.
    status.source().is_some() && status.code() != Code::OutOfRange
}

/// Whether to leave this endpoint. Unlike [`Fault::is_unavailable`], this excludes a server's `Internal` errors.
fn is_member_down(status: &Status) -> bool {
    is_transport_failure(status) || server_code(status) == Code::Unavailable
}

/// Whether the member refused the handshake. With TLS 1.3, that fails the first request and not the dial. HTTP/2 keeps
/// only the error's text.
fn is_tls_alert(text: &str) -> bool {
    text.contains("received fatal alert")
}

/// Describes the failure by its innermost cause.
fn transport_failure_text(status: &Status) -> String {
    let mut text = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        text = error.to_string();
        cause = error.source();
    }
    format!("connection lost: {text}")
}

fn ascii(token: String) -> Result<AsciiMetadataValue, Fault> {
    token.try_into().map_err(|_| Fault::Rejected("the token is not ASCII".to_owned()))
}

/// Whether a login failed for a reason other than its credentials.
fn is_down_or_busy(status: &Status) -> bool {
    is_member_down(status) || status.is(Kind::RequestTooManyRequests)
}

/// Logs in with the newest of the file's values that the member accepts.
async fn try_newest_first<T, F>(file: &CredentialFile, log_in: impl Fn(String) -> F) -> Result<T, Fault>
where
    F: Future<Output = Result<T, Fault>>,
{
    let mut candidates = file.candidates().into_iter();
    let mut value = candidates.next().unwrap_or_default();
    loop {
        match (log_in(value.clone()).await, candidates.next()) {
            (Err(Fault::Login(status)), Some(next)) if !is_down_or_busy(&status) => value = next,
            (outcome, _) => return outcome.inspect(|_| file.record_accepted(value)),
        }
    }
}

/// The outcome of one attempt to connect and log in.
enum ConnectAttempt {
    Connected,
    /// A transient failure.
    Failed(ConnectError),
}

impl Client {
    /// Sends a request, connecting first if needed. A failed attempt has one of three results:
    ///
    /// - If the auth token was stale, the client logs in again and resends. This includes writes, because the member
    ///   has rejected the request.
    /// - If the member or the connection failed, the client moves to the next endpoint. It resends only with
    ///   `Repeat::Yes`, because the request may have been applied.
    /// - Any other error is returned.
    pub(crate) async fn call<T, R>(
        &mut self,
        repeat: Repeat,
        deadline: Deadline,
        message: T,
        mut send: impl AsyncFnMut(Channel, Request<T>) -> Result<Response<R>, Status>,
    ) -> Result<R, Fault>
    where
        T: Message + Clone,
    {
        self.check_size(message.encoded_len())?;

        let deadline = self.look_up(deadline).await;
        let mut attempt = 0;
        let mut has_renewed_token = false;
        let mut alert = None;
        let fault = loop {
            attempt += 1;
            let channel = match self.connected(deadline).await {
                Ok(channel) => channel,
                Err(fault) => break fault,
            };
            let request = self.request(message.clone(), deadline);
            let response = send(channel, request);
            let response =
                async { if repeat == Repeat::Yes { self.with_failover(response).await } else { response.await } };
            let Some(reply) = deadline.limit(response).await else {
                self.disconnect();
                break Fault::Deadline { connect_error: None };
            };
            let status = match reply {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => status,
            };

            let endpoint = self.endpoint().to_owned();
            self.debug(|| format!("{endpoint}: attempt {attempt}: {}", status_text(&status)));
            // The request carries the deadline too, so gRPC may report the timeout before `limit` does.
            if deadline.has_expired() && matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) {
                break Fault::Deadline { connect_error: None };
            }
            // The token is stale. Dropping the token and the connection makes `connected` log in again. If the new token
            // is rejected too, another login would not help, so the error is returned below.
            if !has_renewed_token && self.can_reauthenticate(&status) {
                self.token = None;
                self.replacement = self.connection.take();
                has_renewed_token = true;
                continue;
            }
            // A later attempt goes to another endpoint, which may need another login.
            has_renewed_token = false;

            if is_member_down(&status) {
                self.disconnect();
            }
            let should_retry = repeat == Repeat::Yes && is_member_down(&status);
            if !should_retry || attempt >= MAX_ATTEMPTS || deadline.has_expired() {
                break Fault::Status(status);
            }
            if is_tls_alert(&status_text(&status)) {
                alert = Some(status);
            }
            tokio::time::sleep(RESEND_PAUSE).await;
        };
        Err(fault.or_alert(alert))
    }

    fn check_size(&self, size: usize) -> Result<(), Fault> {
        if size > self.config.max_send {
            let status = format!("trying to send message larger than max ({size} vs. {})", self.config.max_send);
            return Err(Fault::Status(Status::resource_exhausted(status)));
        }
        Ok(())
    }

    /// Looks up the endpoints' names if there is no connection. That has its own limit, so this postpones `deadline` by
    /// the time that it took.
    pub(crate) async fn look_up(&self, deadline: Deadline) -> Deadline {
        if self.connection.is_some() {
            return deadline;
        }
        let remaining = deadline.remaining();
        self.route.look_up().await;
        remaining.map_or(Deadline::NEVER, Deadline::after)
    }

    /// Waits for a response on the current connection, and meanwhile probes the member's health.
    ///
    /// Fails as unavailable once this member is unhealthy and another is healthy. The caller must then reconnect.
    pub(crate) async fn with_failover<T>(
        &mut self,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let Some(connection) = self.connection.clone() else { return response.await };
        self.unless_replaced(connection.request_failover(), response).await
    }

    /// Like [`Self::with_failover`], for the next message of a stream that may be idle.
    pub(crate) async fn with_stream_failover<T>(
        &mut self,
        message: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let Some(connection) = self.connection.clone() else { return message.await };
        self.unless_replaced(connection.stream_failover(), message).await
    }

    async fn unless_replaced<T>(
        &mut self,
        replacement: impl Future<Output = Arc<Connection>>,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            biased;
            response = response => response,
            found = replacement => {
                self.replacement = Some(found);
                Err(Status::unavailable("the member does not respond or has no leader"))
            }
        }
    }

    /// Whether this error says that the token is stale, and there is a way to get a new one.
    pub(crate) fn can_reauthenticate(&self, error: &impl ServerError) -> bool {
        self.config.logs_in() && error.is_any(&[Kind::InvalidAuthToken, Kind::AuthOldRevision, Kind::UserEmpty])
    }

    /// Wraps a message with the timeout, API version and auth token.
    pub(crate) fn request<T>(&self, message: T, deadline: Deadline) -> Request<T> {
        let mut request = Request::new(message);
        if let Some(remaining) = deadline.remaining() {
            request.set_timeout(remaining);
        }
        let metadata = request.metadata_mut();
        metadata.insert("client-api-version", AsciiMetadataValue::from_static(API_VERSION));
        if let Some(token) = &self.token {
            metadata.insert("token", token.clone());
        }
        request
    }

    /// Returns the current connection, or opens one. Retries the endpoints until the deadline, because a member may be
    /// restarting.
    pub(crate) async fn connected(&mut self, deadline: Deadline) -> Result<Channel, Fault> {
        let deadline = self.look_up(deadline).await;
        let mut pause = FIRST_PAUSE;
        let mut failures = 0_u32;
        loop {
            if let Some(connection) = &self.connection {
                return Ok(connection.channel.clone());
            }
            let ConnectError { endpoint, reason } = match Box::pin(self.try_connect(deadline, failures)).await? {
                ConnectAttempt::Connected => continue,
                ConnectAttempt::Failed(error) => error,
            };

            self.debug(|| format!("{endpoint}: {reason}"));
            // A command without a deadline could wait forever, so say once what it waits for.
            if self.connect_error.is_none() && deadline.remaining().is_none() {
                eprintln!("Waiting for {endpoint}: {}", escaped(&reason));
            }
            self.connect_error = Some(ConnectError { endpoint, reason });
            if deadline.limit(tokio::time::sleep(pause)).await.is_none() {
                return Err(self.deadline_fault());
            }
            failures = failures.saturating_add(1);
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Connects to any endpoint, logs in, and sets `self.connection`.
    async fn try_connect(&mut self, deadline: Deadline, earlier_failures: u32) -> Result<ConnectAttempt, Fault> {
        let dialed = match self.replacement.take() {
            Some(connection) => Some(Ok(connection)),
            None => deadline.limit(self.route.connect(self.current)).await,
        };
        let connection = match dialed.ok_or_else(|| self.deadline_fault())? {
            Err(conclave_client::Error::Unreachable { endpoint, why }) => {
                return Ok(ConnectAttempt::Failed(ConnectError { endpoint, reason: why }));
            }
            Err(error) => return Err(error.into()),
            Ok(connected) => connected,
        };
        let current = connection.index;
        self.current = current;
        self.debug(|| format!("connected to {}", self.endpoint()));

        // As in `with_failover`, give up on the login if this member is unhealthy and another is healthy.
        let config = self.config.clone();
        let login = tokio::select! {
            login = self.authenticate(&connection.channel, deadline) => login,
            found = connection.request_failover() => {
                self.replacement = Some(found);
                Err(Fault::Login(Status::unavailable("no response to the login")))
            }
            () = balancer::overdue(connection.may_be_balanced(), earlier_failures), if deadline.remaining().is_none() => {
                Err(Fault::Login(Status::unavailable("no response to the login")))
            }
        };
        let failed = |status: &Status| {
            let endpoint = config.targets[current].text.clone();
            ConnectAttempt::Failed(ConnectError { endpoint, reason: status_text(status) })
        };
        match login {
            Err(Fault::Login(status)) if is_down_or_busy(&status) => {
                self.disconnect();
                return Ok(failed(&status));
            }
            Err(Fault::Login(status)) if config.has_credential_file() && config.has_logged_in.load(Relaxed) => {
                warn(format_args!("login failed: {}; reading the file again", status_text(&status)));
                self.disconnect();
                deadline.limit(tokio::time::sleep(REFUSED_LOGIN_PAUSE)).await;
                return Ok(failed(&status));
            }
            // Another member may already have the token's key.
            Err(Fault::Login(status)) if config.has_token_file() && self.early_refusals + 1 < config.targets.len() => {
                self.early_refusals += 1;
                self.disconnect();
                return Ok(failed(&status));
            }
            Err(fault) => return Err(fault),
            Ok(()) => config.has_logged_in.store(true, Relaxed),
        }

        // Clients that are created later from this configuration try this endpoint first.
        config.preferred.store(current, Relaxed);
        self.connection = Some(connection);
        self.connect_error = None;
        Ok(ConnectAttempt::Connected)
    }

    fn deadline_fault(&self) -> Fault {
        Fault::Deadline { connect_error: self.connect_error.clone() }
    }

    /// Authenticates unless a token is cached. Succeeds if the server has authentication disabled.
    async fn authenticate(&mut self, channel: &Channel, deadline: Deadline) -> Result<(), Fault> {
        if self.token.is_some() {
            return Ok(());
        }
        self.token = match &self.config.credentials {
            None => None,
            Some(Credentials::Token(token)) => Some(ascii(token.clone())?),
            Some(Credentials::TokenFile(file)) => {
                Some(try_newest_first(file, |token| self.present(token, channel, deadline)).await?)
            }
            Some(Credentials::Password { user, password }) => {
                self.log_in(user, password.clone(), channel, deadline).await?
            }
            Some(Credentials::PasswordFile(PasswordFile { user, file })) => {
                try_newest_first(file, |password| self.log_in(user, password, channel, deadline)).await?
            }
        };
        Ok(())
    }

    /// Returns a token, or `None` if authentication is disabled.
    async fn log_in(
        &self,
        user: &str,
        password: String,
        channel: &Channel,
        deadline: Deadline,
    ) -> Result<Option<AsciiMetadataValue>, Fault> {
        let request = self.request(pb::AuthenticateRequest { name: user.to_owned(), password }, deadline);
        match deadline.limit(AuthClient::new(channel.clone()).authenticate(request)).await {
            None => Err(self.deadline_fault()),
            Some(Ok(response)) => ascii(response.into_inner().token).map(Some),
            Some(Err(status)) if status.is(Kind::AuthNotEnabled) => Ok(None),
            Some(Err(status)) => Err(Fault::Login(status)),
        }
    }

    /// Returns `token` as a header if the member accepts it.
    async fn present(&self, token: String, channel: &Channel, deadline: Deadline) -> Result<AsciiMetadataValue, Fault> {
        let header = ascii(token)?;
        let mut request = self.request(pb::AuthStatusRequest {}, deadline);
        request.metadata_mut().insert("token", header.clone());
        match deadline.limit(AuthClient::new(channel.clone()).auth_status(request)).await {
            None => Err(self.deadline_fault()),
            Some(Err(status)) if server_code(&status) == Code::Unauthenticated => Err(Fault::Login(status)),
            // Any other error is not about the token. etcd lets only root make this call.
            Some(_) => Ok(header),
        }
    }

    /// Drops the connection. The next request tries the next endpoint first.
    fn disconnect(&mut self) {
        self.connection = None;
        self.current = (self.current + 1) % self.config.targets.len();
    }

    /// Prepares to reopen a stream that ended with `fault`: with a new token if that was stale, or else at a healthy member.
    pub(crate) async fn prepare_reconnect(&mut self, fault: &Fault) {
        if self.can_reauthenticate(fault) {
            self.token = None;
            self.replacement = self.connection.take();
        } else if let (Some(failed), None) = (&self.connection, &self.replacement) {
            self.replacement = tokio::time::timeout(REPLACEMENT_WAIT, failed.replacement()).await.ok();
        }
        self.disconnect();
    }
}

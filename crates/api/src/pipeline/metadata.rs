//! Parses request metadata, and counts the start and end of each call.

use std::{
    net::IpAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use base64::engine::{DecodePaddingMode, Engine as _, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use conclave_node::metrics::Calls;
use conclave_state::{
    error::{Code, Error},
    state,
    watch::WatcherCount,
};
use conclave_wire::conclave::raft::v1::Caller;
use http::{HeaderMap, HeaderValue};

use super::{metrics, status::Status};
use crate::{
    Api, Method, Shape,
    policy::{
        audit::Record,
        fairness::{InFlightWrites, Portion},
    },
    traces::Span,
};

/// The request metadata that this server uses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metadata {
    /// etcd's `hasleader: true`: fail instead of waiting while no leader is known.
    pub(crate) require_leader: bool,
    /// `conclave-lock-cleanup: client`: the client releases the key of an acquisition that it abandons.
    pub(crate) client_cleans_up: bool,
    /// The idempotency key, under which a retry finds the first outcome. Empty if there is none.
    pub(crate) idempotency: Bytes,
    /// The auth token. Never logged or stored.
    pub(crate) token: Option<HeaderValue>,
    /// The caller, if already authenticated (`authz`).
    pub(crate) caller: Option<Caller>,
    /// The user named by the client certificate, with `--client-cert-auth`.
    pub(crate) certified: Option<String>,
    /// The client's certificate, if the listener verifies one.
    pub(crate) certificate: Option<Arc<conclave_net::tls::Caller>>,
    /// The client is served only while authentication is on (`pre_auth`).
    pub(crate) needs_auth: bool,
    /// The client's address, if the request has an `Origin` extension.
    pub(crate) address: Option<IpAddr>,
    /// For a Watch call, the connection's watcher count.
    pub(crate) watcher_count: Option<WatcherCount>,
    /// The connection's in-flight writes.
    pub(crate) in_flight_writes: Option<InFlightWrites>,
    /// The call's audit record, if auditing is enabled.
    pub(crate) record: Option<Rc<Record>>,
}

impl Metadata {
    pub(crate) fn read(headers: &HeaderMap) -> Result<Self, Status> {
        // One pass over a call's few headers is cheaper than parsing and hashing each name to look it up.
        let [mut version, mut leader, mut cleanup, mut key_bin, mut key, mut token, mut authorization] =
            [None::<&HeaderValue>; 7];
        for (name, value) in headers {
            let first = match name.as_str() {
                "client-api-version" => &mut version,
                "hasleader" => &mut leader,
                "conclave-lock-cleanup" => &mut cleanup,
                "conclave-idempotency-key-bin" => &mut key_bin,
                "conclave-idempotency-key" => &mut key,
                "token" => &mut token,
                "authorization" => &mut authorization,
                _ => continue,
            };
            first.get_or_insert(value);
        }
        if let Some(version) = version
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(Error::InvalidClientAPIVersion.into());
        }
        Ok(Self {
            require_leader: leader.is_some_and(|value| value.as_bytes() == b"true"),
            client_cleans_up: cleanup.is_some_and(|value| value.as_bytes() == b"client"),
            idempotency: idempotency(key_bin, key)?,
            token: token.or(authorization).cloned().map(|mut token| {
                // Hides the token from `Debug` output.
                token.set_sensitive(true);
                token
            }),
            caller: None,
            certified: None,
            certificate: None,
            needs_auth: false,
            address: None,
            watcher_count: None,
            in_flight_writes: None,
            record: None,
        })
    }

    /// Charges a write of `bytes` to the connection until the returned guard is dropped.
    pub(crate) fn portion(&self, api: &Api, bytes: usize) -> Result<Option<Portion>, Error> {
        self.in_flight_writes
            .as_ref()
            .map(|in_flight_writes| in_flight_writes.take(bytes, api.handle.write_capacity()))
            .transpose()
    }
}

fn idempotency(binary: Option<&HeaderValue>, text: Option<&HeaderValue>) -> Result<Bytes, Status> {
    let key =
        if let Some(value) = binary {
            Bytes::from(BASE64.decode(value).map_err(|_| {
                Status::new(Code::InvalidArgument, "conclave: conclave-idempotency-key-bin is not base64")
            })?)
        } else if let Some(value) = text {
            Bytes::copy_from_slice(value.as_bytes())
        } else {
            return Ok(Bytes::new());
        };
    state::check_idempotency_key(&key)?;
    Ok(key)
}

/// gRPC's encoding of binary metadata, in which padding is optional.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// `grpc-timeout`: up to eight digits and a unit. The error is grpc-go's.
pub(crate) fn timeout(value: &str) -> Result<Duration, String> {
    let bad = |reason: &str| Err(format!("transport: timeout {reason}: {value:?}"));
    if value.len() < 2 {
        return bad("string is too short");
    }
    if value.len() > 9 {
        return bad("string is too long");
    }
    let (digits, unit) = value.split_at_checked(value.len() - 1).unwrap_or(("", value));
    let nanoseconds: u64 = match unit {
        "H" => 3_600_000_000_000,
        "M" => 60_000_000_000,
        "S" => 1_000_000_000,
        "m" => 1_000_000,
        "u" => 1_000,
        "n" => 1,
        _ => return bad("unit is not recognized"),
    };
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(format!("strconv.ParseUint: parsing {digits:?}: invalid syntax"));
    }
    let count: u64 = digits.parse().map_err(|_| format!("strconv.ParseUint: parsing {digits:?}: invalid syntax"))?;
    Ok(Duration::from_nanos(count.saturating_mul(nanoseconds)))
}

/// Counts a call once as started and once as handled. A call that is dropped early counts as cancelled.
pub(crate) struct Tally {
    calls: Arc<Calls>,
    method: Method,
    started: Instant,
    open: bool,
    record: Option<Rc<Record>>,
    span: Option<Span>,
}

impl Tally {
    pub(crate) fn start(calls: &Arc<Calls>, method: Method, record: Option<Rc<Record>>, span: Option<Span>) -> Self {
        calls.started(method as usize);
        Self { calls: Arc::clone(calls), method, started: Instant::now(), open: true, record, span }
    }

    /// Counts a response message.
    pub(crate) fn sent(&self, bytes: usize) {
        self.calls.sent(metrics::PREFIX_BYTES + bytes);
        self.calls.methods[self.method as usize].messages_sent.add(1);
    }

    /// Counts a further chunk of a message.
    pub(crate) fn sent_chunk(&self, bytes: usize) {
        self.calls.sent(bytes);
    }

    pub(crate) fn end(&mut self, outcome: Result<(), &Status>) {
        if std::mem::take(&mut self.open) {
            if let Some(record) = self.record.take() {
                record.end(outcome);
            }
            let code = outcome.map_or_else(|status| status.code, |()| Code::Ok);
            if let Some(span) = self.span.take() {
                span.end(code, outcome.err().map_or("", |status| &status.text));
            }
            self.calls.handled(self.method as usize, code);
            let elapsed = self.started.elapsed();
            metrics::record_end(&self.calls, self.method, code == Code::Ok, elapsed);
            let slow = self.calls.record_duration(self.method as usize, elapsed);
            if self.method.shape() == Shape::Unary && (slow || tracing::enabled!(tracing::Level::DEBUG)) {
                self.log(elapsed, slow, code);
            }
        }
    }

    /// Logs a slow call, or any call at debug level, as etcd does. Keys and values are omitted.
    #[cold]
    fn log(&self, elapsed: Duration, slow: bool, code: Code) {
        let (time_spent, response_type) =
            (format!("{elapsed:?}"), format!("/{}/{}", self.method.service(), self.method.name()));
        if slow {
            tracing::warn!("time spent" = time_spent, "response type" = response_type, ?code, "request stats");
        } else {
            tracing::debug!("time spent" = time_spent, "response type" = response_type, ?code, "request stats");
        }
    }
}

impl Drop for Tally {
    fn drop(&mut self) {
        self.end(Err(&Status::new(Code::Canceled, "")));
    }
}

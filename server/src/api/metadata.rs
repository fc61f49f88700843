//! What a client says about its call in headers, and the count that every call ends in.

use std::{
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_proto::conclave::raft::v1::Caller;
use http::{HeaderMap, HeaderValue};

use super::{
    Api, Method, Shape,
    audit::Record,
    counting::{self, MessageScanner},
    fairness::{Appetite, Portion},
    status::Status,
};
use crate::{
    error::{Code, Error},
    metrics::Calls,
    state,
    traces::Span,
    watch::Crowd,
};

/// The metadata that this server looks at.
#[derive(Clone, Debug, Default)]
pub(super) struct Metadata {
    /// etcd's `hasleader: true`: refuse rather than wait while no leader is known.
    pub(super) require_leader: bool,
    /// `conclave-lock-cleanup: client`: the client releases the key of an acquisition that it abandons.
    pub(super) client_cleans_up: bool,
    /// Empty, or the key under which a retry of this write finds the first outcome.
    pub(super) idempotency: Bytes,
    /// What the call shows of who it is. Never written down.
    pub(super) token: Option<HeaderValue>,
    /// Who that is, where it was found out before the message was read (`door`).
    pub(super) caller: Option<Caller>,
    /// The user that the client's certificate names, if such names count (`--client-cert-auth`).
    pub(super) certified: Option<String>,
    /// Of a Watch call: the watchers that its connection has already.
    pub(super) crowd: Option<Crowd>,
    /// Of its connection.
    pub(super) appetite: Option<Appetite>,
    /// What the audit log is to know of the call, if there is one.
    pub(super) record: Option<Rc<Record>>,
}

impl Metadata {
    pub(super) fn read(headers: &HeaderMap) -> Result<Self, Status> {
        if let Some(version) = headers.get("client-api-version")
            && std::str::from_utf8(version.as_bytes()).is_err()
        {
            return Err(Error::InvalidClientAPIVersion.into());
        }
        Ok(Self {
            require_leader: headers.get("hasleader").is_some_and(|value| value.as_bytes() == b"true"),
            client_cleans_up: headers.get("conclave-lock-cleanup").is_some_and(|value| value.as_bytes() == b"client"),
            idempotency: idempotency(headers)?,
            token: headers.get("token").or_else(|| headers.get("authorization")).cloned().map(|mut token| {
                // Whoever prints it sees nothing.
                token.set_sensitive(true);
                token
            }),
            caller: None,
            certified: None,
            crowd: None,
            appetite: None,
            record: None,
        })
    }

    /// Counts a write of so many bytes as its connection's, for as long as what is returned lives.
    pub(super) fn portion(&self, api: &Api, bytes: usize) -> Result<Option<Portion>, Error> {
        self.appetite.as_ref().map(|appetite| appetite.take(bytes, api.handle.room_for_writes())).transpose()
    }
}

fn idempotency(headers: &HeaderMap) -> Result<Bytes, Status> {
    let key = if let Some(value) = headers.get("conclave-idempotency-key-bin") {
        Bytes::from(
            base64(value.as_bytes())
                .ok_or(Status::new(Code::InvalidArgument, "conclave: conclave-idempotency-key-bin is not base64"))?,
        )
    } else if let Some(value) = headers.get("conclave-idempotency-key") {
        Bytes::copy_from_slice(value.as_bytes())
    } else {
        return Ok(Bytes::new());
    };
    state::check_idempotency_key(&key)?;
    Ok(key)
}

/// RFC 4648, standard alphabet, with or without padding, as gRPC wants binary metadata read.
fn base64(text: &[u8]) -> Option<Vec<u8>> {
    let unpadded = text.strip_suffix(b"==").or_else(|| text.strip_suffix(b"=")).unwrap_or(text);
    if unpadded.len() % 4 == 1 {
        return None;
    }
    let mut decoded = Vec::with_capacity(unpadded.len() * 3 / 4);
    for group in unpadded.chunks(4) {
        let mut bits = 0_u32;
        for &letter in group {
            let six = match letter {
                b'A'..=b'Z' => letter - b'A',
                b'a'..=b'z' => letter - b'a' + 26,
                b'0'..=b'9' => letter - b'0' + 52,
                b'+' => 62,
                b'/' => 63,
                _ => return None,
            };
            bits = bits << 6 | u32::from(six);
        }
        let bytes = (bits << (6 * (4 - group.len()))).to_be_bytes();
        decoded.extend_from_slice(&bytes[1..group.len()]);
    }
    Some(decoded)
}

/// `grpc-timeout`: up to eight digits and a unit. The error is grpc-go's.
pub(super) fn timeout(value: &str) -> Result<Duration, String> {
    let bad = |why: &str| Err(format!("transport: timeout {why}: {value:?}"));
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

/// Counts a call as started, and once as handled: with the code it ended in, or as canceled when it is dropped before.
pub(super) struct Tally {
    calls: Arc<Calls>,
    method: Method,
    began: Instant,
    open: bool,
    scanner: MessageScanner,
    record: Option<Rc<Record>>,
    span: Option<Span>,
}

impl Tally {
    pub(super) fn start(calls: &Arc<Calls>, method: Method, record: Option<Rc<Record>>, span: Option<Span>) -> Self {
        calls.started(method as usize);
        Self {
            calls: Arc::clone(calls),
            method,
            began: Instant::now(),
            open: true,
            scanner: MessageScanner::default(),
            record,
            span,
        }
    }

    /// Counts a response that is sent as one message.
    pub(super) fn sent(&self, bytes: usize) {
        self.calls.sent(bytes);
        self.calls.methods[self.method as usize].messages_sent.add(1);
    }

    /// Counts a chunk of a response stream.
    pub(super) fn streamed(&mut self, chunk: &[u8]) {
        self.calls.sent(chunk.len());
        self.calls.methods[self.method as usize].messages_sent.add(self.scanner.count(chunk));
    }

    pub(super) fn end(&mut self, outcome: Result<(), &Status>) {
        if std::mem::take(&mut self.open) {
            if let Some(record) = self.record.take() {
                record.end(outcome);
            }
            let code = outcome.map_or_else(|status| status.code, |()| Code::Ok);
            if let Some(span) = self.span.take() {
                span.end(code, outcome.err().map_or("", |status| &status.text));
            }
            self.calls.handled(self.method as usize, code);
            let took = self.began.elapsed();
            counting::record_end(&self.calls, self.method, code == Code::Ok, took);
            let slow = self.calls.took(self.method as usize, took);
            if self.method.shape() == Shape::Unary && (slow || tracing::enabled!(tracing::Level::DEBUG)) {
                self.tell(took, slow, code);
            }
        }
    }

    /// What etcd logs of a call that took long, and of all when debugging. Neither keys nor values.
    #[cold]
    fn tell(&self, took: Duration, slow: bool, code: Code) {
        let (time_spent, response_type) =
            (format!("{took:?}"), format!("/{}/{}", self.method.service(), self.method.name()));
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

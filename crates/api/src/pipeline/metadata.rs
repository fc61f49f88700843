//! Parses a gRPC call's headers into [`Metadata`], which accompanies the call to its handler.
//!
//! [`Metadata::read`] sets only the fields that come from headers. The others describe the connection and the call's
//! admission, and are filled in later. A *front end* serves a client protocol, such as Consul's, and may make such
//! calls itself to carry out a request.

use std::{cell::OnceCell, fmt, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use base64::engine::{DecodePaddingMode, Engine as _, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    state,
    watch::WatcherCount,
};
use conclave_wire::conclave::{admin::v1::Ending, raft::v1::Caller, v1::EndReason};
use http::{HeaderMap, HeaderValue, header::USER_AGENT};
use prost::Message as _;

use super::{note, status::Status};
use crate::{
    Api,
    admission::ticket::Ticket,
    policy::{
        anonymous::AnonymousCall,
        audit::Record,
        fairness::{ConnectionState, Portion},
        identification::Credential,
        oidc::BoundUser,
    },
};

/// Returns whether a request comes from etcd's Go client, which `etcdctl` and Kubernetes use.
#[must_use]
pub fn is_from_etcd_go_client(headers: &HeaderMap) -> bool {
    let agent = headers.get(USER_AGENT).and_then(|agent| agent.to_str().ok());
    agent.is_some_and(|agent| agent.contains("grpc-go/")) && headers.contains_key("client-api-version")
}

/// The request metadata that this server uses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Metadata {
    /// etcd's `hasleader: true`: fail instead of waiting while no leader is known.
    pub(crate) require_leader: bool,
    /// `conclave-lock-cleanup: client`: the client releases the key of an acquisition that it abandons.
    pub(crate) client_cleans_up: bool,
    /// The idempotency key, under which a retry finds the first outcome. Empty if there is none.
    pub(crate) idempotency: Bytes,
    /// Why the call deletes keys, for the timeline: from `conclave-end-reason-bin`, or a session's stream.
    pub(crate) ending: Option<Rc<Ending>>,
    /// Whether the method is one of etcd's.
    pub(crate) is_etcd_api: bool,
    /// See [`is_from_etcd_go_client`].
    pub(crate) is_from_etcd_go_client: bool,
    /// The auth token. Never logged or stored.
    pub(crate) token: Option<HeaderValue>,
    /// The caller, if already authenticated (`policy::authz`).
    pub(crate) caller: Option<Caller>,
    /// Set when the caller is first identified (`policy::identification`).
    pub(crate) credential: OnceCell<Credential>,
    /// The user that the client's certificate authenticates. Set only with `--client-cert-auth`.
    pub(crate) certificate_user: Option<String>,
    /// The client is served only while authentication is on (`policy::pre_auth`).
    pub(crate) needs_auth: bool,
    /// Set if the call has no credentials and is served as the anonymous user (`policy::anonymous`).
    pub(crate) anonymous: Option<Rc<AnonymousCall>>,
    /// The sender and the cost of the request. `None` for a check that belongs to no call.
    pub(crate) ticket: Option<Rc<Ticket>>,
    /// The call is part of another front end's request, which was already counted and charged to its user's rate.
    pub(crate) is_nested: bool,
    /// The call counts as one request for its user's rate limit, however often it is authorized. This is set for
    /// unary calls. A stream carries many requests, so each of its authorization checks counts.
    pub(crate) charges_rate_once: bool,
    /// The call keeps a lease, session or health check alive, so it is exempt from rate limits and from the
    /// connection's limit on in-flight writes.
    pub(crate) is_sign_of_life: bool,
    /// A change to the service registry that another front end has already validated. If this is set, the call's
    /// message only names the service instance.
    pub(crate) registry_write: Option<Box<conclave_registry::Write>>,
    /// The node for which `registry_write` is made. A Consul rule that allows writing this node permits the change.
    pub(crate) registry_node: Option<Box<str>>,
    /// The call concerns the service registry, so a user's permission on all registered services applies to it.
    pub(crate) is_for_services: bool,
    /// For a Watch call, the connection's watcher count.
    pub(crate) watcher_count: Option<WatcherCount>,
    /// The connection's in-flight writes.
    pub(crate) connection_state: Option<ConnectionState>,
    /// `None` if auditing is disabled.
    pub(crate) audit_record: Option<Rc<Record>>,
}

impl Metadata {
    /// Whether a drained member refuses the call, so that its client tries another member.
    ///
    /// etcd's clients would not: they keep using every member that accepts connections, and never repeat a write. A
    /// client that sends an idempotency key does repeat it.
    pub(crate) fn moves_on_drain(&self) -> bool {
        !self.is_etcd_api || !self.idempotency.is_empty()
    }

    /// The user, if the caller was identified by an issuer's token.
    pub(crate) fn bound_user(&self) -> Option<&Arc<BoundUser>> {
        match self.credential.get()? {
            Credential::IssuedToken(user) => Some(user),
            _ => None,
        }
    }

    /// The client's address.
    pub(crate) fn origin(&self) -> Option<SocketAddr> {
        self.ticket.as_ref()?.sender().origin
    }

    pub(crate) fn read(headers: &HeaderMap) -> Result<Self, Status> {
        // One pass over a call's few headers is cheaper than parsing and hashing each name to look it up.
        let [mut version, mut leader, mut cleanup, mut key_bin, mut key, mut reason, mut token, mut authorization] =
            [None::<&HeaderValue>; 8];
        for (name, value) in headers {
            let first = match name.as_str() {
                "client-api-version" => &mut version,
                "hasleader" => &mut leader,
                "conclave-lock-cleanup" => &mut cleanup,
                "conclave-idempotency-key-bin" => &mut key_bin,
                "conclave-idempotency-key" => &mut key,
                "conclave-end-reason-bin" => &mut reason,
                "token" => &mut token,
                "authorization" => &mut authorization,
                _ => continue,
            };
            // If a header is repeated, its first value counts.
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
            ending: reason.map(ending).transpose()?.flatten(),
            is_from_etcd_go_client: is_from_etcd_go_client(headers),
            token: token.or(authorization).cloned().map(|mut token| {
                // Hides the token from `Debug` output.
                token.set_sensitive(true);
                token
            }),
            ..Self::default()
        })
    }

    /// Charges a write of `bytes` to the connection until the returned guard is dropped. Returns `None`, and charges
    /// nothing, if the call is a sign of life or has no connection.
    pub(crate) fn admit_write(&self, api: &Api, bytes: usize) -> Result<Option<Portion>, Error> {
        if self.is_sign_of_life {
            return Ok(None);
        }
        self.connection_state
            .as_ref()
            .map(|connection_state| connection_state.take(bytes, api.handle.write_capacity()))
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

/// Returns `None` for a kind of reason that this version does not know.
fn ending(header: &HeaderValue) -> Result<Option<Rc<Ending>>, Status> {
    const MALFORMED: Status =
        Status::new(Code::InvalidArgument, "conclave: conclave-end-reason-bin is not an EndReason in base64");

    let encoded = BASE64.decode(header).map_err(|_| MALFORMED)?;
    let reason = EndReason::decode(&encoded[..]).map_err(|_| MALFORMED)?;
    Ok(reason.kind.is_some().then(|| note::ending_for(Some(reason))))
}

/// gRPC's encoding of binary metadata, in which padding is optional.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &base64::alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

/// Why a `grpc-timeout` header is malformed, with the offending text. The messages are grpc-go's.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum TimeoutError {
    TooShort(String),
    TooLong(String),
    UnknownUnit(String),
    NotANumber(String),
}

impl fmt::Display for TimeoutError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooShort(value) => write!(f, "transport: timeout string is too short: {value:?}"),
            Self::TooLong(value) => write!(f, "transport: timeout string is too long: {value:?}"),
            Self::UnknownUnit(value) => write!(f, "transport: timeout unit is not recognized: {value:?}"),
            Self::NotANumber(digits) => write!(f, "strconv.ParseUint: parsing {digits:?}: invalid syntax"),
        }
    }
}

impl std::error::Error for TimeoutError {}

/// Parses a `grpc-timeout` header: up to eight digits and a unit.
pub(crate) fn timeout(value: &str) -> Result<Duration, TimeoutError> {
    if value.len() < 2 {
        return Err(TimeoutError::TooShort(value.to_owned()));
    }
    if value.len() > 9 {
        return Err(TimeoutError::TooLong(value.to_owned()));
    }
    // The split fails if the last character is not ASCII, which is then reported as an unknown unit.
    let (digits, unit) = value.split_at_checked(value.len() - 1).unwrap_or(("", value));
    let nanoseconds: u64 = match unit {
        "H" => 3_600_000_000_000,
        "M" => 60_000_000_000,
        "S" => 1_000_000_000,
        "m" => 1_000_000,
        "u" => 1_000,
        "n" => 1,
        _ => return Err(TimeoutError::UnknownUnit(value.to_owned())),
    };
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(TimeoutError::NotANumber(digits.to_owned()));
    }
    let count: u64 = digits.parse().map_err(|_| TimeoutError::NotANumber(digits.to_owned()))?;
    Ok(Duration::from_nanos(count.saturating_mul(nanoseconds)))
}

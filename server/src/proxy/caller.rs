//! Identifies a caller by its request headers.
//!
//! The gRPC proxy shares cached responses and lease renewal streams only between clients with an equal [`CallerKey`],
//! so that no client benefits from another's credentials. When the proxy opens a stream to a member for such clients,
//! it turns the key back into headers.

use http::{HeaderMap, HeaderValue};

/// The caller's headers that affect a response.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct CallerKey {
    token: Option<HeaderValue>,
    authorization: Option<HeaderValue>,
    /// If `true`, the call fails instead of waiting when there is no leader.
    has_leader: Option<HeaderValue>,
}

const TOKEN: &str = "token";
const AUTHORIZATION: &str = "authorization";
const HAS_LEADER: &str = "hasleader";

impl CallerKey {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let header = |name: &str| headers.get(name).cloned();
        Self { token: header(TOKEN), authorization: header(AUTHORIZATION), has_leader: header(HAS_LEADER) }
    }

    pub(super) fn requires_leader(&self) -> bool {
        self.has_leader.as_ref().is_some_and(|value| value.as_bytes() == b"true")
    }

    /// Only a member can tell whether a token is still valid. So a caller with a token gets no cached response, no
    /// renewal stream that is already open, and no watcher that was opened with another token.
    pub(super) fn has_token(&self) -> bool {
        self.token.is_some() || self.authorization.is_some()
    }

    pub(super) fn headers(&self) -> HeaderMap {
        let all = [(TOKEN, &self.token), (AUTHORIZATION, &self.authorization), (HAS_LEADER, &self.has_leader)];
        let mut headers = HeaderMap::new();
        for (name, value) in all {
            if let Some(value) = value {
                headers.insert(name, value.clone());
            }
        }
        headers
    }
}

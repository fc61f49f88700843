//! Identifies a caller by its request headers.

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
        let one = |name: &str| headers.get(name).cloned();
        Self { token: one(TOKEN), authorization: one(AUTHORIZATION), has_leader: one(HAS_LEADER) }
    }

    pub(super) fn requires_leader(&self) -> bool {
        self.has_leader.as_ref().is_some_and(|value| value.as_bytes() == b"true")
    }

    pub(super) fn headers(&self) -> HeaderMap {
        let all = [(TOKEN, &self.token), (AUTHORIZATION, &self.authorization), (HAS_LEADER, &self.has_leader)];
        let given = all.into_iter().filter_map(|(name, value)| Some((name, value.clone()?)));
        let mut headers = HeaderMap::new();
        given.for_each(|(name, value)| drop(headers.insert(name, value)));
        headers
    }
}

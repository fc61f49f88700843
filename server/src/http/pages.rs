//! The table of HTTP endpoints, with their listeners and access rules.
//!
//! Routing uses only this table, so no endpoint is exposed by accident. `docs/etcd-compatibility.md` has a row for each
//! (`tests::every_page_is_documented`).

use http::Method;

use super::{EndpointSet, health::Selection, leave, member_status, profile, timeline};

/// An endpoint's access rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AccessRule {
    /// No authentication: probes and scrapers have no user identity.
    Public,
    /// The same, but only with `--enable-pprof`.
    PublicWithPprof,
    /// The handler authenticates the caller.
    Authenticated,
    /// With authentication, the caller must prove that it is a member.
    Members,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Version,
    Health,
    Probe,
    Metrics,
    Variables,
    HashKv,
    /// Service instances, for the service discovery of Prometheus.
    Targets,
    /// This and `LockClients` supply another member's web console.
    MemberStatus,
    LockClients,
    /// Passes on the requests of a handover.
    Leave,
    /// Completes another member's timeline.
    Timeline,
    /// Repeats a service's health check for the leader.
    SecondOpinion,
    /// This member's part in a conversion from etcd.
    Conversion,
    Profile,
}

#[derive(Debug)]
pub(super) struct Page {
    pub(super) kind: Kind,
    /// The path, or the prefix if the endpoint has subpaths.
    pub(super) path: &'static str,
    /// The kinds of port that serve the page.
    endpoint_sets: &'static [EndpointSet],
    access: AccessRule,
}

impl Page {
    /// A page that stops programs needs POST, so that no health check or link can trigger it.
    pub(super) fn method(&self) -> Method {
        if self.kind == Kind::Leave { Method::POST } else { Method::GET }
    }

    pub(super) fn is_for_members(&self) -> bool {
        self.access == AccessRule::Members
    }
}

const CLIENT_AND_METRICS: &[EndpointSet] = &[EndpointSet::Client, EndpointSet::Metrics];

pub(super) const PAGES: [Page; 15] = [
    page(Kind::Version, "/version", &[EndpointSet::Client, EndpointSet::Metrics, EndpointSet::Peer]),
    page(Kind::Health, "/health", CLIENT_AND_METRICS),
    page(Kind::Probe, "/livez", CLIENT_AND_METRICS),
    page(Kind::Probe, "/readyz", CLIENT_AND_METRICS),
    page(Kind::Metrics, "/metrics", CLIENT_AND_METRICS),
    page(Kind::Variables, "/debug/vars", &[EndpointSet::Client]),
    Page { access: AccessRule::Authenticated, ..page(Kind::Targets, "/sd/prometheus", &[EndpointSet::Client]) },
    members_page(Kind::HashKv, "/members/hashkv"),
    members_page(Kind::MemberStatus, member_status::PATH),
    members_page(Kind::LockClients, member_status::LOCK_CLIENTS_PATH),
    members_page(Kind::Leave, leave::PATH),
    members_page(Kind::Timeline, timeline::PATH),
    members_page(Kind::SecondOpinion, super::second_opinion::PATH),
    // Its callers still have etcd's data, and cannot prove themselves. It holds only IDs and log positions.
    page(Kind::Conversion, crate::peer::announcement::PATH, &[EndpointSet::Peer]),
    Page { access: AccessRule::PublicWithPprof, ..page(Kind::Profile, profile::PREFIX, &[EndpointSet::Client]) },
];

const fn page(kind: Kind, path: &'static str, endpoint_sets: &'static [EndpointSet]) -> Page {
    Page { kind, path, endpoint_sets, access: AccessRule::Public }
}

const fn members_page(kind: Kind, path: &'static str) -> Page {
    Page { kind, path, endpoint_sets: &[EndpointSet::Peer], access: AccessRule::Members }
}

/// Returns the endpoint at `path`, if this listener serves it.
pub(super) fn find(endpoint_set: EndpointSet, path: &str, is_pprof_enabled: bool) -> Option<&'static Page> {
    let matches_path = |page: &&Page| match page.kind {
        Kind::Probe => path.starts_with(page.path) && Selection::parse(&path[1..]).is_some(),
        Kind::Profile => path.starts_with(page.path),
        _ => path == page.path,
    };
    let is_served = |page: &&Page| {
        page.endpoint_sets.contains(&endpoint_set) && (page.access != AccessRule::PublicWithPprof || is_pprof_enabled)
    };
    PAGES.iter().filter(matches_path).find(is_served)
}

//! The table of HTTP endpoints, with their listeners and access rules.
//!
//! Routing uses only this table, so no endpoint is exposed by accident. `docs/etcd-compatibility.md` has a row for each
//! (`tests::every_page_is_documented`).

use super::{EndpointSet, health::Selection, member_status, profile};

/// An endpoint's access rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Open {
    /// No authentication: probes, scrapers and peers have no user identity.
    ToAll,
    /// The same, but only with `--enable-pprof`.
    IfEnabled,
    /// The handler authenticates the caller.
    ToUsers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Version,
    Health,
    Probe,
    Metrics,
    Variables,
    HashKv,
    Targets,
    MemberStatus,
    LockClients,
    SecondOpinion,
    Conversion,
    Profile,
}

#[derive(Debug)]
pub(super) struct Page {
    pub(super) kind: Kind,
    /// The path, or the prefix if the endpoint has subpaths.
    pub(super) path: &'static str,
    endpoint_sets: &'static [EndpointSet],
    open: Open,
}

const CLIENTS: &[EndpointSet] = &[EndpointSet::Client, EndpointSet::Metrics];

pub(super) const PAGES: [Page; 13] = [
    page(Kind::Version, "/version", &[EndpointSet::Client, EndpointSet::Metrics, EndpointSet::Peer]),
    page(Kind::Health, "/health", CLIENTS),
    page(Kind::Probe, "/livez", CLIENTS),
    page(Kind::Probe, "/readyz", CLIENTS),
    page(Kind::Metrics, "/metrics", CLIENTS),
    page(Kind::Variables, "/debug/vars", &[EndpointSet::Client]),
    Page { open: Open::ToUsers, ..page(Kind::Targets, "/sd/prometheus", &[EndpointSet::Client]) },
    page(Kind::HashKv, "/members/hashkv", &[EndpointSet::Peer]),
    page(Kind::MemberStatus, member_status::PATH, &[EndpointSet::Peer]),
    page(Kind::LockClients, member_status::LOCK_CLIENTS_PATH, &[EndpointSet::Peer]),
    page(Kind::SecondOpinion, super::second_opinion::PATH, &[EndpointSet::Peer]),
    page(Kind::Conversion, crate::peer::announcement::PATH, &[EndpointSet::Peer]),
    Page { open: Open::IfEnabled, ..page(Kind::Profile, profile::PREFIX, &[EndpointSet::Client]) },
];

const fn page(kind: Kind, path: &'static str, endpoint_sets: &'static [EndpointSet]) -> Page {
    Page { kind, path, endpoint_sets, open: Open::ToAll }
}

/// Returns the endpoint at `path`, if this listener serves it.
pub(super) fn find(endpoint_set: EndpointSet, path: &str, profiles: bool) -> Option<&'static Page> {
    let is_present = |page: &&Page| match page.kind {
        Kind::Probe => path.starts_with(page.path) && Selection::parse(&path[1..]).is_some(),
        Kind::Profile => path.starts_with(page.path),
        _ => path == page.path,
    };
    let is_open =
        |page: &&Page| page.endpoint_sets.contains(&endpoint_set) && (page.open != Open::IfEnabled || profiles);
    PAGES.iter().filter(is_present).find(is_open)
}

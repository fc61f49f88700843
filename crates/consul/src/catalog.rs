//! Catalog and health queries: consistency, blocking and permissions.
//!
//! Every reply carries an *index*, normally the revision of the last change to its data. In a *blocking query*, the
//! client sends the index that it has seen, and the reply waits until the data is newer or the wait time is over.
//!
//! While a large service changes rapidly, the catalog *holds* one snapshot of it at a time. Blocking queries wait for one
//! that is new enough, and share its reply. Other queries get the newest state at once.
//!
//! The cluster's members appear as the built-in service `consul`. Its index is a checksum instead of a revision.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::Principal;
use conclave_registry::{Catalog, MEMBERS_INTERVAL, MEMBERS_SERVICE, Service, consul_records::Topic, service_prefix};
use conclave_state::memory::attach;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    Consul,
    listing::{Criteria, ServiceView},
    params::Params,
    reply::{Error, Reply},
    reply_filter::ReplyFilter,
};

/// A query that has started. It may block before it reads the catalog.
pub(crate) struct Query<'a> {
    consul: &'a Consul,
    params: &'a Params,
    pub(crate) catalog: &'a Catalog,
    /// The index that the client has seen. 0 if it sent none, or one that is not from this cluster's history.
    pub(crate) seen_index: i64,
    deadline: Instant,
}

/// Everything that a reply about one service depends on.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Question {
    /// The address of the snapshot that the caller may see.
    snapshot: usize,
    view: ServiceView,
    criteria: Criteria,
    expression: String,
}

/// Why a blocked query stopped waiting.
enum Wake {
    Changed,
    TimedOut,
    Stopping,
}

impl Consul {
    /// Answers a query about one service.
    pub(crate) async fn query_service(
        &self,
        view: ServiceView,
        name: &str,
        params: &Params,
        mut principal: Principal,
    ) -> Reply {
        let filter = ReplyFilter::parse(&params.expression)?;
        let query = self.start_catalog_query(params).await?;

        // Block if the client already has the current data.
        let catalog = query.catalog;
        let (index, _) = readable_service(catalog, view, name, None, &principal);
        // A snapshot up to this index is known to the client, or was replaced before its query.
        let outdated = query.seen_index.max(catalog.lookup(name, &|_| true).0 - 1);
        let is_held = || query.seen_index > 0 && catalog.held(name).is_some_and(|held| held.index() <= outdated);
        if members_service(catalog, name).is_some() {
            // A checksum has no order, and may exceed every revision. Compare it with the index as the client sent it.
            if index == params.index {
                principal = Box::pin(query.block(members_changed(catalog, index), &principal)).await?;
            }
        } else if index <= query.seen_index || is_held() {
            let changed = async {
                match topic(view, name) {
                    Some(topic) => catalog.topic_changed(topic, query.seen_index).await,
                    None => catalog.service_changed(name, query.seen_index).await,
                }
                catalog.released(name, outdated).await;
            };
            principal = query.block(changed, &principal).await?;
        }

        // Look again: the service and the caller's permissions may have changed during the wait.
        let held = catalog.held(name).filter(|held| held.index() > outdated);
        let (index, service) = readable_service(catalog, view, name, held, &principal);
        let body = match service.and_then(|service| principal.visible_part(service)) {
            None => Bytes::from_static(b"[]"),
            Some(service) => Box::pin(self.service_reply(service, view, params, filter)).await?,
        };
        Ok(self.indexed(body, index))
    }

    /// Encodes a snapshot, unless another query has done so.
    async fn service_reply(
        &self,
        service: Arc<Service>,
        view: ServiceView,
        params: &Params,
        filter: Arc<ReplyFilter>,
    ) -> Result<Bytes, Error> {
        let datacenter = &self.options.datacenter;
        let cached = || self.cache.get(&service, view, &params.criteria, datacenter);
        if filter.keeps_all() && !service.is_large() {
            return Ok(self.access.retry_for_memory(cached).await?);
        }

        // The cache keeps no reply to a `?filter` expression, and a large one may exceed its capacity.
        let encode = || async {
            let body = if filter.keeps_all() {
                self.access.retry_for_memory(cached).await?
            } else {
                let service = Arc::clone(&service);
                let criteria = params.criteria.clone();
                let datacenter = datacenter.clone();
                self.encode_filtered(Arc::clone(&filter), move |out, filter| {
                    view.write(out, &service, &criteria, filter, &datacenter)
                })
                .await?
            };
            // The weak reference keeps another snapshot from getting this address while the reply is shared.
            Ok(attach(body, Arc::downgrade(&service)))
        };
        let question = Question {
            snapshot: Arc::as_ptr(&service).addr(),
            view,
            criteria: params.criteria.clone(),
            expression: params.expression.clone(),
        };
        self.shared_services.get(question, encode).await
    }

    /// Waits until the catalog is as current as the request demands, and decides whether to trust the client's index.
    pub(crate) async fn start_catalog_query<'a>(&'a self, params: &'a Params) -> Result<Query<'a>, Error> {
        self.check_not_cut_off(params)?;

        // The jitter spreads out the next requests of clients that woke up together.
        let deadline = Instant::now() + params.wait + (params.wait / 16).mul_f64(rand::random());
        let catalog =
            if self.may_be_stale(params) { self.access.catalog()? } else { self.access.linearizable().await? };

        // An index from the future means either that this member lags, or that the client got it from Consul or from before
        // a restore. Only the leader can tell. In the second case the client needs a new index at once.
        let is_ahead = || params.index > catalog.revision().max(catalog.index());
        let mut seen_index = params.index;
        if is_ahead() && self.has_leader() {
            // `catalog` is updated in place, so catching up with the leader can change the answer.
            let has_caught_up = self.access.linearizable().await.is_ok();
            if has_caught_up && is_ahead() {
                seen_index = 0;
            }
        }
        Ok(Query { consul: self, params, catalog, seen_index, deadline })
    }
}

impl Query<'_> {
    /// Waits for a change, the deadline or shutdown, and returns the caller's permissions at that time.
    pub(crate) async fn block(
        &self,
        changed: impl Future<Output = ()>,
        principal: &Principal,
    ) -> Result<Principal, Error> {
        let Consul { access, metrics, .. } = self.consul;
        // Until it returns, the query counts towards the limit on watchers and the gauge of blocked queries.
        let _counted = (access.watch_permit()?, metrics.blocked());
        let wait = async {
            tokio::select! {
                biased;
                error = self.consul.unable_to_answer(self.params) => Err(error),
                () = changed => Ok(Wake::Changed),
                () = sleep_until(self.deadline) => Ok(Wake::TimedOut),
                () = access.stopping() => Ok(Wake::Stopping),
            }
        };
        // `waiting` keeps this time from marking the request as slow.
        let wake = access.waiting(std::pin::pin!(wait)).await?;

        // A member that has just been cut off sees no change either, so confirm with the leader that there was none.
        if matches!(wake, Wake::TimedOut) && !self.consul.may_be_stale(self.params) {
            Box::pin(access.linearizable()).await?;
        }
        Ok(access.refresh(principal)?)
    }
}

/// Returns the built-in service of the cluster's members, if `name` refers to it.
fn members_service(catalog: &Catalog, name: &str) -> Option<Arc<Service>> {
    if name.eq_ignore_ascii_case(MEMBERS_SERVICE) { catalog.members() } else { None }
}

/// Polls until the members' checksum differs from `seen_index`.
async fn members_changed(catalog: &Catalog, seen_index: i64) {
    while catalog.members().is_some_and(|members| members.index() == seen_index) {
        sleep(MEMBERS_INTERVAL).await;
    }
}

/// The part of a service that a view shows, or `None` if it shows everything.
fn topic(view: ServiceView, name: &str) -> Option<Topic<'_>> {
    match view {
        ServiceView::Health => None,
        ServiceView::Catalog => Some(Topic::Service(name)),
        ServiceView::Checks => Some(Topic::ServiceChecks(name)),
    }
}

/// Returns the view's index, and the service if it exists and the caller may read it. A `held` snapshot is
/// used in place of the newest.
///
/// As in Consul, case does not matter. Permissions do depend on case, so the result merges the readable spellings.
fn readable_service(
    catalog: &Catalog,
    view: ServiceView,
    name: &str,
    held: Option<Arc<Service>>,
    principal: &Principal,
) -> (i64, Option<Arc<Service>>) {
    if let Some(members) = members_service(catalog, name) {
        return (members.index(), principal.may_read(MEMBERS_SERVICE).then_some(members));
    }
    // The index must not be newer than the data, so it is read first.
    let topic_index = topic(view, name).map(|topic| catalog.topic_index(topic));
    if let Some(held) = held {
        let index = topic_index.map_or(held.index(), |index| index.min(held.index()));
        return (index, principal.may_read(held.name()).then_some(held));
    }
    let (index, service) = catalog.lookup(name, &|spelling| principal.may_read(spelling));
    (topic_index.unwrap_or(index), service)
}

/// The error for a missing permission on a service. `access` is `read` or `write`.
pub(crate) fn denied(access: &str, service: &str) -> Error {
    let prefix = service_prefix(service);
    Error::denied(&format!(
        "this needs {access} permission on the service {service:?}, or on the key prefix \"{}\" or \"*/\"",
        prefix.escape_ascii()
    ))
}

pub(crate) fn node_denied(access: &str, node: &str) -> Error {
    Error::denied(&format!("this needs {access} permission on the node {node:?}, or on the key prefix \"_nodes/\""))
}

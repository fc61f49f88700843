//! Catalog and health queries: consistency, blocking and permissions.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use conclave_api::Principal;
use conclave_registry::{Catalog, Service};
use http::{HeaderValue, Response, StatusCode};
use tokio::time::{Instant, timeout};

use crate::{
    Consul,
    listing::{List, ServiceView},
    params::Params,
    reply::{self, Error, Reply},
};

/// How often a query for an unknown service looks for one whose name differs only in case.
const OTHER_CASE_INTERVAL: Duration = Duration::from_secs(1);

/// A query that has started. It may block before it reads the catalog.
struct Query<'a> {
    consul: &'a Consul,
    catalog: &'a Catalog,
    /// The index that the client has seen, or 0.
    seen: i64,
    deadline: Instant,
}

impl Consul {
    pub(crate) async fn query_service(
        &self,
        view: ServiceView,
        name: &str,
        params: &Params,
        mut principal: Principal,
    ) -> Reply {
        let query = self.start(params).await?;
        let (index, _) = readable(query.catalog, name, &principal)?;
        if index <= query.seen {
            principal = query.block(service_changed(query.catalog, name, query.seen), &principal).await?;
        }
        let floor = query.index_floor();
        let (index, service) = readable(query.catalog, name, &principal)?;
        let body = match service.filter(|_| !params.node_meta) {
            Some(service) => self.cache.get(&service, view, &params.filter, &self.options.datacenter)?,
            None => Bytes::from_static(b"[]"),
        };
        Ok(self.indexed(body, index.max(floor)))
    }

    pub(crate) async fn query_list(
        &self,
        list: List,
        argument: String,
        params: &Params,
        mut principal: Principal,
    ) -> Reply {
        if list == List::ChecksInState && !["any", "passing", "warning", "critical", "unknown"].contains(&&*argument) {
            return Err(Error::invalid(format!(
                "invalid state {argument:?}: expected any, passing, warning or critical"
            )));
        }
        let query = self.start(params).await?;
        if query.catalog.index() <= query.seen {
            principal = query.block(query.catalog.changed(query.seen), &principal).await?;
        }
        // An index that is read before the data can repeat a change, but cannot hide one.
        let index = query.index_floor().max(query.catalog.index());
        let mut services = query.catalog.services();
        services.retain(|service| !params.node_meta && principal.may_read(service.name()));
        let datacenter = self.options.datacenter.clone();
        let body = self.access.json_reply(move |out| list.write(out, &services, &argument, &datacenter)).await?;
        Ok(self.indexed(body, index))
    }

    async fn start(&self, params: &Params) -> Result<Query<'_>, Error> {
        // The jitter spreads out the next requests of clients that woke up together.
        let deadline = Instant::now() + params.wait + (params.wait / 16).mul_f64(rand::random());
        let catalog = if params.stale { self.access.catalog()? } else { self.access.linearizable().await? };
        // An index from the future means either that this member lags, or that the client got it from Consul or from before
        // a restore. Only the leader can tell. In the second case the client needs a new index at once.
        let is_ahead = || params.index > catalog.revision().max(catalog.index());
        let is_foreign = is_ahead() && self.has_leader() && self.access.linearizable().await.is_ok() && is_ahead();
        Ok(Query { consul: self, catalog, seen: if is_foreign { 0 } else { params.index }, deadline })
    }

    fn has_leader(&self) -> bool {
        self.access.handle().status().leader.is_some()
    }

    /// Builds a response with the headers that clients require of a query.
    pub(crate) fn indexed(&self, body: Bytes, index: i64) -> Response<Bytes> {
        let mut response = reply::json(body);
        let headers = response.headers_mut();
        headers.insert("x-consul-index", index.max(1).into());
        headers
            .insert("x-consul-knownleader", HeaderValue::from_static(if self.has_leader() { "true" } else { "false" }));
        headers.insert("x-consul-lastcontact", HeaderValue::from_static("0"));
        response
    }
}

impl Query<'_> {
    /// Waits for a change, the deadline or shutdown, and returns the caller's permissions at that time.
    async fn block(&self, changed: impl Future<Output = ()>, principal: &Principal) -> Result<Principal, Error> {
        let Consul { access, metrics, .. } = self.consul;
        let _held = (access.watch_permit()?, metrics.blocked());
        tokio::select! {
            biased;
            () = changed => {}
            () = tokio::time::sleep_until(self.deadline) => {}
            () = access.stopping() => {}
        }
        Ok(access.refresh(principal)?)
    }

    /// The lowest index to report. Members number the same state differently, and a client's index should not go back when it
    /// changes members. A lagging member must not claim a revision that it has not reached, though.
    fn index_floor(&self) -> i64 {
        self.seen.min(self.catalog.revision())
    }
}

/// Looks a service up. As in Consul, case does not matter.
fn lookup(catalog: &Catalog, name: &str) -> (i64, Option<Arc<Service>>) {
    match catalog.lookup(name) {
        (index, None) => {
            catalog.service_ignoring_case(name).map_or((index, None), |found| (found.index(), Some(found)))
        }
        found => found,
    }
}

fn readable(catalog: &Catalog, name: &str, principal: &Principal) -> Result<(i64, Option<Arc<Service>>), Error> {
    let (index, service) = lookup(catalog, name);
    if principal.may_read(service.as_deref().map_or(name, Service::name)) {
        return Ok((index, service));
    }
    let text = format!("Permission denied: reading this service needs read permission on the key prefix \"{name}/\"");
    Err(Error::new(StatusCode::FORBIDDEN, text))
}

async fn service_changed(catalog: &Catalog, name: &str, seen: i64) {
    loop {
        let registered = lookup(catalog, name).1.map(|service| service.name().to_owned());
        if let Some(registered) = registered {
            return catalog.service_changed(&registered, seen).await;
        }
        if timeout(OTHER_CASE_INTERVAL, catalog.service_changed(name, seen)).await.is_ok() {
            return;
        }
    }
}

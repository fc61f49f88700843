//! Catalog and health queries: consistency, blocking and permissions.

use std::sync::Arc;

use bytes::Bytes;
use conclave_api::Principal;
use conclave_registry::{Catalog, MEMBERS_INTERVAL, MEMBERS_SERVICE, Service, service_prefix};
use http::StatusCode;
use tokio::time::{Instant, sleep, sleep_until};

use crate::{
    Consul,
    listing::{List, Listing, ServiceView},
    params::Params,
    reply::{Error, Reply},
    sieve::Sieve,
};

/// A query that has started. It may block before it reads the catalog.
pub(crate) struct Query<'a> {
    consul: &'a Consul,
    params: &'a Params,
    pub(crate) catalog: &'a Catalog,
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
        let sieve = Sieve::parse(&params.expression)?;
        let query = self.start_catalog_query(params).await?;
        let (index, _) = readable(query.catalog, name, &principal)?;
        if members(query.catalog, name).is_some() {
            // This index is a checksum, so it has no order.
            if index == params.index {
                principal = Box::pin(query.block(members_changed(query.catalog, index), &principal)).await?;
            }
        } else if index <= query.seen {
            principal = query.block(query.catalog.service_changed(name, query.seen), &principal).await?;
        }

        let (index, service) = readable(query.catalog, name, &principal)?;
        let datacenter = &self.options.datacenter;
        let body = match service {
            None => Bytes::from_static(b"[]"),
            Some(service) if sieve.keeps_all() => {
                self.access.retry_for_memory(|| self.cache.get(&service, view, &params.filter, datacenter)).await?
            }
            Some(service) => {
                let filter = params.filter.clone();
                let datacenter = datacenter.clone();
                self.sieved(sieve, move |out, sieve| view.write(out, &service, &filter, sieve, &datacenter)).await?
            }
        };
        Ok(self.indexed(body, index))
    }

    pub(crate) async fn query_list(
        &self,
        list: List,
        argument: String,
        params: &Params,
        mut principal: Principal,
    ) -> Reply {
        let sieve = Sieve::parse(&params.expression)?;
        let query = self.start_catalog_query(params).await?;
        let index_of: fn(&Catalog) -> i64 =
            if list == List::Services { Catalog::registration_index } else { Catalog::index };
        if index_of(query.catalog) <= query.seen {
            principal = query.block(query.catalog.changed(index_of, query.seen), &principal).await?;
        }

        // An index that is read before the data can repeat a change, but cannot hide one.
        let index = index_of(query.catalog);
        let mut services = query.catalog.services();
        services.extend(query.catalog.members());
        if list != List::Services {
            services.extend(query.catalog.node_records());
        }
        services.retain(|service| principal.may_read(service.name()));
        services.sort_by(|a, b| a.name().cmp(b.name()));

        let listing =
            Listing { services, argument, filter: params.filter.clone(), datacenter: self.options.datacenter.clone() };
        let body = self.sieved(sieve, move |out, sieve| listing.write(list, out, sieve)).await?;
        Ok(self.indexed(body, index))
    }

    pub(crate) async fn start_catalog_query<'a>(&'a self, params: &'a Params) -> Result<Query<'a>, Error> {
        // The jitter spreads out the next requests of clients that woke up together.
        let deadline = Instant::now() + params.wait + (params.wait / 16).mul_f64(rand::random());
        let catalog =
            if self.may_be_stale(params) { self.access.catalog()? } else { self.access.linearizable().await? };
        // An index from the future means either that this member lags, or that the client got it from Consul or from before
        // a restore. Only the leader can tell. In the second case the client needs a new index at once.
        let is_ahead = || params.index > catalog.revision().max(catalog.index());
        let is_foreign = is_ahead() && self.has_leader() && self.access.linearizable().await.is_ok() && is_ahead();
        Ok(Query { consul: self, params, catalog, seen: if is_foreign { 0 } else { params.index }, deadline })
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
        let _held = (access.watch_permit()?, metrics.blocked());
        let wait = async {
            tokio::select! {
                biased;
                () = changed => Ok(false),
                () = sleep_until(self.deadline) => Ok(true),
                () = access.stopping() => Ok(false),
                error = self.consul.leader_lost(self.params) => Err(error),
            }
        };
        let is_unchanged = access.waiting(std::pin::pin!(wait)).await?;

        // A member that has just been cut off sees no change either.
        if is_unchanged && !self.consul.may_be_stale(self.params) {
            Box::pin(access.linearizable()).await?;
        }
        Ok(access.refresh(principal)?)
    }
}

fn members(catalog: &Catalog, name: &str) -> Option<Arc<Service>> {
    if name.eq_ignore_ascii_case(MEMBERS_SERVICE) { catalog.members() } else { None }
}

async fn members_changed(catalog: &Catalog, seen: i64) {
    while catalog.members().is_some_and(|members| members.index() == seen) {
        sleep(MEMBERS_INTERVAL).await;
    }
}

/// Looks a service up. As in Consul, case does not matter.
fn readable(catalog: &Catalog, name: &str, principal: &Principal) -> Result<(i64, Option<Arc<Service>>), Error> {
    if let Some(members) = members(catalog, name).filter(|members| principal.may_read(members.name())) {
        return Ok((members.index(), Some(members)));
    }
    let (index, service) = catalog.lookup(name, &|spelling| principal.may_read(spelling));
    if service.is_some() || principal.may_read(name) { Ok((index, service)) } else { Err(denied("read", name)) }
}

/// `access` is `read` or `write`.
pub(crate) fn denied(access: &str, service: &str) -> Error {
    let prefix = service_prefix(service);
    let text = format!(
        "Permission denied: this needs {access} permission on the key prefix \"{}\" or \"*/\"",
        prefix.escape_ascii()
    );
    Error::new(StatusCode::FORBIDDEN, text)
}

//! Finds the instances that have an import's tag.
//!
//! The record of a managed instance has no tags, because older etcd resolvers crash on metadata. So a change of tags
//! changes no key that the sync may read, and the sync has to ask the registry repeatedly.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use conclave_client::{
    Error,
    registry::{Health, ServiceInstance},
};
use tokio::time::Instant;

use super::plan::Plan;
use crate::sync::{intent::Import, term::Term};

const PAUSE: Duration = Duration::from_millis(500);
/// Keeps the load on Conclave independent of the size of the service.
const PAUSE_PER_INSTANCE: Duration = Duration::from_millis(1);

#[derive(Default)]
pub(super) struct TagReader {
    /// `None` before the first read, and for an import without a tag.
    pub(super) next_read: Option<Instant>,
}

impl TagReader {
    pub(super) async fn read_if_due(&mut self, term: &Term, import: &Import, plan: &mut Plan) -> Result<(), Error> {
        let is_due = self.next_read.is_none_or(|at| at <= Instant::now());
        let Some(tag) = import.tag.as_ref().filter(|_| is_due) else { return Ok(()) };

        let _permit = term.listings.acquire().await;
        let instances = term.conclave.registry().instances(&import.name).await?;
        let mut listed = BTreeMap::<SocketAddr, bool>::new();
        for instance in &instances {
            if let Some(address) = address(instance) {
                *listed.entry(address).or_default() |= takes_calls_with(tag, instance);
            }
        }
        plan.select(&listed);

        let count = u32::try_from(instances.len()).unwrap_or(u32::MAX);
        self.next_read = Some(Instant::now() + PAUSE + PAUSE_PER_INSTANCE * count);
        Ok(())
    }
}

fn address(instance: &ServiceInstance) -> Option<SocketAddr> {
    let ip: IpAddr = instance.host.parse().ok()?;
    Some(SocketAddr::new(ip.to_canonical(), instance.port.try_into().ok()?))
}

/// Like DNS and Consul's API, this ignores the tag's case.
fn takes_calls_with(tag: &str, instance: &ServiceInstance) -> bool {
    matches!(instance.health(), Health::Passing | Health::Warning)
        && instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
}

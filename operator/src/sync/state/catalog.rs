//! Asks the catalog why an import is empty.
//!
//! The catalog forgets a service with its last instance, so a workload that is scaled to zero looks like a name that
//! never existed. An empty import is therefore a failure only if the catalog shows a cause.

use std::{net::IpAddr, time::Duration};

use conclave_client::{
    Error,
    registry::{Health, Registry, ServiceInstance},
};
use tokio::time::sleep;

use crate::sync::{
    intent::Import,
    problem::{Problem, Reason},
    term::Term,
};

/// The time that an instance which has just registered gets to appear in a slice.
const IMPORT_DELAY: Duration = Duration::from_secs(2);
/// Shorter words that differ in one letter usually name siblings, as in `shard-a` and `shard-b`, or `api` and `app`.
const MIN_MISTYPED_LETTERS: usize = 5;

/// `has_worked` says that the import has had an endpoint, so that its name is right.
pub(super) async fn explain(term: &Term, import: &Import, has_worked: bool) -> Result<Problem, Error> {
    let name = &import.name;
    let registry = term.conclave.registry();
    let permit = term.listings.acquire().await;
    let instances = registry.instances(name).await?;
    let cause = if !instances.is_empty() {
        let cause = why_unusable(import, &instances);
        drop((permit, instances));
        sleep(IMPORT_DELAY).await;
        Some(cause)
    } else if has_worked {
        None
    } else {
        intended_name(&registry, name).await?
    };

    let is_failure = cause.is_some();
    let cause = cause.unwrap_or_else(|| {
        "no instance is registered; unless the workload is scaled to zero, check the name with `conclavectl service \
         list`"
            .to_owned()
    });
    Ok(Problem::new(Reason::NoEndpoints, format!("nothing is imported from {name}: {cause}")).failing_if(is_failure))
}

fn why_unusable(import: &Import, instances: &[ServiceInstance]) -> String {
    let takes_calls = |instance: &&ServiceInstance| {
        matches!(instance.health(), Health::Passing | Health::Warning) && instance.weight != Some(0)
    };
    let mut serving: Vec<_> = instances.iter().filter(takes_calls).collect();
    let name = &import.name;
    if serving.is_empty() {
        return "each instance is unhealthy, starting, in maintenance or has the weight 0".to_owned();
    }
    if let Some(tag) = &import.tag {
        serving.retain(|instance| has_tag(instance, tag));
        if serving.is_empty() {
            return format!("no healthy instance has the tag {tag:?}");
        }
    }

    if serving.iter().all(|instance| !instance.record_format.is_empty()) {
        "the healthy instances are a framework's own records, which an import does not read".to_owned()
    } else if serving.iter().any(|instance| instance.host.parse::<IpAddr>().is_ok_and(|ip| !ip.is_loopback())) {
        format!(
            "the catalog has healthy instances, but an import reads only the records under {name}/, and not a prefix \
             from `conclavectl service expose`; if they are there, another Event has the cause"
        )
    } else {
        "the healthy instances have host names or loopback addresses, which an EndpointSlice cannot hold".to_owned()
    }
}

fn has_tag(instance: &ServiceInstance, tag: &str) -> bool {
    instance.tags.iter().any(|own| own.eq_ignore_ascii_case(tag))
}

/// Looks for the service that was meant by `name`, which has no instance.
async fn intended_name(registry: &Registry, name: &str) -> Result<Option<String>, Error> {
    let services = registry.services().await?;
    let names = || services.iter().map(|service| service.name.as_str());
    let find = |wanted: &str| names().find(|found| found.eq_ignore_ascii_case(wanted));

    let without_domain = name.split_once(".service.").map_or(name, |(start, _)| start);
    if let Some(found) = find(without_domain) {
        return Ok(Some(format!("unlike DNS, an import needs the exact name, which is {found:?}")));
    }
    if let Some((tag, rest)) = without_domain.split_once('.')
        && let Some(found) = find(rest)
        && registry.instances(found).await?.iter().any(|instance| has_tag(instance, tag))
    {
        return Ok(Some(format!("that is DNS's form for a tag; import {found:?} with conclave.dev/import-tag: {tag}")));
    }
    let similar = names().find(|found| is_mistyped(name, found));
    Ok(similar.map(|found| format!("the catalog has no such service, but it has {found:?}")))
}

/// Whether two names differ only in their separators, or by one slip in one word.
fn is_mistyped(name: &str, other: &str) -> bool {
    const SEPARATORS: [char; 3] = ['-', '_', '.'];
    let (words, others) = (name.split(SEPARATORS), other.split(SEPARATORS));
    if words.clone().count() != others.clone().count() {
        return false;
    }

    let is_long_word = |word: &str| word.len() >= MIN_MISTYPED_LETTERS && word.chars().all(char::is_alphabetic);
    let mut differing = words.zip(others).filter(|(word, other)| word != other);
    let is_slip = |(word, other)| is_long_word(word) && is_long_word(other) && strsim::osa_distance(word, other) == 1;
    differing.next().is_none_or(is_slip) && differing.next().is_none()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_is_told_from_a_sibling() {
        for (name, other) in [("paymnets", "payments"), ("payment", "payments"), ("shop_web", "shop-web")] {
            assert!(is_mistyped(name, other), "{name}");
        }
        for (name, other) in
            [("shard-a", "shard-b"), ("web1", "web2"), ("web-east", "web-west"), ("web", "web-2"), ("cart", "card")]
        {
            assert!(!is_mistyped(name, other), "{name}");
        }
    }
}

//! Finds what is wrong with a Service from its manifest and its slices alone.

use crate::sync::{
    intent::{Addresses, Export, Import},
    problem::{Problem, Reason},
    scope::{ObjectName, View},
    slice::{INSTALLATION_LABEL, MANAGER, MANAGER_LABEL, Origin, SERVICE_LABEL, Slice},
};

fn slices(view: &View, origin: Origin) -> impl Iterator<Item = &Slice> {
    view.slices.values().map(AsRef::as_ref).filter(move |slice| slice.origin == origin)
}

fn family(slice: &Slice) -> &'static str {
    if slice.is_ipv6 { "IPv6" } else { "IPv4" }
}

/// kube-proxy ignores a slice of a family that the Service lacks.
fn is_routed(view: &View, slice: &Slice) -> bool {
    let families = &view.intents.facts.families;
    families.is_empty() || families.iter().any(|found| found == family(slice))
}

fn is_ready(slice: &Slice, port_name: &str) -> bool {
    slice.addresses(port_name).any(|(_, endpoint)| endpoint.is_ready)
}

/// Whether an importing Service reaches an instance, or a Pod of its own.
pub(super) fn has_usable_endpoint(view: &View, import: &Import) -> bool {
    let mut current = slices(view, Origin::ThisInstallation).chain(slices(view, Origin::Native));
    current.any(|slice| is_routed(view, slice) && is_ready(slice, &import.port.name))
}

pub(super) fn wrong_family(view: &View, import: &Import) -> Option<Problem> {
    let family = family(slices(view, Origin::ThisInstallation).find(|slice| !is_routed(view, slice))?);
    let note = format!(
        "the instances of {} with {family} addresses get no requests, because the Service lacks that family; set \
         ipFamilyPolicy: RequireDualStack, create the Service again with ipFamilies: [{family}], or register \
         addresses of the Service's family",
        import.name
    );
    Some(if has_usable_endpoint(view, import) {
        Problem::new(Reason::WrongAddressFamily, note).failing_if(false)
    } else {
        Problem::new(Reason::NoEndpoints, note)
    })
}

/// With an export too, the selector is intended: the Service is moving from machines to Pods.
pub(super) fn leftover_selector(service: &ObjectName, view: &View) -> Option<Problem> {
    let ObjectName { namespace, name } = service;
    let intents = &view.intents;
    (intents.has_selector && intents.import.is_some() && intents.export.is_none()).then(|| {
        let note = format!(
            "the Service imports, but its selector also sends requests to every ready Pod, even to a standby; remove \
             it from the manifest, or run `kubectl -n {namespace} patch service {name} -p \
             '{{\"spec\":{{\"selector\":null}}}}'`; to reach both on purpose, add conclave.dev/export"
        );
        let selects_pods = slices(view, Origin::Native).any(|slice| !slice.endpoints.is_empty());
        Problem::new(Reason::LeftoverSelector, note).failing_if(selects_pods)
    })
}

/// Returns the name of a slice with endpoints that another installation wrote.
pub(super) fn foreign_slice(view: &View) -> Option<&str> {
    let is_foreign = |slice: &Slice| slice.origin == Origin::OtherInstallation && !slice.endpoints.is_empty();
    view.slices.iter().find(|(_, slice)| is_foreign(slice)).map(|(name, _)| name.as_str())
}

pub(super) fn other_installation(service: &ObjectName, view: &View, installation: &str) -> Option<Problem> {
    let ObjectName { namespace, name } = service;
    let note = format!(
        "the Service also reaches the EndpointSlice {}, which an installation other than {installation} wrote; if \
         that one was renamed or removed, run `kubectl -n {namespace} delete endpointslices -l \
         '{SERVICE_LABEL}={name},{MANAGER_LABEL}={MANAGER},{INSTALLATION_LABEL}!={installation}'`",
        foreign_slice(view)?
    );
    Some(Problem::new(Reason::OtherInstallation, note))
}

pub(super) fn empty_export(view: &View, export: &Export) -> Option<Problem> {
    let (is_balanced, lacks_address) = match &export.addresses {
        Addresses::Pods { .. } => (false, false),
        Addresses::LoadBalancer(addresses) => (true, addresses.is_empty()),
    };
    let sources = || view.slices.values().filter(|slice| is_balanced || slice.origin == Origin::Native);
    let endpoints = || sources().flat_map(|slice| &slice.endpoints);
    let has_source =
        view.intents.has_selector || sources().next().is_some() || (is_balanced && view.intents.import.is_some());

    let (cause, is_failure) = if sources().any(|slice| is_ready(slice, &export.port_name)) {
        (lacks_address.then_some("the load balancer has no address")?, true)
    } else if endpoints().any(|endpoint| endpoint.is_ready) {
        ("no ready Pod has a container port with the name in the Service's targetPort", true)
    } else if endpoints().any(|endpoint| !endpoint.is_terminating) {
        ("none of the Service's Pods is ready", true)
    } else if has_source {
        ("the Service has no running Pod; unless the workload is scaled to zero, check the selector", false)
    } else {
        ("the Service has no selector, so it has no Pods", true)
    };
    let note = format!("nothing is exported as {}: {cause}", export.name);
    Some(Problem::new(Reason::NoInstances, note).failing_if(is_failure))
}

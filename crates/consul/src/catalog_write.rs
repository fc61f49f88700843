//! `catalog/register` and `catalog/deregister`. A request can change a node and several instances, so all of its writes
//! are authorized and validated before the first is made.
//!
//! A node's *record* holds its address, metadata and checks. It is stored as an [`Instance`] of the hidden service
//! `_nodes`. A check's *owner* is the instance or node record that holds it.

use std::sync::Arc;

use conclave_api::Status;
use conclave_registry::{Catalog, Change, Check, CheckKind, Instance, NODES_LEVEL, Write, truncated};
use conclave_state::{auth::Access, error::Code};

use crate::{
    catalog::node_denied,
    catalog_entry::{Deregistration, Registration},
    json::{NODE_MAINTENANCE, SERVICE_MAINTENANCE},
    reply::Error,
    write::{Writer, register},
    write_rights::{change_denied, check_may_take_id, check_node_is_unchanged, is_kept_from_node},
};

/// One write: an instance or a node's record, and the change to it.
type Step = (Arc<Instance>, Change);

/// The rights that permit a step.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Right {
    /// The right to the record that it changes.
    Own,
    /// That right, or a Consul rule for the record's node. Such a rule lets a caller move and remove instances.
    OwnOrNode,
}

impl Writer<'_> {
    /// Registers a node, an instance and checks. A request may leave out some of these.
    pub(crate) async fn catalog_register(&self, catalog: &Catalog, mut request: Registration) -> Result<(), Error> {
        keep_known_spelling(catalog, &mut request);
        let stored_node = catalog.node_record(&request.node_name);
        // `node` and `instance` are the records to write. `SkipNodeUpdate` protects only a node that already exists.
        let mut node = if request.skip_node_update && stored_node.is_some() { None } else { request.node.take() };
        let mut instance = request.take_instance(node.as_ref().or(stored_node.as_deref()))?;
        if node.is_none() && instance.is_none() && !request.skip_node_update {
            return Err(Error::internal("Must provide address if SkipNodeUpdate is not set"));
        }

        if is_kept_from_node(&self.principal, catalog, &request.node_name) {
            let given = node.take().filter(|_| !request.skip_node_update);
            check_node_is_unchanged(catalog, &request.node_name, given.as_ref())?;
            if request.checks.iter().any(|(service_id, _)| service_id.is_empty()) {
                return Err(node_denied("write", &request.node_name));
            }
        }
        instance.iter().try_for_each(|instance| check_may_take_id(&self.principal, catalog, instance))?;

        let check_removals = self.removals_from_former_owners(catalog, &request);

        // A check whose node or instance is in the request is written with it. Any other is added to its stored owner.
        // An empty service ID means that the check belongs to the node.
        let mut check_steps = Vec::new();
        for (service_id, check) in request.checks {
            let owner_in_request = if service_id.is_empty() {
                node.as_mut()
            } else {
                instance.as_mut().filter(|instance| *instance.id == service_id)
            };
            match owner_in_request {
                Some(owner) => attach(owner, check),
                None => check_steps.push(add_to_stored_owner(catalog, &request.node_name, &service_id, check)?),
            }
        }
        check_steps.extend(check_removals);

        // Clients send the node's address along with an instance, but the instance works without a node record. If the
        // record cannot be written and has only that address, omit it instead of failing the request.
        if instance.is_some() && !self.can_write_node(&request.node_name).await {
            node.take_if(|node| is_only_an_address(node));
        }

        // The writes, in order:
        // 1. The node's record, and the stored instances that use its address if that has changed.
        // 2. The request's instance, the checks of stored owners, and the removal of checks from their former owners.
        // 3. If the node was renamed, the removal of everything under its former name.
        let moved = node.iter().flat_map(|node| instances_at_new_address(catalog, node));
        let registration = |one: Instance| (Arc::new(one.clone()), register(one, /* keep_other_checks */ true));
        let of_node = node.iter().cloned().chain(moved).map(|one| (registration(one), Right::OwnOrNode));
        let requested =
            instance.clone().map(registration).into_iter().chain(check_steps).map(|step| (step, Right::Own));
        let former_records: Vec<_> = node.iter().flat_map(|node| under_former_name(catalog, node)).collect();
        let removals = former_records.iter().map(|one| ((Arc::clone(one), Change::Deregister), Right::OwnOrNode));
        self.apply_all(of_node.chain(requested).chain(removals).collect()).await?;
        for former in former_records.iter().filter(|one| one.is_node()) {
            self.consul.end_sessions_of_node(former.node.to_string(), &self.principal).await?;
        }

        // Another service may have had an instance with the same ID on this node.
        match instance {
            Some(instance) => self.remove_replaced(catalog, &instance).await,
            None => Ok(()),
        }
    }

    /// Returns the writes that remove the request's checks from the node's other instances, or from its record.
    ///
    /// In Consul, a check's ID is unique on its node, so registering it with another service ID moves the check. Only
    /// checks that came from `catalog/register` are moved, and only from owners that the caller may write.
    fn removals_from_former_owners(&self, catalog: &Catalog, request: &Registration) -> Vec<Step> {
        let mut steps = Vec::new();
        for (_, check) in &request.checks {
            for owner in catalog.find_by_check(&request.node_name, &check.id) {
                let owner_id: &str = if owner.is_node() { "" } else { &owner.id };
                let stays_owner = request.checks.iter().any(|(id, given)| id == owner_id && given.id == check.id);
                let is_from_catalog_register =
                    owner.checks.iter().any(|own| own.id == check.id && matches!(own.kind, CheckKind::Reported { .. }));
                if !stays_owner && is_from_catalog_register && self.principal.may_change(&owner) {
                    steps.push((owner, Change::RemoveCheck(check.id.clone())));
                }
            }
        }
        steps
    }

    /// Whether the caller may write the node's record, and the cluster's feature level supports it.
    async fn can_write_node(&self, name: &str) -> bool {
        self.principal.may_write_node(name) && self.consul.access.handle().has_level(NODES_LEVEL).await
    }

    /// Removes the named instance, or else the named check, or else the whole node with its instances and sessions.
    pub(crate) async fn catalog_deregister(&self, catalog: &Catalog, request: Deregistration) -> Result<(), Error> {
        let is_whole_node = request.service_id.is_empty() && request.check_id.is_empty();
        if is_whole_node && is_kept_from_node(&self.principal, catalog, &request.node) {
            return Err(node_denied("write", &request.node));
        }

        let on_node = catalog.in_removal_order(&request.node);
        let steps = on_node.iter().filter_map(|instance| removal_step(&request, instance));
        self.apply_all(steps.map(|step| (step, Right::OwnOrNode)).collect()).await?;

        if is_whole_node {
            self.consul.end_sessions_of_node(request.node, &self.principal).await?;
        }
        Ok(())
    }

    /// Tries all steps without writing, and then writes them one by one. Skips an instance that has since been removed.
    ///
    /// This is not atomic. A trial does not see the effects of earlier steps, and if a write fails despite its trial,
    /// the writes before it remain.
    async fn apply_all(&self, steps: Vec<(Step, Right)>) -> Result<(), Error> {
        let access = &self.consul.access;
        let ignore_not_found = |result: Result<(), Status>| {
            result.or_else(|status| if status.code == Code::NotFound { Ok(()) } else { Err(status) })
        };

        // A single write needs no trial, because its failure leaves nothing half done.
        let trials = if steps.len() > 1 { &steps[..] } else { &[] };
        for ((instance, change), right) in trials {
            let has_node_rule =
                self.principal.rules().is_some_and(|rules| rules.nodes.allow(Access::Write, &instance.node_name()));
            let is_allowed = self.principal.may_change(instance) || (*right == Right::OwnOrNode && has_node_rule);
            if !is_allowed {
                return Err(change_denied(instance));
            }
            let write = Write { key: instance.key(), change: change.clone() };
            let planned = access.registry().plan(&access.handle().read_view(), &write).await;
            ignore_not_found(planned.map(drop).map_err(Status::from))?;
        }

        for ((instance, change), right) in steps {
            ignore_not_found(match right {
                Right::Own => access.write(&self.principal, &instance, change).await,
                Right::OwnOrNode => access.write_for_node(&self.principal, &instance, change).await,
            })?;
        }
        Ok(())
    }
}

/// Returns the write that `request` asks for on one instance or record of its node, if any.
fn removal_step(request: &Deregistration, instance: &Arc<Instance>) -> Option<Step> {
    let service_id = request.service_id.as_str();
    let check_id = request.check_id.as_str();
    let change = if !service_id.is_empty() {
        let is_named = !instance.is_node() && *instance.id == *service_id;
        is_named.then_some(Change::Deregister)
    } else if check_id.is_empty() {
        Some(Change::Deregister)
    } else if is_maintenance(instance, check_id) {
        Some(Change::Maintenance(None))
    } else {
        let has_check = instance.checks.iter().any(|check| *check.id == *check_id);
        has_check.then(|| Change::RemoveCheck(check_id.into()))
    };
    change.map(|change| (Arc::clone(instance), change))
}

/// Returns the write that adds a check to a stored instance, or to the node's record if `service_id` is empty.
fn add_to_stored_owner(catalog: &Catalog, node: &str, service_id: &str, check: Check) -> Result<Step, Error> {
    let (kind, owner) = if service_id.is_empty() {
        ("node", catalog.node_record(node))
    } else {
        ("service", catalog.find_instances(node, service_id).pop())
    };
    let missing = || Error::internal(format!("failed inserting check: Missing {kind} registration on node {node:?}"));
    let owner = owner.ok_or_else(missing)?;

    let change = if is_maintenance(&owner, &check.id) {
        Change::Maintenance(Some(truncated(&check.notes)))
    } else {
        Change::AddCheck(check)
    };
    Ok((owner, change))
}

/// Changes the request's node name to the capitalization that the catalog already has.
///
/// The key of an instance contains its node's name, so another spelling would add a second instance with the same ID.
fn keep_known_spelling(catalog: &Catalog, request: &mut Registration) {
    if catalog.has_node_exact_case(&request.node_name) {
        return;
    }
    let Some(known) = catalog.on_node(&request.node_name).into_iter().find(|one| !one.node.is_empty()) else { return };

    request.node_name = known.node.to_string();
    if let Some(node) = &mut request.node {
        node.id.clone_from(&known.node);
        node.node.clone_from(&known.node);
    }
}

/// Returns the records and instances of other nodes that have this node's UUID.
///
/// As in Consul, a known UUID with a new name replaces the former node and its instances.
fn under_former_name(catalog: &Catalog, node: &Instance) -> Vec<Arc<Instance>> {
    let same_id = node.node_uuid().map(|id| catalog.nodes_with_id(id)).unwrap_or_default();
    let former = same_id.iter().filter(|other| other.suffix != node.suffix);
    former.flat_map(|other| catalog.in_removal_order(&other.node)).collect()
}

/// Consul represents maintenance as a check with a reserved ID. Returns whether this is that ID for `owner`.
fn is_maintenance(owner: &Instance, check_id: &str) -> bool {
    if owner.is_node() {
        check_id == NODE_MAINTENANCE
    } else {
        check_id.strip_prefix(SERVICE_MAINTENANCE) == Some(&*owner.id)
    }
}

/// Adds a check to a node or instance that is about to be registered. Of two checks with one ID, the later counts.
fn attach(owner: &mut Instance, check: Check) {
    if is_maintenance(owner, &check.id) {
        owner.maintenance = Some(truncated(&check.notes));
    } else {
        owner.checks = owner.checks.iter().filter(|other| other.id != check.id).chain([&check]).cloned().collect();
    }
}

fn is_only_an_address(node: &Instance) -> bool {
    node.meta.is_empty()
        && node.checks.is_empty()
        && node.maintenance.is_none()
        && node.consul.as_ref().is_none_or(|fields| fields.tagged_addresses.is_empty())
}

/// New registrations for the instances that have no address of their own, if the node's address has changed.
fn instances_at_new_address(catalog: &Catalog, node: &Instance) -> Vec<Instance> {
    if catalog.node_record(&node.node).is_none_or(|stored| stored.host == node.host) {
        return Vec::new();
    }
    let mut moved: Vec<_> = catalog.on_node(&node.node).into_iter().map(Arc::unwrap_or_clone).collect();
    moved.retain(|instance| instance.consul.as_ref().is_some_and(|fields| fields.uses_node_address));
    for instance in &mut moved {
        instance.host = node.host.clone();
        // Registering keeps the stored checks and maintenance.
        instance.checks = Box::default();
        instance.maintenance = None;
    }
    moved
}

//! Registers one entry so that a healthy instance stays in service, and a failing one stays out of it.
//!
//! The members carry a status over by the check's ID. That is not enough after an edit: checks without an ID are
//! numbered, so adding one gives the others new IDs, or each other's.

use std::rc::Rc;

use conclave_registry::Health;
use futures::future::join_all;
use serde_json::json;

use super::{
    Check, Entry, Machine, Maintenance, Mode, Token,
    listing::{ListedCheck, Listing},
    maintenance_id,
};
use crate::{ApiError, encoded, log::announce};

/// The status from which a local check's runs count, given whether its service or node `was_healthy` in the listing.
pub(super) fn carried_over(
    check: &Check,
    initial: Option<Health>,
    was_healthy: Option<bool>,
    listing: &Listing,
) -> Option<Health> {
    let listed = listing.health_of(check.id());
    match (was_healthy, check.latest_result()) {
        // The listed status may be that of another check, so no failure is tolerated.
        (Some(false), Some(Health::Critical)) => Some(Health::Critical),
        (Some(false), Some(_)) => listed.or(initial),
        // One success is enough for a new check of a healthy instance.
        (Some(true), Some(result)) => listed.or(initial).or(Some(result)),
        _ => initial,
    }
}

impl Machine {
    pub(super) fn is_registered(&self, entry: &Entry, listing: &Listing) -> bool {
        let listed = entry.listed_fields(&listing.services);
        // Programs that share the node of `consul register` may add checks to its services.
        let has_surplus = self.options.mode == Mode::Agent
            && self.replaced_checks(entry, listing).is_some_and(|checks| !checks.is_empty());
        listed.is_some()
            && *entry.registered.borrow() == listed
            && self.checks_of(entry).iter().all(|check| listing.has_active_check(check.id()))
            && !has_surplus
    }

    /// The listed checks that a service no longer has. Returns `None` if the cluster must keep them, because one is
    /// missing here only through a mistake in the files.
    fn replaced_checks<'a>(&self, entry: &Entry, listing: &'a Listing) -> Option<Vec<&'a ListedCheck>> {
        let own = self.checks_of(entry);
        let mut replaced = Vec::new();
        for (id, check) in listing.checks_of(Some(entry.id())) {
            if entry.is_service() && check.may_be_an_agents() && own.iter().all(|own| own.id() != id) {
                if self.is_lost(id) {
                    return None;
                }
                replaced.push(check);
            }
        }
        Some(replaced)
    }

    /// Registers an entry, and puts it in force if it comes from a reload.
    pub(super) async fn register(&self, entry: &Rc<Entry>, listing: &Listing) -> Result<(), ApiError> {
        let former = self.entry(&entry.spec.key()).filter(|former| !Rc::ptr_eq(former, entry));
        let former_checks = former.map(|former| former.checks()).unwrap_or_default();
        let _paused = join_all(former_checks.iter().map(|check| check.pause_reports())).await;

        let checks = self.checks_of(entry);
        let replaced = self.replaced_checks(entry, listing);
        let was_healthy = listing.is_healthy(entry.spec.subject.as_deref());
        // The failing check may only have another ID now.
        let replaces_failure = replaced.iter().flatten().any(|check| check.status == Health::Critical);
        let mut bodies = Vec::new();
        for check in &checks {
            let is_new = entry.is_new.get() && !listing.has_active_check(check.id()) && !replaces_failure;
            let initial = Some(check.spec.initial_health).filter(|health| is_new && health.is_healthy());
            bodies.push(check.spec.body(self.starting_health(check, initial, was_healthy, listing)));

            let would_inherit_health = listing.health_of(check.id()).is_some_and(Health::is_healthy);
            if was_healthy == Some(false) && would_inherit_health && check.health() == Some(Health::Critical) {
                check.send_latest(&self.link).await?;
            }
        }

        let mut body = entry.spec.body_with(bodies);
        if entry.is_service() {
            match listing.services.get(entry.id()) {
                Some(listed) if entry.spec.has_tag_override => body["tags"] = listed["Tags"].clone(),
                Some(_) => {}
                None => self.register_maintenance_first(entry).await?,
            }
        }
        let definition = &entry.spec.definition;
        let path = format!("agent/{}/register?replace-existing-checks={}", definition.kind.name(), replaced.is_some());
        self.link.put(&path, &entry.token(), &body).await?;

        self.insert(entry);
        entry.is_new.set(false);
        for check in checks {
            check.allow_reports();
            check.report_soon();
        }
        announce(format_args!("{} registered", definition.label()));
        Ok(())
    }

    /// Settles the status of a check that has none yet, and returns the one to register it with.
    fn starting_health(
        &self,
        check: &Check,
        initial: Option<Health>,
        was_healthy: Option<bool>,
        listing: &Listing,
    ) -> Health {
        let start = carried_over(check, initial, was_healthy, listing);
        // Only an agent sees the later reports of programs.
        if let Some(start) = start.filter(|_| self.options.mode == Mode::Agent || check.spec.local().is_some()) {
            check.start_from(start);
        }

        // Where nothing is lost by it, the status follows in a report, which also has the output.
        let is_needed_at_once = was_healthy == Some(true) || initial.is_some();
        check.health().or(initial).filter(|_| is_needed_at_once).unwrap_or(Health::Critical)
    }

    /// A service in maintenance must not be in service between its registration and that of the maintenance. Only
    /// `catalog/register` takes both at once.
    async fn register_maintenance_first(&self, service: &Entry) -> Result<(), ApiError> {
        let id = maintenance_id(service.id());
        let Some(reason) = self.maintenance.borrow().get(&id).map(Maintenance::reason) else { return Ok(()) };
        if !self.has_claimed_node() {
            return Ok(());
        }
        let body = json!({
            "Node": self.link.node,
            "SkipNodeUpdate": true,
            "Service": { "ID": service.id(), "Service": service.spec.name },
            "Check": { "CheckID": id, "ServiceID": service.id(), "Notes": reason },
        });
        self.link.put("catalog/register", &service.token(), &body).await
    }

    pub(super) async fn correct_maintenance(&self, service: &Entry, listing: &Listing) -> Result<(), ApiError> {
        let id = maintenance_id(service.id());
        // The deregistration would have ended it, if it had reached the cluster.
        if service.follows_deregistration.get() && !self.maintenance.borrow().contains_key(&id) {
            let path = format!("agent/service/maintenance/{}?enable=false", encoded(service.id()));
            self.link.put(&path, &service.token(), &json!({})).await?;
        }
        service.follows_deregistration.set(false);
        self.restore_maintenance(&id, listing).await
    }

    pub(super) async fn restore_maintenance(&self, id: &str, listing: &Listing) -> Result<(), ApiError> {
        let wanted = self.maintenance.borrow().get(id).filter(|_| !listing.checks.contains_key(id)).cloned();
        let Some(wanted) = wanted else { return Ok(()) };
        match self.link.put(&wanted.path, &wanted.token, &json!({})).await {
            // A drained machine must stay drained after the administrator's token has gone.
            Err(error) if error.has_status(403) => self.link.put(&wanted.path, &Token::Own, &json!({})).await,
            outcome => outcome,
        }
    }
}

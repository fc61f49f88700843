//! A *round* compares a machine's entries with the cluster's listing, and corrects the cluster.
//!
//! Its order keeps failing instances out of service: the node's maintenance and checks are registered before the
//! services, and a check is removed only after its successors are registered.

use std::{
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use conclave_consul::for_agents::NODE_MAINTENANCE;
use conclave_registry::liveness;
use serde_json::json;

use super::{Entry, Machine, Mode, NO_LIVENESS, Token, entry::wait_for_first_results, listing::Listing};
use crate::{ApiError, Kind, encoded, log::warn};

/// How long after the start a round waits for the checks to run. The reports of the previous process are still valid then.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(3);

struct Round<'a> {
    machine: &'a Machine,
    /// What an agent's node had when the round began.
    node: Listing,
    /// What each token may read of the node, until the next registration.
    listings: BTreeMap<Token, Rc<Listing>>,
    refusals: Vec<String>,
}

impl Machine {
    /// Runs one round, and describes each registration that the cluster refused.
    pub async fn synchronize(&self) -> Result<Vec<String>, ApiError> {
        let _turn = self.turn.lock().await;
        if self.is_leaving() {
            return Ok(Vec::new());
        }
        let mut round =
            Round { machine: self, node: Listing::default(), listings: BTreeMap::new(), refusals: Vec::new() };
        match self.register_node().await {
            Err(error @ ApiError::Refused { .. }) if !error.is_members_fault() => {
                let refusal = format!("cannot register this machine's node: {error}");
                self.node.warn_once(&refusal);
                self.node.is_refused.set(true);
                round.refusals.push(refusal);
            }
            outcome => {
                round.node = outcome?;
                self.node.is_refused.set(false);
            }
        }
        self.link.may_report.set(!self.is_name_taken());
        if self.is_name_taken() {
            return Ok(vec!["another running machine has this node name".to_owned()]);
        }

        wait_for_first_results(&self.all_entries(), self.started_at + FIRST_RESULT_TIMEOUT).await;
        self.inherit_from_former_name().await?;
        round.run().await?;
        if round.refusals.is_empty() {
            self.remove_former_name().await?;
        } else {
            self.remove_former_instances().await?;
        }
        Ok(round.refusals)
    }

    /// Deregisters the services that the machine no longer has.
    pub(super) async fn remove_dropped_services(&self, node: &Listing) -> Result<(), ApiError> {
        self.remove_dropped(Kind::Service, node.services.keys().filter(|id| !node.is_foreign(id))).await
    }

    /// Deregisters those of the `listed` and the known entries of one kind that the machine no longer has.
    async fn remove_dropped(&self, kind: Kind, listed: impl Iterator<Item = &String>) -> Result<(), ApiError> {
        let mut dropped: BTreeSet<_> = listed.map(|id| (kind, id.clone())).collect();
        dropped.extend(self.known.borrow().iter().filter(|key| key.0 == kind).cloned());
        dropped.retain(|key| match key {
            key if self.mistakes.borrow().keys.contains(key) => false,
            (Kind::Check, id) => self.checks_named(id).is_empty() && !self.needs_placeholder(id),
            key => self.entry(key).is_none(),
        });

        for key @ (_, id) in &dropped {
            let field = if kind == Kind::Service { "ServiceID" } else { "CheckID" };
            let (path, body) = match &self.link.node {
                // On this route, write permission on the node is enough.
                Some(name) => ("catalog/deregister".to_owned(), json!({ "Node": name, field: id })),
                None => (format!("agent/{}/deregister/{}", kind.name(), encoded(id)), json!({})),
            };
            let outcome = self.link.put(&path, &Token::Own, &body).await;
            if outcome.is_ok() && !self.known.borrow().contains(key) {
                warn(format_args!("removed {} {id:?}, which was not registered through this agent", kind.name()));
            }
            if !outcome.as_ref().is_err_and(ApiError::is_transient) {
                self.mark_deregistered(key);
            }
            warn_if_refused(outcome, id)?;
        }
        if !dropped.is_empty() {
            self.save().await.unwrap_or_else(warn);
        }
        Ok(())
    }

    /// A file's definition without a token may use the agent's own or, as in Consul, the default one.
    fn switch_token(&self, entry: &Entry) -> bool {
        if self.options.mode != Mode::Agent || !entry.is_from_file() {
            return false;
        }
        let mut token = entry.token.borrow_mut();
        *token = match *token {
            Token::Own => Token::Default,
            Token::Default => Token::Own,
            Token::Given(_) => return false,
        };
        true
    }
}

impl Round<'_> {
    async fn run(&mut self) -> Result<(), ApiError> {
        let machine = self.machine;
        warn_if_refused(machine.restore_maintenance(NODE_MAINTENANCE, &self.node).await, "maintenance")?;
        warn_if_refused(machine.register_placeholders(&self.node).await, "the placeholder of an invalid check")?;
        let has_node_checks = self.synchronize_entries(Entry::is_node_check).await?;
        self.apply_edit().await?;
        if !machine.waiting.borrow().is_empty() {
            machine.register_waiting().await?;
            self.listings.clear();
        }
        machine.remove_dropped_services(&self.node).await?;
        self.synchronize_entries(|entry| !entry.is_node_check()).await?;

        if has_node_checks {
            // A service loses checks only with its registration, which replaces them in one step.
            let of_node =
                self.node.checks_of(None).filter(|(id, check)| *id != liveness::CHECK_ID && check.may_be_an_agents());
            machine.remove_dropped(Kind::Check, of_node.map(|(id, _)| id)).await?;
        }
        Ok(())
    }

    /// Returns whether the cluster has accepted all of the selected entries.
    async fn synchronize_entries(&mut self, is_selected: fn(&Entry) -> bool) -> Result<bool, ApiError> {
        let mut are_accepted = true;
        for entry in self.machine.all_entries() {
            // A separate check may have gone with its service during this round.
            if is_selected(&entry) && self.machine.entry(&entry.spec.key()).is_some() {
                are_accepted &= self.synchronize(&entry).await?;
                // After a refusal too: the cluster may have the entry from before its token was revoked.
                entry.checks().iter().for_each(|check| check.allow_reports());
            }
        }
        Ok(are_accepted)
    }

    async fn apply_edit(&mut self) -> Result<(), ApiError> {
        let machine = self.machine;
        let changed = machine.edit.borrow().changed.clone();
        for entry in changed {
            if self.synchronize(&entry).await? {
                machine.edit.borrow_mut().changed.retain(|other| !Rc::ptr_eq(other, &entry));
                machine.save().await.unwrap_or_else(warn);
            }
        }

        if machine.edit.borrow().changed.is_empty() {
            for key in machine.edit.take().removed {
                // A program may have taken the ID since.
                if machine.entry(&key).is_none_or(|entry| entry.is_from_file()) {
                    machine.remove_entry(&key);
                }
            }
        }
        Ok(())
    }

    /// Returns whether the cluster has accepted the entry.
    async fn synchronize(&mut self, entry: &Rc<Entry>) -> Result<bool, ApiError> {
        let label = entry.spec.definition.label();
        let own_reason = if self.machine.would_outlive_machine(&entry.spec) {
            Some(NO_LIVENESS.to_owned())
        } else {
            let missing = self.machine.missing_check(entry, &self.node);
            missing.map(|check| format!("not registered until its check {check:?} is corrected or deleted"))
        };
        let refusal = if let Some(reason) = own_reason {
            self.machine.refusals.report(entry.spec.definition.refusal(&reason));
            let refusal = format!("{label}: {reason}");
            warn(&refusal);
            Some(refusal)
        } else {
            let mut outcome = self.correct(entry).await;
            if outcome.as_ref().is_err_and(|error| error.has_status(403)) && self.machine.switch_token(entry) {
                outcome = self.correct(entry).await;
            }
            warn_if_refused(outcome, &label)?
        };

        let is_accepted = refusal.is_none();
        self.refusals.extend(refusal);
        Ok(is_accepted)
    }

    async fn correct(&mut self, entry: &Rc<Entry>) -> Result<(), ApiError> {
        let machine = self.machine;
        let mut listing = self.listing_for(entry).await?;
        let checks = machine.checks_of(entry);

        // The leader also removes an instance whose reports cannot reach it. Only this machine knows the difference.
        let is_listed = entry.listed_fields(&listing.services).is_some();
        if !is_listed && !entry.is_from_file() && checks.iter().any(|check| check.has_outlasted_its_service()) {
            machine.remove(&entry.spec.key());
            machine.save().await.unwrap_or_else(warn);
            return Ok(());
        }

        // A registration restarts the timer of a TTL check, so registering in every round would keep an instance
        // healthy after it has stopped sending heartbeats.
        if !machine.is_registered(entry, &listing) {
            machine.register(entry, &listing).await?;
            self.listings.clear();
            listing = self.listing_for(entry).await?;
            entry.registered.replace(entry.listed_fields(&listing.services));
        }
        if entry.is_service() {
            machine.correct_maintenance(entry, &listing).await?;
        }
        for check in checks {
            if check.health().is_some_and(|health| listing.health_of(check.id()) != Some(health)) {
                check.send_latest(&machine.link).await?;
            }
        }
        Ok(())
    }

    async fn listing_for(&mut self, entry: &Entry) -> Result<Rc<Listing>, ApiError> {
        let token = entry.token();
        if !self.listings.contains_key(&token) {
            self.listings.insert(token.clone(), Rc::new(Listing::read(&self.machine.link, &token).await?));
        }
        Ok(Rc::clone(&self.listings[&token]))
    }
}

/// Turns a refused request into a warning, so that one bad definition does not keep the others out of service. Returns
/// that warning.
pub(super) fn warn_if_refused(outcome: Result<(), ApiError>, label: &str) -> Result<Option<String>, ApiError> {
    match outcome {
        Ok(()) => Ok(None),
        Err(error) if error.is_members_fault() => Err(error),
        Err(ApiError::Refused { body, .. }) => {
            let refusal = format!("{label}: {body}");
            warn(&refusal);
            Ok(Some(refusal))
        }
        Err(error) => Err(error),
    }
}

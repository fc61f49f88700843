//! Follows the registrations and deregistrations of an agent's programs.

use super::{Entry, Key, Machine, Token, listing::Services};
use crate::{Kind, spec::Spec};

/// How many deregistered definitions are remembered, for programs that restart during an outage.
const MAX_DEREGISTERED: usize = 256;

impl Machine {
    /// Whether a member has accepted this very definition with this token, so that it needs no member now.
    pub(crate) fn was_accepted(&self, spec: &Spec, token: &Token) -> bool {
        let current = self.entry(&spec.key()).map(|entry| (entry.spec.definition.clone(), entry.token()));
        let deregistered = self.deregistered.borrow();
        let mut accepted = current.iter().chain(deregistered.iter());
        !self.lacks_owner(spec)
            && accepted.any(|(definition, holder)| *definition == spec.definition && self.link.is_same(holder, token))
    }

    /// Takes over a program's entry. `services` is the reply to `agent/services` after a member has accepted it, or
    /// `None` if the next round must register it.
    pub(crate) fn adopt(&self, spec: Spec, token: Token, replaces_checks: bool, services: Option<&Services>) {
        let former = self.entry(&spec.key());
        let entry = Entry::start(spec, token, &self.link);
        for check in entry.checks() {
            // A registration with a healthy status counts as a report.
            if check.spec.initial_health.is_healthy() {
                check.start_from(check.spec.initial_health);
            }
            check.allow_reports();
        }
        entry.registered.replace(services.and_then(|services| entry.listed_fields(services)));
        let follows_deregistration = former.as_ref().is_none_or(|former| former.follows_deregistration.get());
        let is_still_known = self.known.borrow().contains(&entry.spec.key());
        entry.follows_deregistration.set(follows_deregistration && is_still_known);
        self.insert(&entry);

        if let Some(owner) = entry.spec.owner().and_then(|id| self.entry(&(Kind::Service, id.to_owned()))) {
            owner.remove_check(entry.id());
        }
        if !entry.is_service() {
            return;
        }

        let stays = |id: &str| !replaces_checks && entry.spec.checks.iter().all(|check| check.id != id);
        self.entries.borrow_mut().retain(|(_, id), other| other.spec.owner() != Some(entry.id()) || stays(id));
        if let Some(former) = former.filter(|former| former.spec.name == entry.spec.name) {
            for kept in former.running.take().into_iter().filter(|running| stays(running.check.id())) {
                // The former token may be about to expire.
                kept.check.token.replace(entry.token());
                entry.running.borrow_mut().push(kept);
            }
        }
    }

    /// Drops a service, or every check with an ID. If the cluster still has it, the next round deregisters it.
    pub(crate) fn remove(&self, key: &Key) {
        let (kind, id) = key;
        for entry in self.all_entries() {
            if entry.spec.key() == *key || (*kind == Kind::Service && entry.spec.owner() == Some(id)) {
                self.remember_deregistered(&entry);
            }
        }

        self.remove_entry(key);
        if *kind == Kind::Check {
            self.maintenance.borrow_mut().remove(id);
            self.entries.borrow().values().for_each(|entry| entry.remove_check(id));
        }
    }

    fn remember_deregistered(&self, entry: &Entry) {
        let mut deregistered = self.deregistered.borrow_mut();
        deregistered.retain(|(definition, _)| *definition != entry.spec.definition);
        deregistered.push_front((entry.spec.definition.clone(), entry.token()));
        deregistered.truncate(MAX_DEREGISTERED);
    }
}

//! A service or a separate check that a machine keeps registered.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
};

use serde_json::Value;
use tokio::time::{Instant, timeout_at};

use super::{Check, Link, Token, check::RunningCheck, listing::Services};
use crate::{Kind, spec::Spec};

/// The kind and ID of an entry.
pub(crate) type Key = (Kind, String);

pub(crate) struct Entry {
    pub(super) spec: Spec,
    pub(super) token: Rc<RefCell<Token>>,
    /// The checks of the definition, as programs have changed them since.
    pub(super) running: RefCell<Vec<RunningCheck>>,
    /// The result of `listed_fields` after the last registration, or `None` before the first.
    pub(super) registered: RefCell<Option<Value>>,
    /// Whether the definition's initial statuses have yet to be sent. An instance that was removed because its checks
    /// fail must not pass when it is registered again.
    pub(super) is_new: Cell<bool>,
    /// Whether the cluster may still have the instance that a program deregistered before it registered this one.
    pub(super) follows_deregistration: Cell<bool>,
}

impl Entry {
    /// Starts the checks. They report nothing until they are allowed to.
    pub(super) fn start(spec: Spec, token: Token, link: &Rc<Link>) -> Rc<Self> {
        let token = Rc::new(RefCell::new(token));
        Rc::new(Self {
            running: RefCell::new(spec.checks.iter().map(|check| RunningCheck::start(check, &token, link)).collect()),
            registered: RefCell::default(),
            is_new: Cell::new(spec.definition.file.is_some()),
            follows_deregistration: Cell::new(false),
            spec,
            token,
        })
    }

    pub(super) fn id(&self) -> &str {
        &self.spec.definition.id
    }

    pub(super) fn is_service(&self) -> bool {
        self.spec.definition.kind == Kind::Service
    }

    pub(super) fn is_node_check(&self) -> bool {
        self.spec.subject.is_none()
    }

    pub(super) fn is_from_file(&self) -> bool {
        self.spec.definition.file.is_some()
    }

    pub(super) fn token(&self) -> Token {
        self.token.borrow().clone()
    }

    pub(super) fn checks(&self) -> Vec<Rc<Check>> {
        self.running.borrow().iter().map(|running| Rc::clone(&running.check)).collect()
    }

    pub(super) fn remove_check(&self, id: &str) {
        self.running.borrow_mut().retain(|running| running.check.id() != id);
    }

    /// Returns this service's main fields as the cluster lists them, or null for a separate check. They change if the
    /// cluster loses the registration, or is restored from a backup with an older one.
    pub(super) fn listed_fields(&self, services: &Services) -> Option<Value> {
        if !self.is_service() {
            return Some(Value::Null);
        }
        let service = services.get(self.id())?;
        let tags = (!self.spec.has_tag_override).then_some("Tags");
        let fields = ["Service", "Address", "Port", "Meta", "Weights"].into_iter().chain(tags);
        Some(fields.map(|field| service[field].clone()).collect())
    }
}

/// Waits until each local check has run once, or until the deadline.
pub(super) async fn wait_for_first_results(entries: &[Rc<Entry>], deadline: Instant) {
    for check in entries.iter().flat_map(|entry| entry.checks()) {
        let _ = timeout_at(deadline, check.wait_for_first_result()).await;
    }
}

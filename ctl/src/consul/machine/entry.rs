//! A service or a separate check that a machine keeps registered.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Instant,
};

use serde_json::Value;

use super::{Check, Link, Report, Token};
use crate::consul::{Definition, Kind, local_check::Runnable, text};

/// The kind and ID of an entry.
pub(crate) type Key = (Kind, String);

pub(crate) struct Entry {
    pub(super) definition: Definition,
    pub(crate) token: Rc<RefCell<Token>>,
    /// Those of the definition, as programs have changed them since.
    pub(super) checks: RefCell<Vec<Rc<Check>>>,
    /// The result of `listing` after the last registration, or `None` before the first.
    pub(super) registered: RefCell<Option<Value>>,
    /// Whether the definition's initial statuses have yet to be sent. An instance that was removed because its checks
    /// fail must not pass when it is registered again.
    pub(super) is_new: Cell<bool>,
}

impl Entry {
    pub(crate) fn new(definition: Definition, token: Token, runnable: Runnable) -> Result<Self, String> {
        let token = Rc::new(RefCell::new(token));
        let checks =
            definition.checks().iter().map(|given| Check::new(given.clone(), Rc::clone(&token), runnable).map(Rc::new));
        let checks = RefCell::new(checks.collect::<Result<_, _>>()?);
        Ok(Self { definition, token, checks, registered: RefCell::default(), is_new: Cell::new(true) })
    }

    pub(super) fn start(&self, link: &Rc<Link>) {
        self.checks.borrow().iter().for_each(|check| check.start(link));
    }

    pub(crate) fn key(&self) -> Key {
        (self.definition.kind, self.definition.id.clone())
    }

    pub(super) fn is_from_file(&self) -> bool {
        self.definition.file.is_some()
    }

    /// The ID of the service that a separate check belongs to.
    pub(super) fn owner(&self) -> Option<&str> {
        Some(text(&self.definition.body, "serviceid"))
            .filter(|id| self.definition.kind == Kind::Check && !id.is_empty())
    }

    /// The body for the members, with the initial statuses.
    pub(crate) fn first_body(&self) -> Value {
        self.body_with(self.checks.borrow().iter().map(|check| check.body.clone()).collect())
    }

    pub(super) fn body_with(&self, mut checks: Vec<Value>) -> Value {
        if self.definition.kind == Kind::Check {
            return checks.pop().unwrap_or_default();
        }
        let mut body = self.definition.body.clone();
        body["checks"] = checks.into();
        body
    }

    /// Returns this service's main fields from the reply to `agent/services`, or null for a separate check. They change
    /// if the cluster loses the registration, or is restored from a backup with an older one.
    pub(super) fn listing(&self, services: &Value) -> Option<Value> {
        if self.definition.kind == Kind::Check {
            return Some(Value::Null);
        }
        let service = services.get(&self.definition.id)?;
        // With tag override, other clients may change the tags.
        let tags = (self.definition.body["enabletagoverride"] != true).then_some("Tags");
        let fields = ["Service", "Address", "Port", "Meta", "Weights"].into_iter().chain(tags);
        Some(fields.map(|field| service[field].clone()).collect())
    }
}

/// A registration with a healthy status counts as a report.
pub(super) fn record_initial_status(check: &Check) {
    if let status @ ("passing" | "warning") = text(&check.body, "status") {
        check.record(Report { status: status.to_owned(), output: String::new(), at: Instant::now() });
    }
}

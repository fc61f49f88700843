//! Logs refused registrations, because their programs may ignore the error. Those that no member has seen are reported
//! to one, so that `conclavectl doctor` lists them too.

use std::{
    cell::RefCell,
    collections::VecDeque,
    time::{Duration, Instant},
};

use conclave_consul::for_agents::{Refusal, RefusalCause, RefusalLogLimit, Registration, RegistrationKind};
use http::Method;
use serde_json::json;
use tokio::{sync::Notify, time::sleep};

use super::{Machine, RETRY_INTERVAL, Token};
use crate::{ApiError, Definition, Kind, api::NO_LEADER, log::warn, text};

const MAX_UNREPORTED: usize = 64;
/// Limits the load that a program in a loop causes on the members.
const REPORT_PAUSE: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(crate) struct Refusals {
    log_limit: RefCell<RefusalLogLimit>,
    /// The oldest first.
    unreported: RefCell<VecDeque<Refusal>>,
    report_due: Notify,
}

/// Describes the refusal that a response with this status and body stands for.
pub(crate) fn refusal_of(registration: Registration, status: u16, body: &str) -> Refusal {
    let cause = match status {
        403 => RefusalCause::Denied,
        429 => RefusalCause::Limit,
        _ if body.starts_with(NO_LEADER) => RefusalCause::Outage,
        _ => RefusalCause::Other,
    };
    Refusal::new(registration, cause, body)
}

impl Definition {
    pub(super) fn registration(&self) -> Registration {
        let (kind, service_field) = match self.kind {
            Kind::Service => (RegistrationKind::Instance, "name"),
            Kind::Check => (RegistrationKind::Check, "serviceid"),
        };
        let service = text(&self.body, service_field).to_owned();
        Registration { kind, service, id: self.id.clone(), node: String::new() }
    }

    /// Describes a refusal that the machine has decided itself.
    pub(super) fn refusal(&self, reason: &str) -> Refusal {
        Refusal::new(self.registration(), RefusalCause::Other, reason)
    }
}

impl Refusals {
    pub(crate) fn log(&self, refusal: &Refusal) {
        if self.log_limit.borrow_mut().admits(refusal, Instant::now()) {
            let Refusal { registration, reason, .. } = refusal;
            let (service, id, remedy) = (&registration.service, registration.label(), refusal.remedy());
            warn(format_args!("refused a registration of {service:?} ({id:?}): {reason:?}; {remedy}"));
        }
    }

    /// Tells a member of the refusal, as soon as one answers.
    pub(crate) fn report(&self, refusal: Refusal) {
        let mut unreported = self.unreported.borrow_mut();
        unreported.retain(|earlier| earlier.registration != refusal.registration);
        if unreported.len() == MAX_UNREPORTED {
            unreported.pop_front();
        }
        unreported.push_back(refusal);
        self.report_due.notify_one();
    }

    /// Drops the report about a registration that has been accepted since.
    pub(crate) fn forget(&self, accepted: Registration) {
        let accepted = accepted.shortened();
        self.unreported.borrow_mut().retain(|refusal| refusal.registration != accepted);
    }
}

impl Machine {
    /// Never completes.
    pub(super) async fn report_refusals(&self) {
        loop {
            let oldest = self.refusals.unreported.borrow().front().cloned();
            let Some(refusal) = oldest else {
                self.refusals.report_due.notified().await;
                continue;
            };

            let request =
                self.link.request(Method::PUT, "agent/refusal", &Token::Own, json!(refusal).to_string().into());
            if self.link.api.call_once(&request).await.as_ref().is_err_and(ApiError::is_transient) {
                sleep(RETRY_INTERVAL).await;
            } else {
                // Any other error is final. A member of 0.7 lacks the route.
                self.refusals.forget(refusal.registration);
                sleep(REPORT_PAUSE).await;
            }
        }
    }
}

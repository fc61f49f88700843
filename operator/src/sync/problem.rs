//! Reports a Service's problems as Events, in the log and in the metrics.

use std::time::Duration;

use conclave_client::{Code, Error};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    intent::Intent,
    metrics::Counted,
    scope::{ObjectName, View},
    slice::{MANAGER_LABEL, POD_CONTROLLER, SERVICE_LABEL},
    term::Term,
};

/// The least time between two reports for one import or export.
const PAUSE: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// By default, Kubernetes deletes an Event after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// The API server refuses a note of more than 1 KiB.
const MAX_NOTE_BYTES: usize = 1_000;

/// The names of the variants are the reasons of the Events.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Reason {
    InvalidAnnotation,
    PermissionDenied,
    InstanceSkipped,
    LeftoverEndpoints,
    ExportFailed,
    ImportFailed,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Problem {
    pub(super) reason: Reason,
    note: String,
}

impl Problem {
    pub(super) fn new(reason: Reason, mut note: String) -> Self {
        note.truncate(note.floor_char_boundary(MAX_NOTE_BYTES));
        Self { reason, note }
    }

    pub(super) fn of_intent<T>(intent: &Intent<T>) -> Option<Self> {
        Some(Self::new(Reason::InvalidAnnotation, intent.as_ref()?.as_ref().err()?.clone()))
    }

    /// When a Service loses its selector, Kubernetes keeps its slices, and also starts to mirror its old Endpoints.
    pub(super) fn of_leftovers(service: &ObjectName, view: &View) -> Option<Self> {
        let ObjectName { namespace, name } = service;
        let has_leftovers = !view.intents.has_selector
            && view.slices.values().any(|slice| slice.is_from_kubernetes && !slice.endpoints.is_empty());
        has_leftovers.then(|| {
            let note = format!(
                "the Service has no selector, but still reaches endpoints that Kubernetes wrote; unless you want them, \
                 run `kubectl -n {namespace} delete endpoints {name}` and `kubectl -n {namespace} delete endpointslices \
                 -l {SERVICE_LABEL}={name},{MANAGER_LABEL}={POD_CONTROLLER}`"
            );
            Self::new(Reason::LeftoverEndpoints, note)
        })
    }

    pub(super) fn of_import(name: &str, error: &Error) -> Self {
        if is_denied(error) {
            let note = format!("permission denied: the sync's user needs to read the prefix {name}/");
            return Self::new(Reason::PermissionDenied, note);
        }
        Self::new(Reason::ImportFailed, format!("cannot read {name}/ in Conclave: {error}"))
    }

    pub(super) fn of_export(name: &str, error: &Error) -> Self {
        if is_denied(error) {
            let note = format!("permission denied: the sync's user needs to read and write the prefix {name}/");
            return Self::new(Reason::PermissionDenied, note);
        }
        Self::new(Reason::ExportFailed, format!("cannot update {name}/ in Conclave: {error}"))
    }

    pub(super) fn of_slice(error: &kube::Error) -> Self {
        let (reason, cause) = match error {
            // A used-up ResourceQuota has the same status.
            kube::Error::Api(status) if status.is_forbidden() && !status.message.contains("exceeded quota") => {
                (Reason::PermissionDenied, status.message.clone())
            }
            kube::Error::Api(status) => (Reason::ImportFailed, status.message.clone()),
            _ => (Reason::ImportFailed, error.to_string()),
        };
        Self::new(reason, format!("cannot update an EndpointSlice: {cause}"))
    }
}

pub(super) fn is_denied(error: &Error) -> bool {
    matches!(error, Error::Refused { code: Code::PermissionDenied, .. })
}

/// The current problems of an import or export.
#[derive(Default)]
pub(super) struct Problems(watch::Sender<Vec<Problem>>);

impl Problems {
    pub(super) fn set(&self, problems: impl IntoIterator<Item = Problem>) {
        let mut problems: Vec<_> = problems.into_iter().collect();
        problems.dedup();
        if *self.0.borrow() != problems {
            self.0.send_replace(problems);
        }
    }

    /// Reports the problems until the future is dropped. It runs beside the work, which a slow API server must not delay.
    pub(super) async fn report(&self, term: &Term, service: &ObjectName, view: watch::Receiver<View>) {
        tokio::join!(self.count(term), self.publish(term, service, view));
    }

    async fn count(&self, term: &Term) {
        let is_failure =
            |problem: &Problem| !matches!(problem.reason, Reason::InstanceSkipped | Reason::LeftoverEndpoints);
        let mut problems = self.0.subscribe();
        loop {
            let fails = problems.borrow_and_update().iter().any(is_failure);
            let _failing = fails.then(|| Counted::new(&term.metrics.failing));
            _ = problems.changed().await;
        }
    }

    async fn publish(&self, term: &Term, service: &ObjectName, view: watch::Receiver<View>) {
        let mut problems = self.0.subscribe();
        let mut published = Vec::new();
        loop {
            let current = problems.borrow_and_update().clone();
            published.retain(|problem| current.contains(problem));
            let Some(problem) = current.into_iter().find(|problem| !published.contains(problem)) else {
                if timeout(REPEAT_INTERVAL, problems.changed()).await.is_err() {
                    published.clear();
                }
                continue;
            };

            let ObjectName { namespace, name } = service;
            tracing::warn!(namespace, service = name, reason = ?problem.reason, "{}", problem.note);
            let uid = view.borrow().intents.uid.clone();
            match term.request(&term.event_requests, Box::pin(create_event(term, service, uid, &problem))).await {
                Ok(()) => {
                    published.push(problem);
                    sleep(PAUSE).await;
                }
                Err(error) => {
                    tracing::warn!(namespace, service = name, %error, "cannot create an Event; retrying");
                    sleep(RETRY_DELAY).await;
                }
            }
        }
    }
}

async fn create_event(term: &Term, service: &ObjectName, uid: Option<String>, problem: &Problem) -> kube::Result<()> {
    let regarding = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Service".to_owned()),
        namespace: Some(service.namespace.clone()),
        name: Some(service.name.clone()),
        uid,
        ..Default::default()
    };
    let event = Event {
        type_: EventType::Warning,
        reason: format!("{:?}", problem.reason),
        note: Some(problem.note.clone()),
        action: "Sync".to_owned(),
        secondary: None,
    };

    // A recorder that is kept would merge Events with one reason, and show only the first note.
    let reporter = Reporter { controller: "conclave-sync".to_owned(), instance: Some(term.settings.identity.clone()) };
    Recorder::new(term.kubernetes.clone(), reporter).publish(&event, &regarding).await
}

//! Reports a Service's problems as Events, in the log and in the metrics.

use std::{collections::BTreeSet, time::Duration};

use conclave_client::{Code, Error};
use k8s_openapi::api::core::v1::ObjectReference;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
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
/// After this many Events in quick succession, each further one waits for `SUSTAINED_PAUSE`.
const BURST: u32 = 10;
const SUSTAINED_PAUSE: Duration = Duration::from_secs(60);
/// How long a problem must stay away before an Event says so. A retry can hide it for a moment.
const RECOVERY_DELAY: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(15);
/// By default, Kubernetes deletes an Event after an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// The API server refuses a note of more than 1 KiB.
const MAX_NOTE_BYTES: usize = 1_000;

/// The names of the variants are the reasons of the Events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reason {
    NoEndpoints,
    NoInstances,
    WrongAddressFamily,
    LeftoverSelector,
    OtherInstallation,
    IgnoredAnnotation,
    InvalidAnnotation,
    PermissionDenied,
    InstanceSkipped,
    LeftoverEndpoints,
    LocalTrafficPolicy,
    ExportFailed,
    ImportFailed,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Problem {
    pub(super) reason: Reason,
    note: String,
    /// Whether it counts for the alert.
    is_failure: bool,
}

impl Problem {
    pub(super) fn new(reason: Reason, mut note: String) -> Self {
        // A note may quote a record, and `kubectl` prints it to a terminal.
        let is_printable = |letter: char| matches!(letter, '"' | '\'' | '\\') || letter.escape_debug().len() == 1;
        if !note.chars().all(is_printable) {
            let escape = |letter: char| {
                if is_printable(letter) { letter.to_string() } else { letter.escape_debug().to_string() }
            };
            note = note.chars().map(escape).collect();
        }
        note.truncate(note.floor_char_boundary(MAX_NOTE_BYTES));
        Self { reason, note, is_failure: reason != Reason::InstanceSkipped }
    }

    pub(super) fn failing_if(self, is_failure: bool) -> Self {
        Self { is_failure, ..self }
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
        let is_empty = |problem: &Problem| matches!(problem.reason, Reason::NoEndpoints | Reason::NoInstances);
        let mut problems = self.0.subscribe();
        loop {
            let current = problems.borrow_and_update().clone();
            let _failing =
                current.iter().any(|problem| problem.is_failure).then(|| Counted::new(&term.metrics.failing));
            let _empty = current.iter().any(is_empty).then(|| Counted::new(&term.metrics.empty));
            _ = problems.changed().await;
        }
    }

    async fn publish(&self, term: &Term, service: &ObjectName, view: watch::Receiver<View>) {
        let ObjectName { namespace, name } = service;
        let mut problems = self.0.subscribe();
        let mut published: Vec<Problem> = Vec::new();
        // The reasons whose last Event is a warning.
        let mut open = BTreeSet::new();
        let mut pace = Pace(Instant::now());
        loop {
            let current = problems.borrow_and_update().clone();
            published.retain(|problem| current.iter().any(|other| other.note == problem.note));
            let ended = open.iter().copied().find(|reason| current.iter().all(|problem| problem.reason != *reason));
            let new = current.into_iter().find(|problem| published.iter().all(|other| other.note != problem.note));

            let event = if let Some(Problem { reason, note, .. }) = &new {
                tracing::warn!(namespace, service = name, ?reason, "{note}");
                event(EventType::Warning, format!("{reason:?}"), note.clone())
            } else if let Some(reason) = ended {
                if timeout(RECOVERY_DELAY, problems.changed()).await.is_ok() {
                    continue;
                }
                tracing::info!(namespace, service = name, ?reason, "the problem has ended");
                event(EventType::Normal, "Recovered".to_owned(), format!("the problem {reason:?} has ended"))
            } else {
                if timeout(REPEAT_INTERVAL, problems.changed()).await.is_err() {
                    published.clear();
                }
                continue;
            };

            let uid = view.borrow().intents.uid.clone();
            let creation = Box::pin(create_event(term, service, uid, &event));
            if let Err(error) = term.request(&term.event_requests, creation).await {
                tracing::warn!(namespace, service = name, %error, "cannot create an Event; retrying");
                sleep(RETRY_DELAY).await;
                continue;
            }

            if let Some(problem) = new {
                open.insert(problem.reason);
                published.push(problem);
            } else {
                open.retain(|reason| Some(*reason) != ended);
            }
            sleep(pace.pause_after_event(Instant::now())).await;
        }
    }
}

/// Limits the Events of a problem that keeps changing. It holds the time at which the whole burst is available again.
struct Pace(Instant);

impl Pace {
    fn pause_after_event(&mut self, now: Instant) -> Duration {
        self.0 = self.0.max(now) + SUSTAINED_PAUSE;
        (self.0 - now).saturating_sub(SUSTAINED_PAUSE * (BURST - 1)).max(PAUSE)
    }
}

fn event(type_: EventType, reason: String, note: String) -> Event {
    Event { type_, reason, note: Some(note), action: "Sync".to_owned(), secondary: None }
}

async fn create_event(term: &Term, service: &ObjectName, uid: Option<String>, event: &Event) -> kube::Result<()> {
    let regarding = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Service".to_owned()),
        namespace: Some(service.namespace.clone()),
        name: Some(service.name.clone()),
        uid,
        ..Default::default()
    };

    // A recorder that is kept would merge Events with one reason, and show only the first note.
    let reporter = Reporter { controller: "conclave-sync".to_owned(), instance: Some(term.settings.identity.clone()) };
    Recorder::new(term.kubernetes.clone(), reporter).publish(event, &regarding).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_problem_that_keeps_changing_gets_a_burst_of_events_and_then_one_a_minute() {
        let start = Instant::now();
        let (mut pace, mut now, mut events) = (Pace(start), start, 0);
        while now < start + SUSTAINED_PAUSE * 60 {
            now += pace.pause_after_event(now);
            events += 1;
        }
        assert_eq!(events, BURST + 59);
        assert_eq!(pace.pause_after_event(now + SUSTAINED_PAUSE * BURST), PAUSE);
    }

    #[test]
    fn a_note_is_one_short_line_of_text() {
        let note = |text: &str| Problem::new(Reason::InstanceSkipped, text.to_owned()).note;
        assert_eq!(note("\"é\"\n\u{1b}[2J\u{202e}"), r#""é"\n\u{1b}[2J\u{202e}"#);
        assert_eq!(note(&"\n".repeat(MAX_NOTE_BYTES)).len(), MAX_NOTE_BYTES);
    }
}

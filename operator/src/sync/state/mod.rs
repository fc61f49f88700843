//! Reports a Service that cannot work although no read or write fails, as when its import finds no instance.
//!
//! It judges the result that Kubernetes shows, so it needs nothing from the tasks that import and export.

mod catalog;
mod facts;
mod findings;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

pub(super) use self::facts::Facts;
use super::{
    intent::Import,
    problem::{Problem, Problems, Reason, is_denied},
    scope::{ObjectName, View},
    term::Term,
};

/// How long a state must last before it is reported. A handover or a change in several steps is shorter.
const REPORT_DELAY: Duration = Duration::from_secs(30);
/// How often the catalog is asked again about an import that stays empty.
const EXPLANATION_INTERVAL: Duration = Duration::from_secs(60);

pub(super) fn is_needed(view: &View) -> bool {
    let intents = &view.intents;
    let is_annotated = intents.import.is_some() || intents.export.is_some() || intents.facts.ignored.is_some();
    intents.uid.is_some() && (is_annotated || findings::foreign_slice(view).is_some())
}

/// Returns once the Service is deleted. It outlasts the annotations, because removing one can be the repair.
pub(super) async fn run(term: Arc<Term>, service: ObjectName, view: watch::Receiver<View>) {
    let problems = Problems::default();
    let mut observer =
        Observer { term: &term, service: &service, view: view.clone(), due: BTreeMap::new(), import: None };
    tokio::select! {
        () = observer.run(&problems) => {}
        () = problems.report(&term, &service, view) => {}
    }
}

struct Observer<'t> {
    term: &'t Term,
    service: &'t ObjectName,
    view: watch::Receiver<View>,
    /// From when each current finding is reported.
    due: BTreeMap<Reason, Instant>,
    import: Option<ObservedImport>,
}

struct ObservedImport {
    import: Import,
    has_worked: bool,
    /// When to ask the catalog why the import is empty. It is `None` while it is not.
    explain_at: Option<Instant>,
    explanation: Option<Problem>,
}

impl Observer<'_> {
    async fn run(&mut self, problems: &Problems) {
        let uid = self.view.borrow().intents.uid.clone();
        while uid.is_some() && self.view.borrow_and_update().intents.uid == uid {
            let now = Instant::now();
            problems.set(self.lasting_problems(now));

            let explain_at = self.import.as_ref().and_then(|observed| observed.explain_at);
            let next_due = self.due.values().copied().filter(|due| *due > now).min();
            tokio::select! {
                Ok(()) = self.view.changed() => {}
                () = sleep_until(next_due.unwrap_or(now)), if next_due.is_some() => {}
                () = sleep_until(explain_at.unwrap_or(now)), if explain_at.is_some() => self.explain().await,
                else => return,
            }
        }
    }

    fn lasting_problems(&mut self, now: Instant) -> Vec<Problem> {
        let view = self.view.borrow();
        let wrong_family = view.valid_import.as_ref().and_then(|import| findings::wrong_family(&view, import));
        self.import = ObservedImport::updated(self.import.take(), &view, now);
        let empty_import = self.import.as_ref().filter(|observed| observed.explain_at.is_some());

        let mut found: Vec<_> = [
            findings::leftover_selector(self.service, &view),
            findings::other_installation(self.service, &view, &self.term.settings.installation),
            view.valid_export.as_ref().and_then(|export| findings::empty_export(&view, export)),
            wrong_family.or_else(|| empty_import?.explanation.clone()),
        ]
        .into_iter()
        .flatten()
        .collect();

        // An import's time runs from when it became empty, before anything explains that.
        let reasons = found.iter().map(|problem| problem.reason).chain(empty_import.map(|_| Reason::NoEndpoints));
        self.due =
            reasons.map(|reason| (reason, self.due.get(&reason).copied().unwrap_or(now + REPORT_DELAY))).collect();
        found.retain(|problem| self.due.get(&problem.reason).is_some_and(|due| *due <= now));
        found.extend(view.intents.facts.ignored.clone());
        found
    }

    async fn explain(&mut self) {
        let Some(observed) = &mut self.import else { return };
        let explaining = catalog::explain(self.term, &observed.import, observed.has_worked);
        let ObjectName { namespace, name } = self.service;
        match Box::pin(explaining).await {
            Ok(problem) => observed.explanation = Some(problem),
            // The import reports that itself.
            Err(error) if is_denied(&error) => {}
            Err(error) => {
                tracing::warn!(namespace, service = name, %error, "cannot ask the catalog about an empty import");
                let note = format!("nothing is imported from {}; the sync's log has more", observed.import.name);
                observed.explanation.get_or_insert(Problem::new(Reason::NoEndpoints, note).failing_if(false));
            }
        }
        observed.explain_at = Some(Instant::now() + EXPLANATION_INTERVAL);
    }
}

impl ObservedImport {
    fn updated(former: Option<Self>, view: &View, now: Instant) -> Option<Self> {
        let import = view.valid_import.clone()?;
        if findings::has_usable_endpoint(view, &import) {
            return Some(Self { import, has_worked: true, explain_at: None, explanation: None });
        }

        let first_explanation = Some(now + REPORT_DELAY);
        Some(match former {
            Some(former) if former.import == import => {
                Self { explain_at: former.explain_at.or(first_explanation), ..former }
            }
            // The former explanation stays for now, because the Service has not recovered.
            _ => Self {
                import,
                has_worked: false,
                explain_at: first_explanation,
                explanation: former.and_then(|former| former.explanation),
            },
        })
    }
}

//! Keeps the records of one Service equal to its ready Pods.

mod lease;
mod plan;
mod records;

use std::sync::Arc;

use conclave_client::{Backoff, Error};
use futures::future::OptionFuture;
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

pub(super) use self::lease::{Leases, Marker, markers, renew_all};
use self::{
    lease::Lease,
    records::{Goal, Records},
};
use super::{
    metrics::Counted,
    problem::{Problem, Problems, Reason, is_denied},
    scope::{ObjectName, View},
    term::Term,
};

/// Returns once the Service exports nothing and has no records. `marker` is what an earlier term left for it.
pub(super) async fn run(term: Arc<Term>, service: ObjectName, view: watch::Receiver<View>, marker: Option<Marker>) {
    let _counted = Counted::new(&term.metrics.exports);
    let problems = Problems::default();
    let lease = Lease::new(&term, &service, marker);
    let mut exporter = Exporter { term: &term, service: &service, view: view.clone(), lease, records: None };
    tokio::select! {
        () = exporter.run(&problems) => {}
        () = problems.report(&term, &service, view) => {}
    }
}

struct Exporter<'t> {
    term: &'t Term,
    service: &'t ObjectName,
    view: watch::Receiver<View>,
    lease: Lease<'t>,
    records: Option<Records<'t>>,
}

impl Exporter<'_> {
    async fn run(&mut self, problems: &Problems) {
        let mut backoff = Backoff::default();
        loop {
            let intent = {
                let view = self.view.borrow_and_update();
                view.is_listed.then(|| view.intents.export.clone())
            };
            if let Some(Some(Err(mistake))) = intent {
                // Nothing keeps the records true now. The lease is not renewed, which leaves time to mend the mistake.
                self.records = None;
                problems.set([Problem::new(Reason::InvalidAnnotation, mistake)]);
                _ = self.view.changed().await;
                continue;
            }

            self.lease.renew_if_due().await;
            let goal = match (intent.map(|intent| intent.and_then(Result::ok)), self.lease.name()) {
                (None, _) => None,
                (Some(Some(export)), name) if name.is_none_or(|name| name == export.name) => Some(Goal::Export(export)),
                (Some(_), Some(name)) => Some(Goal::Withdraw(name.to_owned())),
                (Some(_), None) => return,
            };
            let outcome = match &goal {
                Some(goal) => Box::pin(self.step(goal)).await,
                None => Ok(true),
            };

            let name = goal.as_ref().map(Goal::name).or(self.lease.name()).unwrap_or_default();
            let failure = outcome.as_ref().err().or(self.lease.failure());
            problems.set(failure.map(|error| Problem::of_export(name, error)));
            if !matches!(outcome, Ok(false)) {
                self.wait(&mut backoff, outcome.is_err()).await;
            }
        }
    }

    /// Moves towards `goal`. Returns false if another step should follow at once.
    async fn step(&mut self, goal: &Goal) -> Result<bool, Error> {
        let outcome = self.write(goal).await;
        match goal {
            Goal::Export(_) => outcome,
            Goal::Withdraw(_) => {
                // Records that the sync may no longer delete expire with their lease.
                outcome.or_else(|error| if is_denied(&error) { Ok(true) } else { Err(error) })?;
                self.lease.give_up().await?;
                self.records = None;
                Ok(false)
            }
        }
    }

    async fn write(&mut self, goal: &Goal) -> Result<bool, Error> {
        let records = match self.records.take().filter(|records| records.goal == *goal) {
            Some(records) => records,
            None => Records::open(self.term, self.service, goal.clone()).await?,
        };
        let records = self.records.insert(records);
        records.set_slices(&self.view.borrow().slices);

        let is_done = records.write(&mut self.lease).await?;
        if is_done {
            self.lease.drop_replaced();
        }
        Ok(is_done)
    }

    /// Waits for a change on either side, the next renewal, or the time to retry.
    async fn wait(&mut self, backoff: &mut Backoff, has_failed: bool) {
        let renew_at = self.lease.renew_at();
        let follow = OptionFuture::from(self.records.as_mut().map(Records::follow));
        tokio::select! {
            Some(followed) = follow => {
                // The next step lists the records again, and reports a lasting error.
                if followed.is_err() {
                    self.records = None;
                    backoff.wait().await;
                }
            }
            Ok(()) = self.view.changed() => {}
            () = sleep_until(renew_at.unwrap_or_else(Instant::now)), if renew_at.is_some() => {}
            () = backoff.wait(), if has_failed => {}
            else => {}
        }
    }
}

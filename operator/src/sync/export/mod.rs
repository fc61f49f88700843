//! Keeps the records of one Service equal to its ready Pods.
//!
//! Each round chooses a [`Goal`] from the Service's annotations, and takes one [`Step`] towards it. For example, when
//! the annotation changes from `cart` to `basket`, the first rounds withdraw the records of `cart`, and later rounds
//! export `basket`.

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
    records::{Goal, Records, Step},
};
use super::{
    metrics::Counted,
    problem::{Problem, Problems, Reason, is_denied},
    scope::{ObjectName, View},
    slice::{Origin, Slice, Slices},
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

/// Chooses the next goal. `exported` is the name under which the Service has records now.
///
/// | The annotations | Has records | Goal |
/// |---|---|---|
/// | Have not been listed yet | | None |
/// | Are valid, or were earlier in this term | No, or under the same name | `Export` |
/// | Are valid, or were earlier in this term | Under another name | `Withdraw` that name first |
/// | Have been wrong for this whole term | Yes | `Keep` |
/// | Ask for no export | Yes | `Withdraw` |
/// | Are wrong, or ask for no export | No | None |
fn choose_goal(view: &View, exported: Option<&str>) -> Option<Goal> {
    match (&view.valid_export, exported) {
        _ if !view.is_listed => None,
        (Some(export), _) if exported.is_none_or(|name| name == export.name) => Some(Goal::Export(export.clone())),
        (None, Some(name)) if view.intents.export.is_some() => {
            Some(Goal::Keep { name: name.to_owned(), load_balancer: view.intents.load_balancer.clone() })
        }
        _ => exported.map(|name| Goal::Withdraw(name.to_owned())),
    }
}

/// A dual-stack Service lists each Pod once for each family. Leaves out the second family, unless only that one has Pods.
fn slices_of_one_family(view: &View) -> Slices {
    let mut slices = view.slices.clone();
    let [first, _] = &view.intents.facts.families[..] else { return slices };

    let lists_pods = |slice: &Slice| view.intents.has_selector && slice.origin == Origin::Native;
    let is_first = |slice: &Slice| slice.is_ipv6 == (first == "IPv6");
    if slices.values().any(|slice| lists_pods(slice) && is_first(slice) && !slice.endpoints.is_empty()) {
        slices.retain(|_, slice| is_first(slice) || !lists_pods(slice));
    }
    slices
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
        if !self.term.may_export() {
            problems.set([Problem::new(Reason::ExportFailed, self.term.settings.describe_taken_name())]);
            _ = self.view.wait_for(|view| view.intents.export.is_none()).await;
            return;
        }

        let mut backoff = Backoff::default();
        loop {
            self.lease.renew_if_due().await;
            let (goal, mistake) = {
                let view = self.view.borrow_and_update();
                if view.is_listed && view.intents.export.is_none() && self.lease.name().is_none() {
                    return;
                }
                (choose_goal(&view, self.lease.name()), Problem::of_intent(&view.intents.export))
            };
            let outcome = match &goal {
                Some(goal) => Box::pin(self.step(goal)).await,
                None => Ok(Step::Done),
            };

            let name = goal.as_ref().map(Goal::name).or(self.lease.name()).unwrap_or_default();
            let failure = outcome.as_ref().err().or(self.lease.failure());
            problems.set(mistake.into_iter().chain(failure.map(|error| Problem::of_export(name, error))));
            if !matches!(outcome, Ok(Step::Again)) {
                self.wait(&mut backoff, outcome.is_err()).await;
            }
        }
    }

    /// Moves towards `goal`. After a complete withdrawal, the next goal is chosen at once.
    async fn step(&mut self, goal: &Goal) -> Result<Step, Error> {
        let outcome = self.write(goal).await;
        match goal {
            Goal::Export(_) | Goal::Keep { .. } => outcome,
            Goal::Withdraw(_) => {
                // Records that the sync may no longer delete expire with their lease.
                outcome.or_else(|error| if is_denied(&error) { Ok(Step::Done) } else { Err(error) })?;
                self.lease.give_up().await?;
                self.records = None;
                Ok(Step::Again)
            }
        }
    }

    async fn write(&mut self, goal: &Goal) -> Result<Step, Error> {
        let records = match self.records.take().filter(|records| records.goal == *goal) {
            Some(records) => records,
            None => Records::open(self.term, self.service, goal.clone()).await?,
        };
        let records = self.records.insert(records);
        records.set_slices(&slices_of_one_family(&self.view.borrow()));

        let step = records.write(&mut self.lease).await?;
        if step == Step::Done {
            self.lease.drop_replaced();
        }
        Ok(step)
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

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::sync::intent::Intents;

    /// Returns the families of the exported slices.
    fn exported(spec: &Value, addresses: &[(&str, &str)]) -> serde_json::Result<Vec<String>> {
        let mut view = View {
            intents: Intents::of(&serde_json::from_value(json!({"metadata": {}, "spec": spec}))?),
            ..View::default()
        };
        for (family, address) in addresses {
            let slice = json!({"metadata": {}, "addressType": family, "endpoints": [{"addresses": [address]}]});
            view.slices.insert((*family).to_owned(), Arc::new(Slice::new(&serde_json::from_value(slice)?, "east")));
        }
        Ok(slices_of_one_family(&view).into_keys().collect())
    }

    #[test]
    fn a_dual_stack_service_exports_each_pod_once() -> serde_json::Result<()> {
        let both = [("IPv4", "10.0.0.1"), ("IPv6", "2001:db8::1")];
        let spec = |families| json!({"selector": {"app": "web"}, "ipFamilies": families});
        assert_eq!(exported(&spec(["IPv4", "IPv6"]), &both)?, ["IPv4"]);
        assert_eq!(exported(&spec(["IPv6", "IPv4"]), &both)?, ["IPv6"]);
        assert_eq!(exported(&spec(["IPv6", "IPv4"]), &both[..1])?, ["IPv4"]);

        // Slices that somebody else writes may list different machines.
        assert_eq!(exported(&json!({"ipFamilies": ["IPv4", "IPv6"]}), &both)?, ["IPv4", "IPv6"]);
        Ok(())
    }
}

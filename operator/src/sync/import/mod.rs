//! Keeps the slices of one Service equal to the instances of a service in Conclave.

mod instances;
mod local_policy;
mod plan;
mod pods;
mod tag;
mod writer;

use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration};

use conclave_client::{Backoff, Error};
use tokio::{
    sync::watch,
    time::{Instant, sleep_until},
};

pub(super) use self::pods::PodWatches;
use self::{
    instances::Instances, local_policy::LocalPolicy, plan::Plan, pods::PodWatch, tag::TagReader, writer::Writer,
};
use super::{
    feed::Feed,
    intent::Import,
    metrics::Counted,
    problem::{Problem, Problems, Reason},
    scope::{ObjectName, View},
    slice::{Origin, Slice, Slices, catch_up},
    term::Term,
};

/// The time that instances get to register again after Conclave may have lost them.
const REGISTRATION_GRACE: Duration = Duration::from_secs(15);
/// How long a Pod still counts as the Service's own after it has left. Otherwise, a Service that also exports would
/// import the Pod's record just before that is deleted.
const DEPARTURE_GRACE: Duration = Duration::from_secs(2);

/// Returns once the Service imports nothing and has no imported slice.
pub(super) async fn run(term: Arc<Term>, service: ObjectName, view: watch::Receiver<View>) {
    let _counted = Counted::new(&term.metrics.imports);
    let problems = Problems::default();
    let pods = term.pods.share(&term.kubernetes, &service.namespace).await;
    let mut importer = Importer {
        term: &term,
        service: &service,
        view: view.clone(),
        problems: &problems,
        pods: &pods,
        hold_until: term.connected_since + REGISTRATION_GRACE,
    };
    tokio::select! {
        () = importer.run() => {}
        () = problems.report(&term, &service, view) => {}
    }
}

struct Importer<'t> {
    term: &'t Term,
    service: &'t ObjectName,
    view: watch::Receiver<View>,
    problems: &'t Problems,
    pods: &'t PodWatch,
    /// Until then, an endpoint stays if its instance is missing from a listing.
    hold_until: Instant,
}

impl Importer<'_> {
    async fn run(&mut self) {
        let mut backoff = Backoff::default();
        while self.view.borrow().needs_importer() {
            let import = self.view.borrow_and_update().valid_import.clone();
            let is_annotated = self.view.borrow().intents.import.is_some();
            let problem = match import {
                None if is_annotated => None,
                None => self.delete_slices().await.err().map(|error| Problem::of_slice(&error)),
                Some(import) => match self.follow(&import).await {
                    Ok(()) => {
                        // The endpoints of the former intent have no claim to stay.
                        self.hold_until = Instant::now();
                        continue;
                    }
                    Err(Error::Compacted) => {
                        self.hold_until = Instant::now() + REGISTRATION_GRACE;
                        None
                    }
                    Err(error) => Some(Problem::of_import(&import.name, &error)),
                },
            };

            self.report(problem);
            tokio::select! {
                Ok(()) = self.view.changed() => {}
                () = backoff.wait() => {}
            }
        }
    }

    /// Reports `problems`, and the mistakes in the Service itself.
    fn report(&self, problems: impl IntoIterator<Item = Problem>) {
        let view = self.view.borrow();
        let mistake = Problem::of_intent(&view.intents.import);
        let leftovers = view.intents.import.as_ref().and_then(|_| Problem::of_leftovers(self.service, &view));
        self.problems.set(mistake.into_iter().chain(leftovers).chain(problems));
    }

    async fn delete_slices(&self) -> kube::Result<()> {
        let writer = Writer::new(self.term, self.service);
        let slices = self.view.borrow().slices.clone();
        for (name, slice) in slices.iter().filter(|(_, slice)| slice.origin == Origin::ThisInstallation) {
            writer.delete(name, &slice.version).await?;
        }
        Ok(())
    }

    /// Keeps the slices current, until the Service asks for something else or its instances cannot be read.
    async fn follow(&mut self, import: &Import) -> Result<(), Error> {
        let prefix = format!("{}/", import.name);
        let mut pod_changes = self.pods.subscribe().await;
        let (listing, mut feed) = Feed::open(self.term, &prefix).await?;

        let mut plan = Plan::new(self.pods.pods.clone());
        let mut writer = Writer::new(self.term, self.service);
        writer.adopt(&self.view.borrow().slices, import, &mut plan);
        let mut hold_until = Some(self.hold_until).filter(|until| *until > Instant::now());
        if hold_until.is_some() {
            plan.hold_all();
        }
        let mut instances = Instances::default();
        for kv in listing {
            instances.set(&kv.key[prefix.len()..], &kv.value, &mut plan)?;
        }

        let mut native = NativeAddresses::default();
        let mut tag = TagReader::default();
        let mut local_policy = LocalPolicy::default();
        let mut backoff = Backoff::default();
        let mut has_new_view = true;
        loop {
            Box::pin(tag.read_if_due(self.term, import, &mut plan)).await?;
            if std::mem::take(&mut has_new_view) || self.view.has_changed().unwrap_or(false) {
                let view = self.view.borrow_and_update();
                if view.valid_import.as_ref() != Some(import) {
                    return Ok(());
                }
                native.update(&view, &import.port.name, &mut plan);
                writer.compare(&view.slices);
            }
            native.forget_departed(&mut plan);
            if hold_until.take_if(|until| *until <= Instant::now()).is_some() {
                plan.release_all();
            }

            let failure = Box::pin(writer.write_all(import, &mut plan)).await.err();
            let problem = failure.as_ref().filter(|error| !writer::is_stale(error)).map(Problem::of_slice);
            let skipped = instances.describe_skipped().map(|note| Problem::new(Reason::InstanceSkipped, note));
            let unreachable = local_policy.check(self.view.borrow().intents.local_policy, &plan);
            self.report(problem.into_iter().chain(skipped).chain(unreachable));

            let timers = [hold_until, native.next_departure(), tag.next_read, local_policy.next_check];
            let timer = timers.into_iter().flatten().min();
            tokio::select! {
                changes = feed.next() => {
                    let events = changes?.into_iter().flat_map(|changes| changes.events);
                    for kv in events.filter_map(|event| event.kv) {
                        instances.set(&kv.key[prefix.len()..], &kv.value, &mut plan)?;
                    }
                    // A held endpoint must not disappear between its instance's return and the next read of the tags.
                    tag.next_read.take_if(|_| hold_until.is_some());
                }
                change = pod_changes.next(|ip| plan.has_endpoint(ip)) => plan.review_pods(change),
                Ok(()) = self.view.changed() => has_new_view = true,
                () = sleep_until(timer.unwrap_or_else(Instant::now)), if timer.is_some() => {}
                () = backoff.wait(), if failure.is_some() => {}
            }
        }
    }
}

/// Tells the plan which addresses the Service reaches without the sync.
#[derive(Default)]
struct NativeAddresses {
    seen: Slices,
    /// The addresses of replaced and deleted slices, each with the time until which they count.
    departed: VecDeque<(Instant, Vec<SocketAddr>)>,
}

impl NativeAddresses {
    fn update(&mut self, view: &View, port_name: &str, plan: &mut Plan) {
        let addresses = |slices: Vec<Arc<Slice>>| -> Vec<SocketAddr> {
            let native = slices.iter().filter(|slice| slice.origin == Origin::Native);
            native.flat_map(|slice| slice.addresses(port_name)).map(|(address, _)| address).collect()
        };
        let (added, removed) = catch_up(&mut self.seen, &view.slices);
        addresses(added).into_iter().for_each(|address| plan.add_native(address));

        let departed = addresses(removed);
        if !departed.is_empty() {
            // When the leftovers of a selector are deleted, the imported instances must replace them at once.
            let has_own_pods = view.intents.has_selector || view.intents.export.is_some();
            let grace = if has_own_pods { DEPARTURE_GRACE } else { Duration::ZERO };
            self.departed.push_back((Instant::now() + grace, departed));
        }
    }

    fn next_departure(&self) -> Option<Instant> {
        self.departed.front().map(|(until, _)| *until)
    }

    fn forget_departed(&mut self, plan: &mut Plan) {
        let due = self.departed.partition_point(|(until, _)| *until <= Instant::now());
        for address in self.departed.drain(..due).flat_map(|(_, addresses)| addresses) {
            plan.remove_native(address);
        }
    }
}

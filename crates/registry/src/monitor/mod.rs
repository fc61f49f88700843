//! Runs health checks while this member leads.
//!
//! etcd clients learn a service instance's address from a key, its *record*. Checks have two sources:
//!
//! - A *managed instance* was registered through the registry, which writes its record. Its checks come from the
//!   catalog (`job`).
//! - A *plain record* was defined by a client directly. The client stores its check as another key (`plain`).
//!
//! A *job* is one task, such as probing an address or removing an instance that has been critical for too long.
//!
//! # Invariants
//!
//! - Every timer and count belongs to one [`Leadership`]. A new term, or a pause of the process, starts them from zero
//!   and keeps the stored statuses.
//! - Only a change of status is written.

pub(crate) mod confirmation;
pub(crate) mod isolation;
mod job;
mod plain;
mod prober;
mod publication;
pub(crate) mod slots;
pub(crate) mod thresholds;

use std::{
    cell::Cell,
    collections::{BTreeMap, HashMap},
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, Instant},
};

use conclave_node::{handle::Handle, metrics::CheckCounters};
use conclave_state::error::Error;
use conclave_storage::types::Term;
use tokio::{sync::Semaphore, task::AbortHandle, time::sleep};

use crate::{
    Change, Instance, NODES, Opinion, Question, Registry, RegistryError, Service, Write, second_opinion::Priority,
};
use isolation::Isolation;
use job::Job;
use plain::PlainJobs;
use slots::{Pools, Slots};

const TICK: Duration = Duration::from_millis(100);
/// The tick of a member that does not lead, or has no managed instances.
const IDLE_TICK: Duration = Duration::from_millis(250);
/// A longer time between two ticks means that the process was paused, and could not receive heartbeats.
const MAX_TICK_GAP: Duration = Duration::from_millis(1_500);
/// Leaves most of the member's write capacity to clients when many instances fail at once.
const MAX_CONCURRENT_WRITES: usize = 64;

/// An uninterrupted period in which this member leads.
struct Leadership {
    registry: Arc<Registry>,
    handle: Handle,
    term: Term,
    started: Instant,
    /// Instances up to this revision were registered before the period.
    first_revision: i64,
    last_tick: Cell<Instant>,
    /// Detects that this member, and not the probed instances, may be cut off.
    isolation: Isolation,
    probe_counters: Arc<CheckCounters>,
    probe_pools: Pools,
    write_slots: Semaphore,
}

/// Returns the current term if this member is the leader and its state is fit to serve clients.
fn leading_term(handle: &Handle) -> Option<Term> {
    let status = handle.status();
    (status.leader == Some(status.member) && handle.readiness().is_open()).then_some(status.term)
}

impl Leadership {
    fn is_current(&self) -> bool {
        leading_term(&self.handle) == Some(self.term) && self.last_tick.get().elapsed() < MAX_TICK_GAP
    }

    /// Asks the other voters to run the probe that `question` names, and returns their best result. They may reach an
    /// instance that the leader cannot.
    ///
    /// `time_limit` is the probe's timeout.
    async fn ask_others(&self, question: &Question, time_limit: Duration, priority: Priority) -> Opinion {
        // Boxed, because most checks never ask.
        Box::pin(self.registry.ask_others(&self.handle, question, time_limit, priority)).await
    }

    /// Writes the result of a job. If that fails, the job tries again in its next round.
    async fn write(self: &Rc<Self>, write: Write) {
        let leader = Rc::clone(self);
        let _slot = self.write_slots.acquire().await;
        // The write may make the calling job unnecessary, for example by removing its instance. `reconcile` aborts the
        // job once the catalog shows that change, but the write must still revoke the leases that it left without a
        // key. So it runs in a separate task, which outlives the job.
        let _ = tokio::task::spawn_local(async move { leader.commit(&write).await }).await;
    }

    async fn commit(&self, write: &Write) {
        let still_leads = |_: &_| if self.is_current() { Ok(()) } else { Err(Error::NotLeader) };
        let key = &write.key;
        match (self.registry.write(&self.handle, write, None, &still_leads).await, &write.change) {
            (Ok(_), Change::Probed { check, status, output, .. } | Change::Aliased { check, status, output, .. }) => {
                tracing::info!(%key, check, status = status.as_str(), reason = output, "health check changed status");
            }
            (Ok(_), Change::Expire { check }) => tracing::info!(%key, check, "TTL check missed its heartbeat"),
            (Ok(_), Change::UpdateRecord) => {}
            // The only other change that a job makes is `Reap`.
            (Ok(_), _) => tracing::info!(%key, "instance reached its time limit in the critical state"),
            (Err(RegistryError::NotFound(_) | RegistryError::Store(Error::NotLeader)), _) => {}
            (Err(error), _) => tracing::warn!(%key, %error, "cannot apply the result of a health check"),
        }
    }
}

/// A task that ends when this is dropped.
struct Running(AbortHandle);

impl Running {
    fn spawn(work: impl Future<Output = ()> + 'static) -> Self {
        Self(tokio::task::spawn_local(work).abort_handle())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The running jobs of one service.
struct ServiceJobs {
    /// The snapshot from which the jobs were derived.
    reconciled: Arc<Service>,
    /// Limits the service's probes in flight.
    slots: Rc<Slots>,
    running: HashMap<Job, Running>,
}

impl ServiceJobs {
    fn new(pools: &Pools) -> Self {
        let reconciled = Arc::new(Service::new(Box::default(), 0, Vec::new()));
        Self { reconciled, slots: Rc::new(Slots::new(pools)), running: HashMap::new() }
    }

    /// Starts the jobs that the service newly needs, and ends those that it no longer needs.
    fn reconcile(&mut self, leader: &Rc<Leadership>, service: &Arc<Service>) {
        if Arc::ptr_eq(&self.reconciled, service) {
            return;
        }
        let before = std::mem::replace(&mut self.reconciled, Arc::clone(service));

        // The jobs that remain in `former` end when it is dropped.
        let affected = before.unshared_with(service).flat_map(|instance| jobs_of(instance));
        let mut former: HashMap<_, _> = affected.filter_map(|job| self.running.remove_entry(&job)).collect();
        for job in service.unshared_with(&before).flat_map(|instance| jobs_of(instance)) {
            let start = || Running::spawn(job.clone().run(Rc::clone(leader), Rc::clone(&self.slots)));
            let task = former.remove(&job).unwrap_or_else(start);
            self.running.insert(job, task);
        }
    }
}

fn jobs_of(instance: &Instance) -> impl Iterator<Item = Job> {
    instance.checks.iter().flat_map(move |check| Job::of(instance, check)).chain(Job::update_record(instance))
}

pub(crate) async fn run(registry: &Arc<Registry>, handle: &Handle, probe_counters: &Arc<CheckCounters>) {
    loop {
        let Some(term) = leading_term(handle) else {
            sleep(IDLE_TICK).await;
            continue;
        };
        let leader = Rc::new(Leadership {
            registry: Arc::clone(registry),
            handle: handle.clone(),
            term,
            started: Instant::now(),
            first_revision: handle.read_view().position.revision.0,
            last_tick: Cell::new(Instant::now()),
            isolation: Isolation::default(),
            probe_counters: Arc::clone(probe_counters),
            probe_pools: Pools::default(),
            write_slots: Semaphore::new(MAX_CONCURRENT_WRITES),
        });
        lead(&leader).await;
        registry.counters.unreachable.store(0, Relaxed);
    }
}

/// Keeps the running jobs equal to those that the catalog and the store need, until the leadership ends.
async fn lead(leader: &Rc<Leadership>) {
    let Registry { catalog, counters, .. } = &*leader.registry;
    let mut jobs = BTreeMap::<Box<str>, ServiceJobs>::new();
    let mut plain_jobs = PlainJobs::default();
    let mut index = 0;

    while leader.is_current() {
        plain_jobs.reconcile(leader);
        if catalog.index() != index {
            index = catalog.index();
            // Nodes, the hosts of instances, have checks too. They are stored as the instances of the hidden service
            // `NODES`, which `service` and `services` omit and `node_records` returns.
            jobs.retain(|name, _| {
                catalog.service(name).is_some() || (**name == *NODES && catalog.node_records().is_some())
            });
            for service in catalog.services().into_iter().chain(catalog.node_records()) {
                jobs.entry(service.name().into())
                    .or_insert_with(|| ServiceJobs::new(&leader.probe_pools))
                    .reconcile(leader, &service);
            }
        }
        counters.unreachable.store(leader.isolation.suspects(), Relaxed);
        leader.last_tick.set(Instant::now());
        sleep(if catalog.totals().managed > 0 { TICK } else { IDLE_TICK }).await;
    }
}

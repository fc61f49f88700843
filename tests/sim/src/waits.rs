//! Counts the round trips between members, and the syncs, that a call waits for one after another.
//!
//! Each count has its own run on three idle members. Either every round trip or every sync takes a long, fixed delay, and
//! everything else takes almost no time. The count is the call's duration divided by that delay.

use bytes::Bytes;
use conclave_api::Method;
use conclave_wire::{
    conclave::v1::{
        AcquireLock, LockSessionRequest, LockSessionResponse, Open, ReleaseLock, StartSession, lock_event::State,
        lock_session_request::Request,
    },
    etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest},
};
use prost::Message;

use super::{
    api_runtime::{Frame, Output, StreamInput},
    options::Options,
    schedule::{Task, Thread},
    world::World,
};

const MEMBERS: usize = 3;
/// Long enough to elect a leader, and to commit its own first entries.
const START_US: u64 = 10_000_000;
const DELAY_US: u64 = 100_000;
/// The usual duration of the steps and messages that are not delayed.
const BRIEF_US: u64 = 20;
/// The time that a call may take beyond its delays. More than this is a wait for a timer.
const TOLERANCE_US: u64 = 5_000;
const API_TIMER_INTERVAL_US: u64 = 1_000;
/// Long enough for every member to sync and apply the earlier entries.
const REST_US: u64 = 3 * DELAY_US;
const TIMEOUT_US: u64 = 10_000_000;
/// So long that a session needs no heartbeat.
const SESSION_TTL_MS: i64 = 600_000;

/// The key, or the name of the lock.
const NAME: Bytes = Bytes::from_static(b"measured");
/// Each session makes one acquisition, with this ID.
const ACQUISITION: u64 = 1;

/// An operation is timed from its arrival at a member to the response.
#[derive(Clone, Copy, Debug)]
pub enum Operation {
    Put,
    LinearizableGet,
    FreeLock,
    /// From the release to the grant. The role is that of the waiter's member.
    ChangeOfHolder {
        /// Otherwise the holder uses another follower.
        is_on_one_member: bool,
        writes_completed: bool,
    },
    /// The requests of etcd's clients for a change of holder: a delete, and then two linearizable gets.
    ChangeOfEtcdHolder,
}

/// The role of the member that responds.
#[derive(Clone, Copy, Debug)]
pub enum Role {
    Leader,
    Follower,
}

/// The kind of wait to count.
#[derive(Clone, Copy, Debug)]
pub enum Wait {
    /// A message in one direction counts as a half.
    RoundTrip,
    Sync,
}

/// Returns how often an operation waits. The seed decides the leader, and the order of simultaneous steps.
///
/// # Panics
/// If the operation fails, or also waits for something else.
#[must_use]
pub fn count(wait: Wait, operation: Operation, role: Role, seed: u64) -> f64 {
    let mut cluster = IdleCluster::start(seed);
    match wait {
        Wait::RoundTrip => cluster.world.network.added_delay_us = DELAY_US / 2,
        Wait::Sync => cluster.world.machines.iter_mut().for_each(|machine| machine.lasting_write_us = Some(DELAY_US)),
    }

    let elapsed_us = cluster.measure(operation, role);
    let (halves, rest_us) = (elapsed_us / (DELAY_US / 2), elapsed_us % (DELAY_US / 2));
    assert!(
        rest_us < TOLERANCE_US,
        "{operation:?} at a {role:?} waits {rest_us} µs for something other than a {wait:?}"
    );
    halves as f64 / 2.0
}

struct IdleCluster {
    world: World,
}

struct Session {
    member: usize,
    input: StreamInput,
    output: Output,
}

impl IdleCluster {
    fn start(seed: u64) -> Self {
        let options = Options {
            situation: None,
            theme: None,
            drift: false,
            log_cuts: false,
            evict_applied: false,
            users: false,
            network_us: BRIEF_US,
            sync_us: BRIEF_US,
            step_delay_us: BRIEF_US,
            ..World::new(seed, Some(MEMBERS), false).options().healed()
        };
        let mut world = World::of(seed, options, false);
        world.create_cluster();
        (0..MEMBERS).for_each(|member| world.start(member));
        while world.schedule.now_us() < START_US {
            let task = world.schedule.next().expect("clock ticks never end");
            world.execute(task);
        }
        world.schedule.after(0, Task::ApiTimers);
        Self { world }
    }

    /// Prepares an operation, and returns its duration.
    fn measure(&mut self, operation: Operation, role: Role) -> u64 {
        let leader = World::index_of(self.world.leader.expect("the cluster has started"));
        let (follower, other_follower) = ((leader + 1) % MEMBERS, (leader + 2) % MEMBERS);
        let member = match role {
            Role::Leader => leader,
            Role::Follower => follower,
        };
        let put = PutRequest { key: NAME, ..Default::default() };
        let get = RangeRequest { key: NAME, ..Default::default() };
        self.call(member, Method::Put, &put);

        match operation {
            Operation::Put => self.time(|cluster| cluster.call(member, Method::Put, &put)),
            Operation::LinearizableGet => self.time(|cluster| cluster.call(member, Method::Range, &get)),
            Operation::FreeLock => {
                let session = self.open_session(member);
                self.time(|cluster| cluster.acquire(&session, State::Held))
            }
            Operation::ChangeOfHolder { is_on_one_member, writes_completed } => {
                let holder = self.open_session(if is_on_one_member { member } else { other_follower });
                let waiter = self.open_session(member);
                self.acquire(&holder, State::Held);
                self.acquire(&waiter, State::Waiting);
                self.time(|cluster| {
                    cluster.send(&holder, Request::Release(ReleaseLock { id: ACQUISITION, writes_completed }));
                    cluster.await_state(&waiter, State::Held);
                })
            }
            Operation::ChangeOfEtcdHolder => self.time(|cluster| {
                cluster.call(member, Method::DeleteRange, &DeleteRangeRequest { key: NAME, ..Default::default() });
                cluster.call(member, Method::Range, &get);
                cluster.call(member, Method::Range, &get);
            }),
        }
    }

    /// Lets the cluster come to rest, and returns the duration of `action`.
    fn time(&mut self, action: impl FnOnce(&mut Self)) -> u64 {
        let rested_us = self.world.schedule.now_us() + REST_US;
        self.run_until(|world| world.schedule.now_us() >= rested_us);

        let started_us = self.world.schedule.now_us();
        action(self);
        self.world.schedule.now_us() - started_us
    }

    fn call(&mut self, member: usize, method: Method, request: &impl Message) {
        let seed = self.world.seed;
        let call = self.world.api_of(member, seed).call(method, request.encode_to_vec().into());
        self.world.wake_thread(member, Thread::Api);
        self.run_until(|_| call.is_finished());
    }

    fn open_session(&mut self, member: usize) -> Session {
        let (id, seed, output) = (self.world.number(), self.world.seed, Output::default());
        let input = self.world.api_of(member, seed).accept_with_output(id, output.clone());
        let session = Session { member, input, output };

        let open = Open { stream: 1, ttl_ms: SESSION_TTL_MS, grace_ms: SESSION_TTL_MS, ..Open::default() };
        self.send(&session, Request::Start(StartSession { open: Some(open), ..Default::default() }));
        self.await_response(&session, |response| response.status.is_some());
        session
    }

    fn acquire(&mut self, session: &Session, expected: State) {
        self.send(session, Request::Acquire(AcquireLock { id: ACQUISITION, name: NAME, ..Default::default() }));
        self.await_state(session, expected);
    }

    fn send(&mut self, session: &Session, request: Request) {
        session.input.send(&LockSessionRequest { request: Some(request), others: Vec::new() });
        self.world.wake_thread(session.member, Thread::Api);
    }

    fn await_state(&mut self, session: &Session, state: State) {
        self.await_response(session, |response| response.events.iter().any(|event| event.state() == state));
    }

    fn await_response(&mut self, session: &Session, is_awaited: impl Fn(&LockSessionResponse) -> bool) {
        self.run_until(|_| {
            session.output.take().iter().any(|(_, frame)| match frame {
                Frame::Response(response) => is_awaited(response),
                _ => panic!("the stream has ended: {frame:?}"),
            })
        });
    }

    fn run_until(&mut self, is_done: impl Fn(&World) -> bool) {
        let end_us = self.world.schedule.now_us() + TIMEOUT_US;
        while !is_done(&self.world) {
            assert!(self.world.schedule.now_us() < end_us, "no response arrives");
            match self.world.schedule.next().expect("clock ticks never end") {
                // The world's own checks of these timers are too rare for a measurement.
                Task::ApiTimers => {
                    self.world.schedule.after(API_TIMER_INTERVAL_US, Task::ApiTimers);
                    (0..MEMBERS).for_each(|member| self.world.wake_thread(member, Thread::Api));
                }
                task => self.execute(task),
            }
        }
    }

    /// The delay is charged once for each step of the log. Any further sync would take no time, and so escape the count.
    fn execute(&mut self, task: Task) {
        let allowed_syncs = u64::from(matches!(task, Task::Step { thread: Thread::Log | Thread::Watermark, .. }));
        let before = self.syncs();
        self.world.execute(task);
        assert!(self.syncs() - before <= allowed_syncs, "a step makes a sync that is not counted");
    }

    fn syncs(&self) -> u64 {
        self.world.machines.iter().map(|machine| machine.disk.counts().syncs).sum()
    }
}

//! Tests that a leader's next batch starts without a timer. Two members are stepped by hand, on a clock that stands still.

use std::{
    path::Path,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use conclave_disk::RocksDb;
use conclave_replica::{
    host::Simulator,
    raft::{
        driver::{Effects, Proposal, TICK_MS},
        request::RequestToken,
    },
};
use conclave_state::state::Applied;
use conclave_storage::{engine::EngineOptions, fs::RealIo};
use conclave_wire::{conclave::raft::v1::command::Kind, etcdserverpb::PutRequest};
use prost::Message as _;

use crate::{
    peers::transport::{Lane, Outbox, Transport},
    runtime::{event::Event, shared::Shared, stepped::Stepped},
    startup::{InitialMember, Node, NodeConfig},
};

#[derive(Debug)]
struct ManualClock(Mutex<Instant>);

impl Simulator for ManualClock {
    fn now(&self) -> Instant {
        *self.0.lock().unwrap()
    }

    fn wall_clock_ms(&self) -> i64 {
        0
    }

    fn random(&self) -> u64 {
        7
    }

    fn raft_stepped(&self, _: &Effects) {}

    fn applied(&self, _: &[Applied]) {}
}

struct Member {
    node: Stepped<RealIo>,
    shared: Arc<Shared>,
    transport: Transport,
    outbox: Arc<Outbox>,
}

impl Member {
    fn start(dir: &Path, name: &str, clock: Arc<ManualClock>) -> Self {
        let url = |name: &str| format!("http://{name}.invalid:2380");
        let mut config = NodeConfig::sole(dir.join(name), name, &url(name), &url(name), EngineOptions::default());
        config.initial =
            Ok(["a", "b"].map(|name| InitialMember { name: name.into(), peer_urls: vec![url(name)] }).into());
        config.host.simulator = Some(clock);

        let prepared = Node::prepare(config, &RocksDb).unwrap();
        let peer = prepared.members().into_iter().find(|member| member.id != prepared.identity().member).unwrap();
        let transport = prepared.transport();
        let outbox = transport.outbox(peer.id);
        Lane::ALL.into_iter().for_each(|lane| outbox.open(lane));

        let (replica, _) = prepared.assemble().unwrap();
        Self { shared: Arc::clone(&replica.shared), node: Stepped::new(replica), transport, outbox }
    }

    /// Steps only the stages that have input, as their threads would.
    fn handle_input(&mut self, peer: &Self) {
        let queued = self.node.queued();
        if queued.raft > 0 {
            while self.node.step_raft().is_zero() {}
        }
        if queued.log > 0 {
            self.node.step_log(queued.log).unwrap();
        }
        if queued.apply > 0 {
            self.node.step_apply(queued.apply).unwrap();
        }

        let mut messages = Vec::new();
        for lane in Lane::ALL {
            self.outbox.take(lane, usize::MAX, &mut messages);
        }
        peer.transport.deliver(messages);
    }

    fn propose_put(&mut self) {
        let put = Kind::Put(PutRequest { key: "key".into(), ..PutRequest::default() });
        let entry = self.shared.entry(self.shared.term(), Default::default(), put).encode_to_vec();
        self.shared.raft_events.push(Event::Propose(vec![Proposal::new(RequestToken::NONE, entry.into())]));
        self.node.step_raft();
    }
}

fn settle(leader: &mut Member, follower: &mut Member) {
    for _ in 0..100 {
        leader.handle_input(follower);
        follower.handle_input(leader);
    }
}

#[test]
fn a_waiting_proposal_is_appended_as_soon_as_the_previous_batch_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let clock = Arc::new(ManualClock(Mutex::new(Instant::now())));
    let [mut leader, mut follower] = ["a", "b"].map(|name| Member::start(dir.path(), name, Arc::clone(&clock)));
    // Only one member's timers run, so it wins the election.
    for _ in 0..400 {
        *clock.0.lock().unwrap() += Duration::from_millis(TICK_MS);
        leader.node.step_raft();
        settle(&mut leader, &mut follower);
    }
    assert!(leader.shared.leading());

    let before = leader.shared.applied();
    leader.propose_put();
    leader.propose_put();
    assert_eq!(leader.node.queued().log, 1, "the second put waits");

    settle(&mut leader, &mut follower);
    assert_eq!(leader.shared.applied(), before.next().next());
}

//! Explores all reachable states of a scenario, and checks that each converges once faults stop.

use std::{
    collections::{HashSet, VecDeque},
    fmt::Write,
    hash::{Hash, Hasher},
};

use conclave_operator::plan::{Desired, Lifecycle, MemberId, Mode, Plan, Request, Stage};

use super::{
    defects::Defect,
    moves::{Move, Rules},
    nodes::Nodes,
    raft::{Member, Raft},
    world::{Faults, World},
};

/// More states than any scenario has. This stops a planner that allocates serials forever.
const MAX_STATES: usize = 3_000_000;

/// More moves than are needed to create and fully reconfigure a five-member cluster.
const MAX_PATH_LENGTH: usize = 1_000;

pub(crate) struct Scenario {
    /// The sequence of desired states. The next one can arrive at any time.
    pub(crate) desired_states: Vec<Desired>,
    /// Whether the first desired state is reached before faults start.
    pub(crate) settled: bool,
    pub(crate) faults: Faults,
}

pub(crate) struct Tally {
    pub(crate) states: usize,
    pub(crate) moves: usize,
}

struct Search {
    rules: Rules,
    start: World,
    /// The predecessor and move that first reached each state.
    predecessors: Vec<(usize, Move)>,
    known: HashSet<u64>,
    /// States known to converge.
    converging: HashSet<u64>,
}

/// # Errors
/// Returns a violated invariant with the shortest path to it.
pub(crate) fn explore(scenario: &Scenario, defect: Option<Defect>) -> Result<Tally, String> {
    explore_on(None, scenario, defect)
}

/// Like [`explore`], with Pods that need a node. Cordoned nodes return only after the cluster has settled.
pub(crate) fn explore_on(nodes: Option<Nodes>, scenario: &Scenario, defect: Option<Defect>) -> Result<Tally, String> {
    let rules = Rules { desired_states: scenario.desired_states.clone(), defect };
    let mut start = World { nodes: nodes.map(Box::new), ..World::new(scenario.desired_states[0].clone()) };
    let cordoned: Vec<_> =
        start.nodes.iter_mut().flat_map(|nodes| nodes.all.extract_if(.., |node| !node.open)).collect();
    let mut search =
        Search { start, rules, predecessors: Vec::new(), known: HashSet::new(), converging: HashSet::new() };
    if scenario.settled {
        search.start = search.converges(&search.start.clone())?;
        search.converging.clear();
    }
    if let Some(nodes) = &mut search.start.nodes {
        nodes.all.extend(cordoned);
    }
    search.start.changes_left = scenario.desired_states.len() - 1;
    search.start.faults = scenario.faults;
    search.start.seeds_serve = defect == Some(Defect::SeedForLife);
    search.walk()
}

/// Mixes a word at a time with SplitMix64's finalizer. These tests are not optimized, which makes SipHash slow.
struct WordHasher(u64);

impl Hasher for WordHasher {
    fn write_u64(&mut self, word: u64) {
        let mut state = (self.0 ^ word).wrapping_add(0x9e37_79b9_7f4a_7c15);
        state = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        state = (state ^ (state >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.0 = state ^ (state >> 31);
    }

    fn write_u8(&mut self, word: u8) {
        self.write_u64(word.into());
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(word.into());
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn write_u128(&mut self, words: u128) {
        self.write_u64(words as u64);
        self.write_u64((words >> 64) as u64);
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u8(*byte));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

fn fingerprint(world: &World) -> u64 {
    let mut hasher = WordHasher(0);
    world.hash(&mut hasher);
    hasher.finish()
}

impl Search {
    fn walk(mut self) -> Result<Tally, String> {
        let mut moves = 0;
        let mut open = VecDeque::from([(0, self.start.clone())]);
        self.known.insert(fingerprint(&self.start));
        // The initial state is its own predecessor.
        self.predecessors.push((0, Move::Operate));
        while let Some((state_id, world)) = open.pop_front() {
            self.converges(&world).map_err(|reason| self.format_path(state_id, None, &reason))?;
            for step in world.progress().into_iter().chain(world.faults()) {
                let next =
                    world.after(step, &self.rules).map_err(|reason| self.format_path(state_id, Some(step), &reason))?;
                let Some(next) = next else { continue };
                moves += 1;
                if self.known.insert(fingerprint(&next)) {
                    self.predecessors.push((state_id, step));
                    open.push_back((self.predecessors.len() - 1, next));
                }
            }
            assert!(self.known.len() < MAX_STATES, "more states than any scenario should have");
        }
        Ok(Tally { states: self.known.len(), moves })
    }

    /// Runs without faults, preferring environment moves, and returns the final state.
    fn converges(&mut self, from: &World) -> Result<World, String> {
        let mut world = World { faults: Faults::default(), old: None, ..from.clone() };
        let mut path = Vec::new();
        loop {
            let state_id = fingerprint(&world);
            if self.converging.contains(&state_id) {
                break;
            }
            if path.contains(&state_id) || path.len() == MAX_PATH_LENGTH {
                return Err(format!(
                    "it never ends, though nothing goes wrong any more: {:?}",
                    self.rules.plan(&world.observe())
                ));
            }
            path.push(state_id);

            let mut next = None;
            for step in world.progress().into_iter().chain([Move::Wait]) {
                next = world.after(step, &self.rules)?;
                if next.is_some() {
                    break;
                }
            }
            match next {
                Some(next) => world = next,
                None => {
                    world.check_converged(&self.rules)?;
                    break;
                }
            }
        }
        self.converging.extend(path);
        Ok(world)
    }

    /// Formats the shortest path to a violation, with the operator's reasons.
    fn format_path(&self, state_id: usize, last: Option<Move>, cause: &str) -> String {
        let mut steps = last.into_iter().collect::<Vec<_>>();
        let mut at = state_id;
        while at != 0 {
            steps.push(self.predecessors[at].1);
            at = self.predecessors[at].0;
        }

        let mut world = self.start.clone();
        let mut reported = format!("{cause}\n");
        for step in steps.into_iter().rev() {
            let reason = match self.rules.plan(&world.observe()) {
                Plan::Act(act) if matches!(step, Move::Operate | Move::Die) => {
                    format!(": {:?} ({})", act.step, act.reason)
                }
                _ => String::new(),
            };
            writeln!(reported, "  {step:?}{reason}").expect("a string takes everything");
            if let Ok(Some(next)) = world.after(step, &self.rules) {
                world = next;
            }
        }
        reported
    }
}

impl World {
    /// Checks that the desired state is reached, or that the loss of a majority's disks is reported.
    fn check_converged(&self, rules: &Rules) -> Result<(), String> {
        let plan = rules.plan(&self.observe());
        let raft = self.raft.as_ref();
        // A restore that is interrupted after the old members have stopped leaves their disks labelled as retained.
        let has_data = |(id, member): &(MemberId, &Member)| {
            self.data.get(&member.serial) == Some(&Some(*id)) && !self.disks[&member.serial].retained
        };
        let with_data = raft.map(|raft| raft.voters().filter(has_data).count());
        let is_unrecorded = self.status.stage == Stage::New && self.others.has_replaced();
        let is_another =
            |raft: &Raft| matches!(self.status.stage, Stage::Running { cluster, .. } if cluster != raft.cluster);
        let is_lost =
            raft.zip(with_data).is_some_and(|(raft, with_data)| with_data < raft.quorum() || is_another(raft));

        let healthy = match self.desired.lifecycle {
            Lifecycle::Running if is_lost || is_unrecorded => matches!(plan, Plan::Blocked(_)),
            Lifecycle::Running => plan == Plan::Settled && self.is_as_requested() && self.is_spread(),
            Lifecycle::Hibernating | Lifecycle::Deleted => plan == Plan::Settled && self.pods.is_empty(),
            Lifecycle::Paused => true,
        };
        if healthy { Ok(()) } else { Err(format!("it ends, when nothing goes wrong any more, with {plan:?}")) }
    }

    fn is_as_requested(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let members = raft.members.values().all(|member| {
            let pod = self.pods.get(&member.serial);
            member.voter != member.read_replica
                && self.disks.get(&member.serial).is_some_and(|disk| disk.read_replica == member.read_replica)
                && member.alive
                && member.intact
                && pod.is_some_and(|pod| {
                    (pod.template, pod.resources_hash) == (self.desired.template, Some(self.desired.resources_hash))
                        && (pod.mode != Mode::Bootstrap || self.seeds_serve)
                })
        });
        let members = members && raft.voters().count() == self.desired.replicas as usize;
        let count = (self.desired.replicas + self.desired.read_replicas) as usize;
        let disks = self.disks.values().filter(|disk| !disk.retained).count();
        let is_idle = matches!(self.status.stage, Stage::Running { operation: None, .. })
            && self.status.working == Some(self.desired.revision());
        // Requested replacements and leadership transfers are complete, unless the member was lost.
        let done = self.desired.requests.iter().all(|request| match request {
            Request::Replace(serial) => raft.find(*serial).is_none(),
            Request::Restart(old) => old.is_empty(),
            Request::Lead(serial) => raft.find(*serial).is_none_or(|id| Some(id) == raft.leader),
            Request::Compact(_) => true,
        });
        let has_failed = self.status.last_restore.as_ref().is_some_and(|result| result.failure.is_some());
        let is_restored =
            self.desired.restore.as_ref().is_none_or(|restore| restore.replaces != raft.cluster || has_failed);
        members
            && is_idle
            && done
            && is_restored
            && (raft.members.len(), self.pods.len(), disks) == (count, count, count)
    }
}

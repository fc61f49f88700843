//! Explores all reachable states of a scenario, and checks that each converges once faults stop.

use std::{
    collections::{HashSet, VecDeque},
    fmt::Write,
    hash::{DefaultHasher, Hash, Hasher},
};

use conclave_operator::plan::{Life, Mode, Plan, Request, Stage, Wanted};

use super::{
    defects::Defect,
    moves::{Move, Rules},
    raft::Raft,
    world::{Faults, World},
};

/// More states than any scenario has. This stops a planner that allocates serials forever.
const MOST_STATES: usize = 3_000_000;

/// More moves than it takes to begin a cluster of five and to change everything about it.
const LONGEST_WAY: usize = 1_000;

pub(crate) struct Scenario {
    /// The sequence of desired states. The next one can arrive at any time.
    pub(crate) wishes: Vec<Wanted>,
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
    ways: Vec<(usize, Move)>,
    known: HashSet<u64>,
    /// States known to converge.
    well: HashSet<u64>,
}

/// # Errors
/// Returns a violated invariant with the shortest path to it.
pub(crate) fn explore(scenario: &Scenario, defect: Option<Defect>) -> Result<Tally, String> {
    let rules = Rules { wishes: scenario.wishes.clone(), defect };
    let (well, known, ways) = (HashSet::new(), HashSet::new(), Vec::new());
    let mut search = Search { start: World::new(scenario.wishes[0].clone()), rules, ways, known, well };
    if scenario.settled {
        search.start = search.ends_well(&search.start.clone())?;
        search.well.clear();
    }
    search.start.wishes_left = scenario.wishes.len() - 1;
    search.start.faults = scenario.faults;
    search.start.seeds_serve = defect == Some(Defect::SeedForLife);
    search.walk()
}

fn fingerprint(world: &World) -> u64 {
    let mut hasher = DefaultHasher::new();
    world.hash(&mut hasher);
    hasher.finish()
}

impl Search {
    fn walk(mut self) -> Result<Tally, String> {
        let mut moves = 0;
        let mut open = VecDeque::from([(0, self.start.clone())]);
        self.known.insert(fingerprint(&self.start));
        // The initial state is its own predecessor.
        self.ways.push((0, Move::Operate));
        while let Some((place, world)) = open.pop_front() {
            self.ends_well(&world).map_err(|why| self.tell(place, None, &why))?;
            for step in world.progress().into_iter().chain(world.misfortunes()) {
                let next = world.after(step, &self.rules).map_err(|why| self.tell(place, Some(step), &why))?;
                let Some(next) = next else { continue };
                moves += 1;
                if self.known.insert(fingerprint(&next)) {
                    self.ways.push((place, step));
                    open.push_back((self.ways.len() - 1, next));
                }
            }
            assert!(self.known.len() < MOST_STATES, "more states than any scenario should have");
        }
        Ok(Tally { states: self.known.len(), moves })
    }

    /// Runs without faults, preferring environment moves, and returns the final state.
    fn ends_well(&mut self, from: &World) -> Result<World, String> {
        let mut world = World { faults: Faults::default(), old: None, ..from.clone() };
        let mut way = Vec::new();
        loop {
            let place = fingerprint(&world);
            if self.well.contains(&place) {
                break;
            }
            if way.contains(&place) || way.len() == LONGEST_WAY {
                return Err(format!(
                    "it never ends, though nothing goes wrong any more: {:?}",
                    self.rules.plan(&world.look())
                ));
            }
            way.push(place);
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
                    world.is_well(&self.rules)?;
                    break;
                }
            }
        }
        self.well.extend(way);
        Ok(world)
    }

    /// Formats the shortest path to a violation, with the operator's reasons.
    fn tell(&self, place: usize, last: Option<Move>, why: &str) -> String {
        let mut steps = last.into_iter().collect::<Vec<_>>();
        let mut at = place;
        while at != 0 {
            steps.push(self.ways[at].1);
            at = self.ways[at].0;
        }
        let (mut world, mut told) = (self.start.clone(), format!("{why}\n"));
        for step in steps.into_iter().rev() {
            let reason = match self.rules.plan(&world.look()) {
                Plan::Act(act) if matches!(step, Move::Operate | Move::Die) => {
                    format!(": {:?} ({})", act.step, act.why)
                }
                _ => String::new(),
            };
            writeln!(told, "  {step:?}{reason}").expect("a string takes everything");
            if let Ok(Some(next)) = world.after(step, &self.rules) {
                world = next;
            }
        }
        told
    }
}

impl World {
    /// Checks that the desired state is reached, or that the loss of a majority's disks is reported.
    fn is_well(&self, rules: &Rules) -> Result<(), String> {
        let plan = rules.plan(&self.look());
        let raft = self.raft.as_ref();
        let with_data = raft
            .map(|raft| raft.voters().filter(|(id, member)| self.data.get(&member.serial) == Some(&Some(*id))).count());
        let is_another =
            |raft: &Raft| matches!(self.status.stage, Stage::Running { cluster, .. } if cluster != raft.cluster);
        let is_lost =
            raft.zip(with_data).is_some_and(|(raft, with_data)| with_data < raft.quorum() || is_another(raft));
        let well = match self.wanted.life {
            Life::Running if is_lost => matches!(plan, Plan::Blocked(_)),
            Life::Running => plan == Plan::Settled && self.is_as_asked(),
            Life::Hibernating | Life::Deleted => plan == Plan::Settled && self.pods.is_empty(),
            Life::Paused => true,
        };
        if well { Ok(()) } else { Err(format!("it ends, when nothing goes wrong any more, with {plan:?}")) }
    }

    fn is_as_asked(&self) -> bool {
        let Some(raft) = &self.raft else { return false };
        let members = raft.members.values().all(|member| {
            let pod = self.pods.get(&member.serial);
            member.voter
                && member.alive
                && member.whole
                && pod.is_some_and(|pod| {
                    (pod.template, pod.room) == (self.wanted.template, Some(self.wanted.room))
                        && (pod.mode != Mode::Found || self.seeds_serve)
                })
        });
        let count = self.wanted.replicas as usize;
        let disks = self.disks.values().filter(|disk| !disk.kept).count();
        let rests = matches!(self.status.stage, Stage::Running { operation: None, .. });
        // Requested replacements and leadership transfers are complete, unless the member was lost.
        let done = self.wanted.requests.iter().all(|request| match request {
            Request::Replace(serial) => raft.find(*serial).is_none(),
            Request::Restart(old) => old.is_empty(),
            Request::Lead(serial) => raft.find(*serial).is_none_or(|id| Some(id) == raft.leader),
            Request::Compact(_) => true,
        });
        members && rests && done && (raft.members.len(), self.pods.len(), disks) == (count, count, count)
    }
}

//! Runs the model on nodes that have no room for a new member. The operator then retries for ever, so the model checker's
//! search would not end. Each test follows one order of events instead, under the same invariants.

use std::rc::Rc;

use conclave_operator::plan::{Desired, Retention, Serial};

use crate::model::{
    moves::{Move, Rules},
    nodes::Nodes,
    world::{LONG_AGO_S, World, desired},
};

const RULES: Rules = Rules { desired_states: Vec::new(), defect: None };
const MAX_MOVES: usize = 1_000;

impl World {
    /// Settles three voters. `zones` is as for [`Nodes::in_zones`].
    fn of_three(zones: &str) -> Self {
        let desired = Desired { when_scaled: Retention::Retain, ..desired(3) };
        let mut world = Self { nodes: Some(Box::new(Nodes::in_zones(zones))), ..Self::new(desired) };
        world.faults.losses = 1;
        world.nodes().drains_left = 1;
        world.run();
        world
    }

    fn nodes(&mut self) -> &mut Nodes {
        self.nodes.as_mut().unwrap()
    }

    /// Runs until nothing happens without a timeout. Cordoned nodes stay cordoned.
    fn run(&mut self) {
        for _ in 0..MAX_MOVES {
            let mut moves = self.progress().into_iter().filter(|step| !matches!(step, Move::Uncordon(_)));
            let Some(next) = moves.find_map(|step| self.after(step, &RULES).unwrap()) else { return };
            *self = next;
        }
        panic!("the operator never rests: {:?}", RULES.plan(&self.observe()));
    }

    fn undergo(&mut self, event: Move) {
        *self = self.after(event, &RULES).unwrap().unwrap();
        self.run();
    }

    /// Lets all timeouts pass, except the hourly limits.
    fn wait_minutes(&mut self) {
        let before = self.status.clone();
        *self = self.after(Move::Wait, &RULES).unwrap().unwrap();
        self.status.suspected_s = before.suspected_s;
        self.status.failed_join_s = before.failed_join_s;
        self.run();
    }

    fn voters(&self) -> Vec<u32> {
        self.raft.as_ref().unwrap().voters().map(|(_, voter)| voter.serial.0).collect()
    }
}

/// Member 2 is alone on node 1, the others share node 0, and a move to the full node 2 has just failed.
fn after_a_failed_move() -> World {
    let mut world = World::of_three("aaA");
    world.nodes().full = [2].into();
    world.undergo(Move::Uncordon(2));
    world.wait_minutes();
    assert!(world.status.failed_join_s > Some(LONG_AGO_S));
    world
}

#[test]
fn an_addition_without_a_node_gives_way_to_a_repair() {
    let mut world = World::of_three("abc");
    world.nodes().anti_affinity = true;
    Rc::make_mut(&mut world.desired).replicas = 5;
    world.run();
    world.wait_minutes();

    world.undergo(Move::Lose(Serial(1)));
    world.wait_minutes();
    assert_eq!(world.voters(), [2, 3, 6]);
}

#[test]
fn the_fourth_member_does_not_vote_until_the_fifth_has_a_node() {
    let mut world = World::of_three("abc");
    world.nodes().full = [1, 2].into();
    Rc::make_mut(&mut world.desired).replicas = 5;
    world.run();
    assert_eq!(world.voters(), [1, 2, 3]);

    world.nodes().full.clear();
    world.run();
    assert_eq!(world.voters(), [1, 2, 3, 4, 5]);
}

#[test]
fn a_pending_replacement_may_use_any_node_once_the_loss_is_proven() {
    let mut world = World::of_three("abca");
    world.nodes().full = [3].into();
    world.undergo(Move::Drain(0));
    world.wait_minutes();
    assert_eq!(world.pods[&Serial(4)].location, None);

    world.undergo(Move::Lose(Serial(1)));
    assert_eq!(world.voters(), [2, 3, 4]);
}

#[test]
fn a_failed_move_does_not_delay_the_repair_of_a_silent_voter() {
    let mut world = after_a_failed_move();
    world.nodes().full.clear();
    world.undergo(Move::Drain(1));
    world.wait_minutes();
    assert_eq!(world.voters(), [1, 3, 5]);
}

#[test]
fn a_failed_move_leaves_no_claim_behind() {
    let world = after_a_failed_move();
    assert_eq!(world.disks.into_keys().collect::<Vec<_>>(), [1, 2, 3].map(Serial));
}

//! The forced recovery of a cluster from its last member, and its growth back to three.

use std::path::PathBuf;

use anyhow::Result;
use conclave_tests::process::Kind;
use rand_chacha::ChaCha8Rng;

use super::{
    Procedure, World, stop_at_every_step,
    world::{REVISION_BUMP, plan},
};

const SURVIVOR: usize = 0;
const LOST: [usize; 2] = [1, 2];

struct Recovery {
    lost_dirs: [PathBuf; 2],
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Recover,
    Start,
    Add(usize),
    /// Starts and promotes an added member.
    Join(usize),
}

/// Kills all members if they run, in an order that leaves every acknowledged write with the survivor.
fn lose_quorum(world: &mut World) -> Result<()> {
    if world.cluster.members[SURVIVOR].server.is_some() {
        world.kill(LOST[0]);
        world.check()?;
        world.kill_all();
    }
    Ok(())
}

fn recover_command(world: &World) -> String {
    format!("recover --new-cluster --yes-the-others-are-gone {}", world.data_dir_flag(SURVIVOR))
}

impl Procedure for Recovery {
    type Step = Step;

    fn steps() -> Vec<Step> {
        let regrow = LOST.into_iter().flat_map(|n| [Step::Add(n), Step::Join(n)]);
        [Step::Recover, Step::Start].into_iter().chain(regrow).collect()
    }

    fn set_up(random: ChaCha8Rng) -> Result<(Self, World)> {
        let world = World::start(plan(Kind::Conclave, 3)?, 3, random)?;
        Ok((Self { lost_dirs: LOST.map(|n| world.cluster.members[n].data_dir.clone()) }, world))
    }

    fn run(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Recover => {
                lose_quorum(world)?;
                world.ctl(SURVIVOR, &recover_command(world)).map(drop)
            }
            Step::Start => world.restart(SURVIVOR),
            Step::Add(n) => world.add_learner(SURVIVOR, n),
            Step::Join(n) => world.restart(n).and_then(|()| world.promote(SURVIVOR, n)),
        }
    }

    fn interrupt(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Recover => {
                lose_quorum(world)?;
                world.crash_ctl(SURVIVOR, &recover_command(world), 20)
            }
            Step::Start => world.crash_while_starting(SURVIVOR),
            Step::Add(n) => world.crash_member_during_ctl(SURVIVOR, &world.add_learner_command(n), &[SURVIVOR]),
            Step::Join(n) => world.crash_while_starting(n),
        }
    }

    /// The lost members return, and the recovered one is replaced in their cluster.
    fn revert(&mut self, world: &mut World) -> Result<()> {
        world.kill_all();
        world.discard(REVISION_BUMP..);
        for (n, dir) in LOST.into_iter().zip(&self.lost_dirs) {
            world.cluster.members[n].data_dir.clone_from(dir);
        }
        world.cluster.start_members(&LOST)?;

        world.remove(LOST[0], SURVIVOR)?;
        world.add_learner(LOST[0], SURVIVOR)?;
        world.restart(SURVIVOR)?;
        world.promote(LOST[0], SURVIVOR)
    }
}

#[test]
#[ignore = "long: recovers twelve clusters"]
fn a_forced_recovery_keeps_all_that_the_survivor_had() -> Result<()> {
    stop_at_every_step::<Recovery>()
}

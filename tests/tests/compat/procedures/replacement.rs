//! The replacement of a running member by a new one.

use anyhow::{Context, Result, ensure};
use conclave_tests::{drop_in::retry_until_ok, process::Kind};
use rand_chacha::ChaCha8Rng;

use super::{Procedure, World, stop_at_every_step, world::plan};

/// The members that are not replaced. Commands go to the first.
const STAYING: [usize; 2] = [0, 1];

struct Replacement {
    old: usize,
    new: usize,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    AddLearner,
    Start,
    Swap,
}

impl Replacement {
    /// Returns `None` if the old member is gone.
    fn swap_command(&self, world: &World) -> Result<Option<String>> {
        let new = world.listed(0, self.new)?.context("the new member is not listed")?;
        Ok(world.listed(0, self.old)?.map(|old| format!("cluster replace {:x} {:x}", old.id, new.id)))
    }
}

impl Procedure for Replacement {
    type Step = Step;

    fn steps() -> Vec<Step> {
        vec![Step::AddLearner, Step::Start, Step::Swap]
    }

    fn set_up(random: ChaCha8Rng) -> Result<(Self, World)> {
        let mut cluster = plan(Kind::Conclave, 3)?;
        let new = cluster.plan_member()?;
        Ok((Self { old: 2, new }, World::start(cluster, 3, random)?))
    }

    fn run(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::AddLearner => world.add_learner(0, self.new),
            Step::Start => world.restart(self.new),
            Step::Swap => {
                retry_until_ok(|| self.swap_command(world)?.map(|line| world.ctl(0, &line)).transpose())?;
                world.kill(self.old);
                ensure!(world.listed(0, self.new)?.is_some_and(|member| !member.is_learner));
                Ok(())
            }
        }
    }

    fn interrupt(&mut self, world: &mut World, step: Step) -> Result<()> {
        let line = match step {
            Step::AddLearner => world.add_learner_command(self.new),
            Step::Start => return world.crash_while_starting(self.new),
            Step::Swap => self.swap_command(world)?.context("the old member is not listed")?,
        };
        world.crash_member_during_ctl(0, &line, &STAYING)
    }

    fn revert(&mut self, world: &mut World) -> Result<()> {
        if world.listed(0, self.new)?.is_none_or(|member| member.is_learner) {
            return world.remove(0, self.new);
        }
        // After the swap, the way back is another replacement.
        self.run(world, Step::Swap)?;
        let mut reverse = Self { old: self.new, new: self.old };
        Self::steps().into_iter().try_for_each(|step| reverse.run(world, step))
    }
}

#[test]
#[ignore = "long: starts six clusters"]
fn a_replacement_loses_nothing() -> Result<()> {
    stop_at_every_step::<Replacement>()
}

//! A rolling upgrade from the last release, which can be rolled back until it is finalized.

use anyhow::{Result, ensure};
use conclave_state::state::LEVEL;
use conclave_tests::{
    drop_in::retry_until_ok,
    process::{Kind, metric},
    release::Release,
};
use rand_chacha::ChaCha8Rng;

use super::{Procedure, World, stop_at_every_step, world::plan};

const ALL: [usize; 3] = [0, 1, 2];
const RELEASE: Release = Release::LATEST;

/// Starts from a cluster that the release created, or from one with older data that was never finalized.
struct Upgrade<const HAS_OLDER_DATA: bool>;

impl<const HAS_OLDER_DATA: bool> Upgrade<HAS_OLDER_DATA> {
    const DATA: Release = if HAS_OLDER_DATA { Release::V0_1 } else { RELEASE };
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Restart(usize),
    /// All members serve with the new version.
    Observe,
    Finalize,
}

impl<const HAS_OLDER_DATA: bool> Procedure for Upgrade<HAS_OLDER_DATA> {
    type Step = Step;

    fn steps() -> Vec<Step> {
        ALL.map(Step::Restart).into_iter().chain([Step::Observe, Step::Finalize]).collect()
    }

    fn set_up(random: ChaCha8Rng) -> Result<(Self, World)> {
        let mut cluster = plan(Kind::Conclave, ALL.len())?;
        cluster.use_previous_release()?;
        if HAS_OLDER_DATA {
            cluster.restore_data_of(Self::DATA)?;
        }
        let world = World::start(cluster, ALL.len(), random)?;
        world.runtime.block_on(world.cluster.wait_for_feature_level(Self::DATA.level()))?;
        Ok((Self, world))
    }

    fn run(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Restart(n) => {
                world.cluster.members[n].server.as_mut().map(|server| server.stop()).transpose()?;
                world.cluster.members[n].program = None;
                world.restart(n)?;
                world.wait_for_writes()
            }
            Step::Observe => {
                world.check()?;
                let level = metric(world.cluster.members[0].client, "conclave_feature_level")?;
                ensure!(level == f64::from(Self::DATA.level()), "the level rose to {level} by itself");
                Ok(())
            }
            Step::Finalize => {
                retry_until_ok(|| world.ctl(0, "upgrade finalize"))?;
                world.runtime.block_on(world.cluster.wait_for_feature_level(LEVEL))
            }
        }
    }

    fn interrupt(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Restart(n) => {
                world.cluster.members[n].program = None;
                world.crash_while_starting(n)
            }
            // A new leader reconsiders the level at once.
            Step::Observe => {
                world.kill_all();
                world.cluster.start_members(&ALL)?;
                world.wait_for_writes()
            }
            Step::Finalize => world.crash_member_during_ctl(0, "upgrade finalize", &ALL),
        }
    }

    fn revert(&mut self, world: &mut World) -> Result<()> {
        for n in ALL.into_iter().rev() {
            if world.cluster.members[n].program.is_none() {
                world.cluster.members[n].program = Some(RELEASE.programs()?.join("conclave"));
                world.restart(n)?;
                world.wait_for_writes()?;
            }
        }
        Ok(())
    }

    fn is_reversible(step: Step) -> bool {
        !matches!(step, Step::Finalize)
    }
}

#[test]
#[ignore = "long: builds the last release"]
fn an_upgrade_and_its_rollback_lose_nothing() -> Result<()> {
    stop_at_every_step::<Upgrade<false>>()
}

#[test]
#[ignore = "long: builds the last release"]
fn an_upgrade_of_a_cluster_that_was_never_finalized_loses_nothing() -> Result<()> {
    stop_at_every_step::<Upgrade<true>>()
}

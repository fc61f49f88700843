//! The restore of all members from a snapshot, into new directories.

use std::path::PathBuf;

use anyhow::{Context, Result};
use conclave_tests::{drop_in::retry_until_ok, process::Kind};
use rand_chacha::ChaCha8Rng;
use serde_json::Value;

use super::{
    Procedure, World, stop_at_every_step,
    world::{REVISION_BUMP, plan},
};

const ALL: [usize; 3] = [0, 1, 2];

struct Restore {
    old_dirs: [PathBuf; 3],
    snapshot: PathBuf,
    /// The snapshot holds at least this revision.
    saved_revision: i64,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    /// Saves the snapshot, and then stops the cluster.
    Save,
    Build(usize),
    Start(usize),
}

impl Restore {
    fn save_command(&self) -> String {
        format!("snapshot save {}", self.snapshot.display())
    }

    fn restore_command(&self, world: &World, n: usize) -> String {
        format!(
            "snapshot restore {} {} --name={} --initial-cluster={} --initial-advertise-peer-urls={}",
            self.snapshot.display(),
            world.data_dir_flag(n),
            world.cluster.members[n].name,
            world.cluster.initial_cluster(ALL),
            world.cluster.members[n].peer_url(),
        )
    }
}

impl Procedure for Restore {
    type Step = Step;

    fn steps() -> Vec<Step> {
        [Step::Save].into_iter().chain(ALL.map(Step::Build)).chain(ALL.map(Step::Start)).collect()
    }

    fn set_up(random: ChaCha8Rng) -> Result<(Self, World)> {
        let world = World::start(plan(Kind::Conclave, ALL.len())?, ALL.len(), random)?;
        let old_dirs = ALL.map(|n| world.cluster.members[n].data_dir.clone());
        Ok((Self { snapshot: old_dirs[0].with_extension("db"), old_dirs, saved_revision: 0 }, world))
    }

    fn run(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Save => {
                let read: Value = serde_json::from_str(&retry_until_ok(|| world.ctl(0, "get any -w json"))?)?;
                self.saved_revision = read["header"]["revision"].as_i64().context("a revision")?;
                world.ctl(0, &self.save_command())?;
                world.kill_all();
                ALL.into_iter().for_each(|n| world.use_new_directory(n));
                Ok(())
            }
            Step::Build(n) => match world.ctl(n, &self.restore_command(world, n)) {
                // The interrupted command had finished its work.
                Err(error) if error.to_string().contains("already contains a member") => Ok(()),
                result => result.map(drop),
            },
            Step::Start(n) => {
                // Until the last step, a return to the old directories must still find these writes.
                if n == ALL.len() - 1 {
                    world.discard(self.saved_revision + 1..REVISION_BUMP);
                }
                world.respawn(n)
            }
        }
    }

    fn interrupt(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Save => world.crash_member_during_ctl(0, &self.save_command(), &[0]),
            Step::Build(n) => world.crash_ctl(n, &self.restore_command(world, n), 20),
            Step::Start(n) => world.crash_while_starting(n),
        }
    }

    fn revert(&mut self, world: &mut World) -> Result<()> {
        world.kill_all();
        world.discard(REVISION_BUMP..);
        for n in ALL {
            world.cluster.members[n].data_dir.clone_from(&self.old_dirs[n]);
        }
        world.cluster.start_members(&ALL)
    }
}

#[test]
#[ignore = "long: restores fourteen clusters"]
fn a_restore_loses_only_the_writes_after_its_snapshot() -> Result<()> {
    stop_at_every_step::<Restore>()
}

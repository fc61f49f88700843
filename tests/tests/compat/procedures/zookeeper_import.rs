//! Imports that replace the ZooKeeper tree.

use std::{net::SocketAddr, process::Command};

use anyhow::{Result, ensure};
use conclave_state::znode::STAGED_IMPORT_LEVEL;
use conclave_tests::{
    drop_in::retry_until_ok,
    process::{Kind, Server, conclavectl, run_to_end},
    zookeeper::{Session, request, start_member},
};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;

use super::{Procedure, World, killed_at, stop_at_every_step, world::plan};

const ALL: [usize; 3] = [0, 1, 2];
const SEQUENTIAL: i32 = 2;
/// Each of these znodes needs a request of its own.
const LARGE_ZNODES: usize = 30;

struct Import {
    source: Server,
    source_address: SocketAddr,
    /// The listing of the last tree that was imported completely.
    expected: String,
}

/// Each step is a whole import. They differ in how it is interrupted.
#[derive(Clone, Copy, Debug)]
enum Step {
    KillCommand,
    KillMember,
}

impl Import {
    fn command(&self) -> String {
        format!("zookeeper import zk://{} --replace", self.source_address)
    }

    /// Adds znodes to the source, and returns its listing.
    fn grow_source(&self, world: &World, count: usize) -> Result<String> {
        world.runtime.block_on(async {
            let mut session = Session::open(self.source_address).await?;
            for _ in 0..count {
                session.succeed(&request::create("/n", &vec![1; 70_000], SEQUENTIAL)).await?;
            }
            anyhow::Ok(())
        })?;

        let mut list = Command::new(conclavectl()?);
        list.args(["zookeeper", "ls", "--command-timeout=30s", "--endpoints", &self.source.url()]);
        Ok(run_to_end(list)?.stdout)
    }

    fn check_tree(&self, world: &World) -> Result<()> {
        for n in ALL {
            let found = listing(world, n)?;
            ensure!(found == self.expected, "member {n} has {found:?} instead of {:?}", self.expected);
        }
        Ok(())
    }
}

fn listing(world: &World, n: usize) -> Result<String> {
    retry_until_ok(|| world.ctl(n, "zookeeper ls"))
}

impl Procedure for Import {
    type Step = Step;

    fn steps() -> Vec<Step> {
        vec![Step::KillCommand, Step::KillMember]
    }

    fn set_up(random: ChaCha8Rng) -> Result<(Self, World)> {
        let mut world = World::start(plan(Kind::Conclave, ALL.len())?, ALL.len(), random)?;
        world.runtime.block_on(world.cluster.wait_for_feature_level(STAGED_IMPORT_LEVEL))?;
        let (source, source_address) = world.runtime.block_on(start_member(&[]))?;

        let mut import = Self { source, source_address, expected: String::new() };
        import.grow_source(&world, LARGE_ZNODES)?;
        import.run(&mut world, Step::KillCommand)?;
        Ok((import, world))
    }

    fn run(&mut self, world: &mut World, _: Step) -> Result<()> {
        self.expected = self.grow_source(world, 1)?;
        retry_until_ok(|| world.ctl(0, &self.command()))?;
        self.check_tree(world)
    }

    fn interrupt(&mut self, world: &mut World, step: Step) -> Result<()> {
        let new_tree = self.grow_source(world, 1)?;
        match step {
            Step::KillCommand => {
                let mut command = Command::new("env");
                command.args(killed_at("writev", world.random.random_range(LARGE_ZNODES / 2..LARGE_ZNODES)));
                command.arg(conclavectl()?).args(self.command().split(' '));
                command.args(["--command-timeout=30s", "--endpoints", &world.cluster.members[0].url()]);
                let ended = run_to_end(command)?;
                ensure!(ended.status.code().is_none(), "the command was not killed: {ended:?}");
            }
            Step::KillMember => {
                world.crash_member_during_ctl(0, &self.command(), &ALL)?;
                if listing(world, 0)? == new_tree {
                    self.expected = new_tree;
                }
            }
        }
        self.check_tree(world)
    }

    fn revert(&mut self, world: &mut World) -> Result<()> {
        match world.ctl(0, "zookeeper import --abort --command-timeout=30s") {
            Err(error) if !error.to_string().contains("no import is unfinished") => Err(error),
            _ => self.check_tree(world),
        }
    }
}

#[test]
#[ignore = "long: imports into four clusters"]
fn an_interrupted_import_leaves_a_complete_tree() -> Result<()> {
    stop_at_every_step::<Import>()
}

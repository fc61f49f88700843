//! A rolling swap of etcd for Conclave, interrupted by any order of "start as etcd", "start as Conclave" and "kill".

use anyhow::{Context, Result, ensure};
use conclave_tests::process::Kind;
use rand::{RngExt, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

use super::{Ending, Procedure, World, stop_at_every_step, trial, world::plan};

struct Conversion<const SIZE: usize> {
    /// The order in which the members are swapped.
    order: Vec<usize>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Swap(usize),
    /// Swaps the members that were put back or killed, and waits for all.
    Commit,
    CleanUp,
}

fn start_as(world: &mut World, n: usize, kind: Kind) -> Result<()> {
    world.cluster.kind = kind;
    world.respawn(n)
}

impl<const SIZE: usize> Procedure for Conversion<SIZE> {
    type Step = Step;

    fn steps() -> Vec<Step> {
        (0..SIZE).map(Step::Swap).chain([Step::Commit, Step::CleanUp]).collect()
    }

    fn set_up(mut random: ChaCha8Rng) -> Result<(Self, World)> {
        let mut order: Vec<_> = (0..SIZE).collect();
        order.shuffle(&mut random);
        let mut cluster = plan(Kind::Etcd, SIZE)?;
        for member in &mut cluster.members {
            // kubeadm sets this.
            member.flags.push("--feature-gates=InitialCorruptCheck=true".to_owned());
        }
        Ok((Self { order }, World::start(cluster, SIZE, random)?))
    }

    fn run(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Swap(nth) => start_as(world, self.order[nth], Kind::Conclave).and_then(|()| world.let_clients_try()),
            Step::Commit => {
                for n in 0..SIZE {
                    if world.cluster.members[n].server.as_ref().is_none_or(|server| server.kind == Kind::Etcd) {
                        start_as(world, n, Kind::Conclave)?;
                    }
                }
                let mut servers = world.cluster.members.iter_mut().filter_map(|member| member.server.as_mut());
                servers.try_for_each(|server| server.wait_until_ready())
            }
            Step::CleanUp => (0..SIZE).try_for_each(|n| {
                world.ctl(n, &format!("conversion cleanup {}", world.data_dir_flag(n)))?;
                ensure!(!world.cluster.members[n].data_dir.join("member").exists());
                Ok(())
            }),
        }
    }

    fn interrupt(&mut self, world: &mut World, step: Step) -> Result<()> {
        match step {
            Step::Swap(_) => self.run(world, step)?,
            Step::Commit => world.wait_for_writes()?,
            Step::CleanUp => {
                for n in 0..SIZE {
                    world.crash_ctl(n, &format!("conversion cleanup {}", world.data_dir_flag(n)), 3)?;
                    start_as(world, n, Kind::Etcd)?;
                    world.cluster.members[n].server.as_mut().context("etcd was started")?.final_log()?;
                }
                return self.run(world, Step::Commit);
            }
        }

        for _ in 0..2 * SIZE {
            let n = world.random.random_range(0..SIZE);
            match world.random.random_range(0..6) {
                0 | 1 => start_as(world, n, Kind::Etcd)?,
                2 | 3 => start_as(world, n, Kind::Conclave)?,
                4 => world.kill(n),
                _ => {
                    world.cluster.kind = Kind::Conclave;
                    world.crash_while_starting(n)?;
                }
            }
            world.let_clients_try()?;
        }
        Ok(())
    }

    /// Writes may be lost only if `abandon` refuses, and only after the revision that it names.
    fn revert(&mut self, world: &mut World) -> Result<()> {
        world.kill_all();
        for n in 0..SIZE {
            let Err(refusal) = world.ctl(n, &format!("conversion abandon {}", world.data_dir_flag(n))) else {
                continue;
            };
            let refusal = refusal.to_string();
            let (_, rest) = refusal.split_once("after revision ").context(refusal.clone())?;
            let last_kept: i64 = rest.split([' ', ',']).next().context("a revision")?.parse()?;
            world.discard(last_kept + 1..);

            let advice = refusal.split('`').find_map(|part| part.strip_prefix("conclavectl ")).context("no advice")?;
            world.crash_ctl(n, advice, 6)?;
            world.ctl(n, advice)?;
        }
        (0..SIZE).try_for_each(|n| start_as(world, n, Kind::Etcd))
    }

    fn is_reversible(step: Step) -> bool {
        !matches!(step, Step::CleanUp)
    }
}

#[test]
fn a_swap_that_stops_at_the_second_member_keeps_one_history() -> Result<()> {
    trial::<Conversion<3>>(1, 1, Ending::Resume)
}

#[test]
#[ignore = "long: converts nine clusters"]
fn three_members_keep_one_history() -> Result<()> {
    stop_at_every_step::<Conversion<3>>()
}

#[test]
#[ignore = "long: converts thirteen clusters"]
fn five_members_keep_one_history() -> Result<()> {
    stop_at_every_step::<Conversion<5>>()
}

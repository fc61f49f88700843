//! Stops each administrative procedure at each of its steps, and then resumes or reverts it.
//!
//! Meanwhile [`clients`] write to every member and hold a lock. A trial passes if all members end with one history that has
//! every acknowledged write, apart from those that the procedure declares lost, and the lock never changed hands.
//!
//! To add a procedure, implement [`Procedure`] and call [`stop_at_every_step`] from a long test. `CONCLAVE_SEED` selects
//! the order of members and the points of interruption; the timing of real processes still varies.

mod clients;
mod conversion;
mod recovery;
mod replacement;
mod restore;
mod upgrade;
mod world;
mod zookeeper_import;

use std::fmt::Debug;

use anyhow::{Context, Result};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use world::World;
pub(super) use world::killed_at;

trait Procedure: Sized {
    type Step: Copy + Debug;

    /// The steps, in order.
    fn steps() -> Vec<Self::Step>;

    /// Starts the cluster as it is before the procedure.
    fn set_up(random: ChaCha8Rng) -> Result<(Self, World)>;

    /// Performs a step to its end, even if it was interrupted before.
    fn run(&mut self, world: &mut World, step: Self::Step) -> Result<()>;

    /// Begins a step, and disturbs it at a random point.
    fn interrupt(&mut self, world: &mut World, step: Self::Step) -> Result<()>;

    /// Returns to a serving cluster from which the procedure can start again.
    fn revert(&mut self, world: &mut World) -> Result<()>;

    /// Whether there is still a way back once this step has begun.
    fn is_reversible(_step: Self::Step) -> bool {
        true
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Resume,
    /// Revert, and then run the whole procedure.
    Revert,
}

/// Runs the procedure on a new cluster, and interrupts the step at index `stop`.
fn trial<P: Procedure>(seed: u64, stop: usize, ending: Ending) -> Result<()> {
    let steps = P::steps();
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    random.set_stream(2 * stop as u64 + ending as u64);
    let (mut procedure, mut world) = P::set_up(random)?;

    let run = |procedure: &mut P, world: &mut World, steps: &[P::Step]| {
        steps.iter().try_for_each(|step| procedure.run(world, *step).with_context(|| format!("step {step:?}")))
    };
    let mut play = || {
        run(&mut procedure, &mut world, &steps[..stop])?;
        procedure.interrupt(&mut world, steps[stop]).context("interrupting")?;
        if ending == Ending::Revert {
            procedure.revert(&mut world).context("reverting")?;
            world.check().context("after reverting")?;
            run(&mut procedure, &mut world, &steps[..stop])?;
        }
        run(&mut procedure, &mut world, &steps[stop..])?;
        world.check()
    };

    let name = format!("{}, seed {seed}, {ending:?} at {:?}", std::any::type_name::<P>(), steps[stop]);
    let writes = play().with_context(|| format!("{}\n{name}", world.cluster.logs()))?;
    println!("{name}: {writes} writes kept");
    Ok(())
}

fn stop_at_every_step<P: Procedure>() -> Result<()> {
    let seed = std::env::var("CONCLAVE_SEED").map_or(Ok(1), |seed| seed.parse()).context("CONCLAVE_SEED")?;
    for (stop, step) in P::steps().into_iter().enumerate() {
        trial::<P>(seed, stop, Ending::Resume)?;
        if P::is_reversible(step) {
            trial::<P>(seed, stop, Ending::Revert)?;
        }
    }
    Ok(())
}

//! `flag`: sets, lists and evaluates feature flags.
//!
//! `name` selects a service's set of flags, and `flag` one flag in it. A flag is on for a percentage of *subjects*,
//! such as user names, apart from those in its `always` and `never` lists. With `--over`, a *ramp* moves the percentage
//! gradually from its current value to the new one.

use conclave_client::{Flag, Flags, Ramp, store::Store};

use super::{RecipeContext, show};
use crate::{cli::recipes::Flag as Command, failure::Failure};

pub(super) async fn run(context: &RecipeContext, command: Command) -> Result<(), Failure> {
    let (Command::Set { name, .. }
    | Command::Remove { name, .. }
    | Command::List { name }
    | Command::Test { name, .. }) = &command;
    let flags = Flags::open(&context.client, name).await?;
    let now_ms = context.client.wall_ms();
    let current_flags = flags.config().current().value;

    match command {
        Command::Set { flag, percent, over, always, never, .. } => {
            let before = current_flags.get(&flag).cloned().unwrap_or_default();
            let ramp = over.map(|ms| Ramp {
                from_percent: before.percent_at(now_ms),
                begins_ms: now_ms,
                ends_ms: now_ms + u64::from(ms),
            });
            // A list that is not given on the command line keeps its previous content.
            let always = always.map_or(before.always, FromIterator::from_iter);
            let never = never.map_or(before.never, FromIterator::from_iter);
            Ok(flags.set(&flag, Some(Flag { percent, ramp, always, never })).await?)
        }
        Command::Remove { flag, .. } => Ok(flags.set(&flag, None).await?),
        Command::List { .. } => current_flags.iter().try_for_each(|(name, flag)| {
            show!(
                context,
                flag = name,
                percent = flag.percent_at(now_ms),
                goal = flag.percent,
                always = flag.always,
                never = flag.never
            )
        }),
        Command::Test { flag, subject, .. } => show!(context, on = flags.is_on(&flag, &subject)),
    }
}

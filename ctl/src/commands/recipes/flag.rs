//! `flag`: sets, lists and evaluates feature flags.
//!
//! `name` selects a service's set of flags, and `flag` one flag in it. A flag is on for a percentage of *subjects*,
//! such as user names, apart from those in its `always` and `never` lists. With `--over`, a *ramp* moves the percentage
//! gradually from its current value to the new one.

use conclave_client::{Flag, Flags, Ramp, store::Store};

use super::{RecipeContext, duration_argument, show};
use crate::{
    cli::recipes::Flag as Command,
    failure::Failure,
    print::{escaped, notice, warn},
};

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
            let change = Change { percent, over_ms: over, always, never };
            let stored = flags.update(&flag, |before| Some(change.apply(before.unwrap_or_default(), now_ms))).await?;
            notice(format_args!("The flag is now {}", escaped(&describe(&stored.unwrap_or_default(), now_ms))));
            Ok(())
        }
        Command::Remove { name, flag } if !current_flags.contains_key(&flag) => {
            warn(format_args!("{name:?} has no flag {flag:?}, so nothing was removed"));
            Ok(())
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

/// The arguments of `flag set`.
struct Change {
    percent: f64,
    over_ms: Option<u32>,
    always: Option<Vec<String>>,
    never: Option<Vec<String>>,
}

impl Change {
    fn apply(&self, before: Flag, now_ms: u64) -> Flag {
        // The percentage must be repeated to change a list, which should not end a ramp towards it.
        let changes_only_lists = self.percent == before.percent && (self.always.is_some() || self.never.is_some());
        let ramp = match self.over_ms {
            Some(ms) => Some(Ramp {
                from_percent: before.percent_at(now_ms),
                begins_ms: now_ms,
                ends_ms: now_ms + u64::from(ms),
            }),
            None => before.ramp.filter(|_| changes_only_lists),
        };

        // A list that is not given on the command line keeps its previous content.
        let always = self.always.clone().map_or(before.always, FromIterator::from_iter);
        let never = self.never.clone().map_or(before.never, FromIterator::from_iter);
        Flag { percent: self.percent, ramp, always, never }
    }
}

fn describe(flag: &Flag, now_ms: u64) -> String {
    let mut text = format!("on for {}%", flag.percent);
    if let Some(ramp) = flag.ramp.filter(|ramp| now_ms < ramp.ends_ms) {
        let remaining = duration_argument((ramp.ends_ms - now_ms).next_multiple_of(1_000));
        text = format!("on for {:.1}%, and for {}% in {remaining}", flag.percent_at(now_ms), flag.percent);
    }
    format!("{text}; always: {:?}; never: {:?}", Vec::from_iter(&flag.always), Vec::from_iter(&flag.never))
}

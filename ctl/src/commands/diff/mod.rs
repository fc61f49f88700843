//! `diff`: shows the changes between two revisions, each given by its number or by a time.
//!
//! It merges listings of both revisions, and prints them in *windows* of about a page. While few keys differ, the
//! listings have no values, and those of the changed keys are looked up together. Where that would cost more than it
//! saves, the listings include the values.

mod sides;
mod style;

use std::collections::VecDeque;

use chrono::{DateTime, Utc};
use conclave_wire::mvccpb::KeyValue;

pub(super) use self::{
    sides::{Change, Keys, Sides},
    style::Style,
};
use crate::{
    arguments::{Span, bytes},
    cli::{Diff, Globals, int64_in, time},
    client::Client,
    failure::Failure,
    invocation::Invocation,
    moments::{Disagreement, revision_at},
    pages::{Lookups, MAX_PAGE_KEYS, PAGE_BYTES, Pages},
    print::{Progress, quote},
    znodes,
};

/// Looking up a key costs about as much as listing this many more bytes.
const LOOKUP_BYTES: usize = 4 << 10;

pub(super) async fn run(globals: &Globals, args: Diff) -> Result<(), Failure> {
    let (old, new) = points(&args.args)?;
    let invocation = Invocation::new(globals)?;
    let style = Style::new(&invocation, args.keys_only)?;

    // Copies of the client then share one connection and login.
    let mut client = invocation.client();
    client.connected(client.deadline()).await?;
    let may_mean_znodes = znodes::could_be_meant_by(&bytes(args.prefix.clone()));
    let span = Span::Prefix.range(args.prefix, None)?;
    let (old, new) = (old.revision(&mut client).await?, new.revision(&mut client).await?);
    let side = |revision| Pages::new(client.clone(), span.clone(), revision, /* keys_only */ true);
    let mut sides = Sides::new(side(old), side(new)).await?;

    let mut lookups = Lookups::new(client.clone());
    let mut progress = Progress::begin("comparing the keys");
    let mut compared = 0;
    loop {
        let mut window = Window::read(&mut sides, !args.keys_only).await?;
        if window.keys == 0 {
            break;
        }
        window.print(&mut lookups, &style).await?;
        compared += window.keys;
        progress.report(|| format!("compared {compared} keys"));

        let keys_only = args.keys_only || !window.favours_listing_values();
        sides.old.set_keys_only(keys_only);
        sides.new.set_keys_only(keys_only);
    }
    progress.end();

    if compared == 0 && may_mean_znodes {
        znodes::note_if_present(&client, "ZooKeeper's znodes are not keys, so they are not compared.").await;
    }
    Ok(())
}

/// One of the two states to compare.
#[derive(Debug, PartialEq, Eq)]
enum Point {
    /// 0 means the current revision.
    Revision(i64),
    Time(DateTime<Utc>),
}

impl Point {
    fn parse(text: &str) -> Result<Self, Failure> {
        match int64_in(text, 10) {
            Ok(revision) if revision > 0 => Ok(Self::Revision(revision)),
            Ok(_) => Err(Failure::bad_args("revisions begin with 1")),
            Err(_) => time(text).map(Self::Time).map_err(|reason| {
                Failure::bad_args(format!("{} is not a revision or a time: {reason}", quote(text.as_bytes())))
            }),
        }
    }

    async fn revision(self, client: &mut Client) -> Result<i64, Failure> {
        match self {
            Self::Revision(revision) => Ok(revision),
            Self::Time(time) => revision_at(client, time, Disagreement::UseOlder).await,
        }
    }
}

/// Returns the old and the new point.
fn points(words: &[String]) -> Result<(Point, Point), Failure> {
    match words {
        [old] => Ok((Point::parse(old)?, Point::Revision(0))),
        [old, new] => Ok((Point::parse(old)?, Point::parse(new)?)),
        _ => Err(Failure::bad_args("diff takes one revision or time, to compare with now, or two")),
    }
}

/// A change that waits to be printed.
struct Unprinted {
    change: Change,
    /// For the old and the new side, the revision at which its value has yet to be read.
    unread: [Option<i64>; 2],
}

impl Unprinted {
    fn unread_sides(&mut self) -> impl Iterator<Item = (&mut KeyValue, &mut Option<i64>)> {
        let sides = [&mut self.change.old, &mut self.change.new].into_iter().zip(&mut self.unread);
        sides.filter_map(|(kv, revision)| Some((kv.as_mut()?, revision))).filter(|(_, revision)| revision.is_some())
    }
}

/// Consecutive keys of both listings.
#[derive(Default)]
struct Window {
    unprinted: VecDeque<Unprinted>,
    keys: usize,
    changed_keys: usize,
    /// The number and the total size of the values that were read.
    values: usize,
    value_bytes: usize,
}

impl Window {
    async fn read(sides: &mut Sides<Pages>, needs_values: bool) -> Result<Self, Failure> {
        let mut window = Self::default();
        // A change keeps its page in memory, so unchanged keys count too.
        let mut bytes = 0;
        while window.keys < MAX_PAGE_KEYS && bytes < PAGE_BYTES {
            // `sides` has already taken the next key of each listing from its current page.
            let listed = [&sides.old, &sides.new].map(|pages| (pages.has_values(), pages.revision()));
            let Some(change) = sides.next_key().await? else { break };

            let mut unread = [None; 2];
            for (side, kv) in [&change.old, &change.new].into_iter().enumerate() {
                let Some(kv) = kv else { continue };
                let (has_value, revision) = listed[side];
                unread[side] = (needs_values && !has_value).then_some(revision);
                window.values += usize::from(has_value);
                window.value_bytes += kv.value.len();
                bytes += kv.key.len() + kv.value.len();
            }

            window.keys += 1;
            if change.is_written() {
                window.changed_keys += 1;
                window.unprinted.push_back(Unprinted { change, unread });
            }
        }
        Ok(window)
    }

    /// Prints after each lookup, because all values of the window may not fit in memory.
    async fn print(&mut self, lookups: &mut Lookups, style: &Style) -> Result<(), Failure> {
        loop {
            let complete = self.unprinted.iter().take_while(|next| next.unread == [None; 2]).count();
            style.print(self.unprinted.range(..complete).map(|next| &next.change))?;
            self.unprinted.drain(..complete);
            if self.unprinted.is_empty() {
                return Ok(());
            }

            let unread = self.unprinted.iter_mut().flat_map(Unprinted::unread_sides);
            let wanted = unread.filter_map(|(kv, revision)| Some((kv.key.clone(), (*revision)?)));
            let found = lookups.read_first(wanted).await?;
            for ((kv, revision), whole) in self.unprinted.iter_mut().flat_map(Unprinted::unread_sides).zip(found) {
                self.values += 1;
                self.value_bytes += whole.value.len();
                *kv = whole;
                *revision = None;
            }
        }
    }

    /// Whether the values of the unchanged keys cost less than looking up the changed ones.
    fn favours_listing_values(&self) -> bool {
        let mean_bytes = self.value_bytes / self.values.max(1);
        (self.keys - self.changed_keys) * mean_bytes < self.changed_keys * LOOKUP_BYTES
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    #[test]
    fn the_second_revision_defaults_to_current() {
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        assert_eq!(points(&words("7")).unwrap(), (Point::Revision(7), Point::Revision(0)));
        assert_eq!(points(&words("7 9")).unwrap(), (Point::Revision(7), Point::Revision(9)));
        for line in ["0", "x", "7 0", "1 2 3"] {
            assert!(points(&words(line)).is_err(), "{line}");
        }
    }
}

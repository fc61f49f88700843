//! A run at a glance: a row for each member, a column for each quarter of a second.
//!
//! ```text
//!     |30 s               |35 s
//! m1  LLLLLLLLllll??--------
//! m2  ------------?LLLLLLLLL
//! m3  ---!.....rr-----zzz---
//! ```

use std::fmt::Write as _;

use super::world::World;

const COLUMN_US: u64 = 250_000;
/// 30 s per row, with a label every 5 s.
const COLUMNS: usize = 120;
const MARKED: usize = 20;
const LEGEND: &str = "L leads, - follows, ? knows no leader; l ~ x the same with a link that is cut\n\
    z is paused, . is down, ! lost data, r recovers, w waits to be let in";

#[derive(Default)]
pub(super) struct Timeline {
    columns: usize,
    /// Each machine's symbols, and its loss count at the last column.
    rows: Vec<(String, u64)>,
}

impl Timeline {
    /// The last `halves` half minutes.
    pub(super) fn show(&self, halves: usize) -> String {
        let (mut out, all) = (String::new(), self.columns.div_ceil(COLUMNS));
        for first in (all.saturating_sub(halves)..all).map(|half| half * COLUMNS) {
            let columns = first..self.columns.min(first + COLUMNS);
            let times =
                columns.clone().step_by(MARKED).map(|column| format!("|{} s", column as u64 * COLUMN_US / 1_000_000));
            let _ = writeln!(out, "    {}", times.map(|time| format!("{time:MARKED$}")).collect::<String>().trim_end());
            let rows = (1..).zip(self.rows.iter().map(|(row, _)| row[columns.clone()].trim_end()));
            for (id, row) in rows.filter(|(_, row)| !row.is_empty()) {
                let _ = writeln!(out, "m{id:<3}{row}");
            }
        }
        out + LEGEND
    }
}

impl World {
    /// Draws the columns up to the current time.
    pub(super) fn draw(&mut self) {
        while self.timeline.columns as u64 * COLUMN_US <= self.schedule.now_us() {
            self.timeline.rows.resize_with(self.machines.len(), || (" ".repeat(self.timeline.columns), 0));
            for (index, machine) in self.machines.iter().enumerate() {
                let (sign, counts) = (self.sign(index), machine.disk.counts());
                let losses = counts.lossy + counts.flips + u64::from(machine.wiped);
                let (row, before) = &mut self.timeline.rows[index];
                row.push(if std::mem::replace(before, losses) == losses { sign } else { '!' });
            }
            self.timeline.columns += 1;
        }
    }

    fn sign(&self, index: usize) -> char {
        let machine = &self.machines[index];
        let is_cut = self.network.all_cut().any(|link| link.0 == machine.id || link.1 == machine.id);
        match &machine.member {
            None if machine.has_left() => ' ',
            None if !machine.is_up() => '.',
            _ if self.is_paused(index) => 'z',
            None if machine.recovery.is_some() => 'r',
            None => 'w',
            Some(member) if member.raft_status.leading => ['L', 'l'][usize::from(is_cut)],
            Some(member) if member.raft_status.leader.is_some() => ['-', '~'][usize::from(is_cut)],
            Some(_) => ['?', 'x'][usize::from(is_cut)],
        }
    }
}

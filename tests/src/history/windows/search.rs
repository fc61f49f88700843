//! Wing and Gong's linearization search with Lowe's memoization. The candidates for each step are the requests called
//! before any remaining request returned. No state is visited twice.

use std::collections::HashSet;

use super::super::Time;

/// A key's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Cell {
    /// Not yet observed in this window.
    Unseen,
    Absent,
    /// A value, by its number.
    Holds(usize),
}

/// A key's index and state.
pub(super) type Fact = (usize, Cell);

/// A request, reduced to preconditions and writes.
#[derive(Clone, Debug)]
pub(super) struct Step {
    /// Index in the history.
    pub op: usize,
    pub called: Time,
    /// `None` if the request did not return within the window. Its effect is then optional.
    pub returned: Option<Time>,
    /// Preconditions.
    pub needs: Vec<Fact>,
    pub writes: Vec<Fact>,
}

impl Step {
    /// A single write with unknown outcome can be deferred until another step needs it.
    fn can_wait(&self) -> bool {
        self.returned.is_none() && self.writes.len() == 1
    }
}

/// A search state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SearchState {
    done: Vec<u8>,
    cells: Vec<Cell>,
}

pub(super) struct Search<'a> {
    pub steps: Vec<Step>,
    pub keys: usize,
    /// When the window begins.
    pub from: Time,
    /// Call time of each value's write.
    pub written: &'a [Time],
}

impl Search<'_> {
    /// # Errors
    /// If no valid order exists, returns the request that blocks the longest partial order.
    pub(super) fn run(&mut self) -> Result<(), usize> {
        self.steps.sort_by_key(|step| (step.returned.unwrap_or(Time::MAX), step.called));
        let first = SearchState { done: vec![0; self.steps.len()], cells: vec![Cell::Unseen; self.keys] };
        let (mut open, mut known, mut furthest) = (vec![first], HashSet::new(), (0, 0));
        while let Some(state) = open.pop() {
            let waits = |n: &usize| state.done[*n] == 0;
            let Some(next) = (0..self.steps.len()).find(waits).filter(|n| self.steps[*n].returned.is_some()) else {
                return Ok(());
            };
            furthest = furthest.max((next, self.steps[next].op));
            let until = self.steps[next].returned.unwrap_or(Time::MAX);
            let may_be_next = |n: &usize| self.steps[*n].called <= until && !self.steps[*n].can_wait();
            let candidates: Vec<_> = (next..self.steps.len()).filter(waits).filter(may_be_next).collect();
            // A read that matches the current state can be taken greedily.
            if let Some(n) = candidates.iter().find(|n| self.is_true(&state, &self.steps[**n])) {
                open.push(SearchState { done: with(&state.done, *n), ..state });
                continue;
            }
            for n in candidates.into_iter().rev() {
                open.extend(self.after(&state, n, until).filter(|after| known.insert(after.clone())));
            }
        }
        Err(furthest.1)
    }

    fn is_true(&self, state: &SearchState, step: &Step) -> bool {
        step.writes.is_empty() && step.needs.iter().all(|(key, cell)| state.cells[*key] == *cell)
    }

    fn after(&self, state: &SearchState, n: usize, until: Time) -> Option<SearchState> {
        let mut after = SearchState { done: with(&state.done, n), ..state.clone() };
        let step = &self.steps[n];
        step.needs.iter().all(|need| self.satisfy(&mut after, *need, until)).then(|| {
            step.writes.iter().for_each(|(key, cell)| after.cells[*key] = *cell);
            after
        })
    }

    /// Satisfies `need` from the current state, the initial state or a deferred write.
    fn satisfy(&self, state: &mut SearchState, need: Fact, until: Time) -> bool {
        let (key, cell) = need;
        let before = std::mem::replace(&mut state.cells[key], cell);
        let writes = |n: &usize| state.done[*n] == 0 && self.steps[*n].writes.contains(&need);
        let mut authors = (0..self.steps.len()).filter(writes);
        match cell {
            _ if before == cell => true,
            Cell::Holds(value) if before == Cell::Unseen && self.written[value] < self.from => {
                // Its write has then already happened.
                authors.next().into_iter().for_each(|author| state.done[author] = 1);
                true
            }
            Cell::Absent if before == Cell::Unseen => true,
            _ => {
                let waited = authors.find(|n| self.steps[*n].can_wait() && self.steps[*n].called <= until);
                waited.into_iter().for_each(|author| state.done[author] = 1);
                waited.is_some()
            }
        }
    }
}

fn with(done: &[u8], n: usize) -> Vec<u8> {
    let mut done = done.to_vec();
    done[n] = 1;
    done
}

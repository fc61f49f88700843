//! Lets reads take effect just before a later write of their session.
//!
//! A client may send a read and then a write without waiting. The read must not see the write, and a watch that it sets
//! must fire for the write. But the write is proposed at once, and may be applied before the read is answered.
//!
//! So the connection first describes the read's effect on watches as a [`WatchChange`]. When the apply thread comes to
//! the write's events, it calls [`ReadPoint::capture`] with the tree as it was just before the write. The connection
//! later answers the read from that *read point*.

use std::{collections::VecDeque, sync::Arc};

use conclave_state::znode::Tree;

use super::{ClientId, Modes, table::Table};

/// Returns the watches that a read of a path sets.
type ChooseModes = Box<dyn Fn(&Tree, &str) -> Modes + Send>;

/// What a read does to its client's watches on one path.
pub(crate) enum WatchChange {
    /// Sets watches. Which ones depends on the tree: `getData`, for example, sets none on a missing znode.
    Add(ChooseModes),
    /// `checkWatches` or, with `remove`, `removeWatches`.
    Find { modes: Modes, remove: bool },
}

/// The state just before a write.
pub(crate) struct ReadPoint {
    pub(crate) tree: Arc<Tree>,
    /// The result of each [`WatchChange::Find`].
    pub(crate) found: VecDeque<bool>,
}

impl ReadPoint {
    /// Applies `changes` to the watches. `table` must have fired exactly the events that lead to `tree`.
    pub(super) fn capture(
        tree: Tree,
        table: &mut Table,
        client: ClientId,
        changes: Vec<(String, WatchChange)>,
    ) -> Self {
        let mut found = VecDeque::new();
        for (path, change) in changes {
            match change {
                WatchChange::Add(choose) => match choose(&tree, &path) {
                    Modes::NONE => {}
                    modes => table.add(client, &path, modes),
                },
                WatchChange::Find { modes, remove } => found.push_back(table.find(client, &path, modes, remove)),
            }
        }
        Self { tree: Arc::new(tree), found }
    }
}

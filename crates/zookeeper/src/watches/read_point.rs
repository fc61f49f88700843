//! Lets reads take effect just before a later write of their session, which may be in the middle of a batch.

use std::{collections::VecDeque, sync::Arc};

use conclave_state::znode::Tree;

use super::{ClientId, Modes, table::Table};

/// Returns the watches that a read of a path sets.
type ChooseModes = Box<dyn Fn(&Tree, &str) -> Modes + Send>;

/// What a read does to its client's watches on one path.
pub(crate) enum WatchChange {
    Add(ChooseModes),
    Find { modes: Modes, remove: bool },
}

/// The state just before a write.
pub(crate) struct ReadPoint {
    pub(crate) tree: Arc<Tree>,
    /// The result of each [`WatchChange::Find`].
    pub(crate) found: VecDeque<bool>,
}

impl ReadPoint {
    /// Makes the changes. `table` must have fired exactly the events that lead to `tree`.
    pub(super) fn reach(tree: Tree, table: &mut Table, client: ClientId, changes: Vec<(String, WatchChange)>) -> Self {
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

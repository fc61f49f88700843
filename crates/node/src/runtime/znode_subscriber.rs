//! The interface through which apply notifies the ZooKeeper front end.

use std::sync::Arc;

use conclave_state::znode::{Changes, Tree};

/// Receives each new view of the tree together with the changes that led to it.
pub trait Subscriber: Send + Sync {
    /// Called by the apply stage after every batch, before its proposals and reads are answered. Must not block.
    fn applied(&self, tree: Arc<Tree>, changes: Changes);
}

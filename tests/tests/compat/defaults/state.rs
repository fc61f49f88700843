//! History, snapshots and restores.

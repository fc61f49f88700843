//! A small, exhaustively explored model of the planner's environment.
//!
//! [`world`] models the API server, kubelets and disks, and [`raft`] models the cluster with the server's own checks.
//! Some scenarios add [`nodes`] and a scheduler, or the second cluster of a [`restore`].
//! [`moves`] enumerates and applies transitions: steps of the real planner, passing time, and the faults that the
//! scenario allows. [`search`] explores them breadth first, so that counterexamples are minimal. [`defects`]
//! deliberately breaks the planner or its guards.
//!
//! The operator keeps no state in memory, so every state already covers a crash between two writes. The model adds
//! in-flight calls from a dead operator, and stale views from a slow watch. A call arrives before the planner's
//! timeout, or never.

pub(crate) mod defects;
pub(crate) mod moves;
pub(crate) mod nodes;
pub(crate) mod raft;
pub(crate) mod restore;
pub(crate) mod search;
pub(crate) mod world;

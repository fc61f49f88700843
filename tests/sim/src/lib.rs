//! The simulator: clusters that run the server's own start-up, event loop and request handles, in one thread, from one seed.
//!
//! A [`World`] owns the machines, the network and the clients. It supplies only what surrounds a member: clocks and
//! randomness (`probe`), disks ([`disk`], `volume`), connections (`peers`, `network`, `snapshots`) and scheduling (`start`,
//! `steps`, `requests`). The seed decides every delay and every fault, and which kinds of fault occur at all ([`Options`]).
//!
//! Lock clients (`holders`) speak the session protocol to the server's own handlers, which run on a paused clock
//! (`api_runtime`).
//!
//! Operators change the membership (`operator`), new members join and removed ones exit (`new_members`). Machine `n` is
//! always member `n`. A removed member keeps its machine for a while, so that it can be started by mistake.
//!
//! With authentication, each member's `guard` faces an `outsider`, and an `administrator` restarts members at new addresses
//! and with new flags. Some seeds have a [`Theme`]: long `absences`, or a small `quota`.
//!
//! # Checks
//! Every event is reported as a [`observation::Observation`]. The [`invariants`] check it against the committed history: the entries that
//! any member has applied, their effects according to an independent [`model`] (with [`table`] for members and [`permissions`]
//! for users), and their effects on a state machine that never crashes (`oracle`).
//!
//! A run has three phases. While faults occur, only safety is required. Then all faults end, and within a time limit all
//! requests must complete and all members must be equal (`liveness`, invariant R12). Finally, the cluster must replace its
//! leader while its disks stay slow (`slow_election`).
//!
//! A run counts the states that it reached. [`Counts::missing`] lists those that a campaign should have reached and did not.
//!
//! Runs without faults count the round trips and syncs of single calls ([`waits`]).
//!
//! # Data loss
//! All members may lose their unsynced data at once. Only a minority at a time may lose synced data (`corruption`, `nemesis`), and
//! only after every initial member has completed its first start. A member with a corrupt log must recover. A member with
//! an emptied disk must be rejected permanently.
//!
//! # Reading a failure
//! A failing run prints its last events, the status of each member (`trace`) and a `timeline` of its last minute. It is then
//! reduced to the faults that it needs (`shrink`), and the printed command replays it with a full trace. Find the line where
//! the offending entry `is decided`, and read backwards for elections, partitions and restarts.

pub mod committed;
pub mod corruption;
pub mod disk;
pub mod invariants;
pub mod model;
pub mod observation;
pub mod permissions;
pub mod situation;
pub mod table;
pub mod waits;

mod api_runtime;
mod commands;
mod counts;
mod options;
pub mod oracle;
mod schedule;

mod guard;
mod machine;
pub mod member;
mod network;
mod peer_queries;
mod peers;
mod probe;
mod start;
mod timeline;
mod trace;
mod volume;

mod absences;
mod administrator;
mod clients;
mod holders;
mod incidents;
mod liveness;
mod nemesis;
mod new_members;
mod operator;
mod origin;
mod outsider;
mod quota;
mod requests;
mod shrink;
mod slow_election;
mod snapshots;
mod steering;
mod steps;
mod tenants;
mod theme;
mod users;
mod watcher;
mod world;
mod zookeeper;

pub use counts::Counts;
pub use options::{BACKGROUND, Options};
pub use shrink::Case;
pub use steering::FIRST_SEED_WITH_SITUATION;
pub use theme::{FIRST_SEED_WITH_THEME, Theme};
pub use world::World;

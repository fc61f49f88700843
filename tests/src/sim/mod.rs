//! The simulator: clusters of one, three and five members of the server's own code, in one thread, from one seed.
//!
//! A [`World`] owns machines (a simulated disk, the engine's in-memory twin, a clock of their own rate), the network
//! between them, clients and watchers, and steps the members' parts by hand in virtual time: the same `Driver::drive`, the
//! same log store over [`disk`], the same `State::apply`, the same watch hub, lease keeper, recovery and reclaim functions
//! that the threads of the server call. Members are founded, let each other in, send archives and recover by the structs
//! of `node` and `peer` that do so in the server; only frames and messages are moved by hand. What threads, networks and
//! disks leave to chance is drawn from the seed, and so is which kinds of misfortune there are at all ([`Options`]).
//!
//! Members come and go: operators change who belongs to the cluster (`operator`), newcomers are let in and removed ones end
//! (`newcomers`). Machine `n` is always member `n`; what is removed keeps its machine for a while, so that it can come back.
//!
//! # What is checked
//! Everything that happens is told as [`seen::Seen`] and judged by [`invariants`], one small file each, against the truth:
//! the log of entries that were applied anywhere, with what a model says that they do ([`model`], written a second time,
//! without the server's code; [`table`] and [`rights`] are its parts about members and users) and what a member did that never crashes (`oracle`).
//!
//! A run has two phases: misfortunes, in which nothing unsafe may happen; then everything is healed, and the cluster must
//! come to rest within a bound, with everything answered, told and equal (`heal`, which is R12).
//!
//! A run counts what it met; [`Counts::missing`] names what a campaign should have met and did not.
//!
//! # What may be lost
//! Whatever was not synced, of everybody at once. What was synced (`rot`: a bit, a misdirected sector, everything from a record on; `nemesis`:
//! a whole disk) of a minority at a time, and of nobody before all first starts are finished: the others must know what
//! was promised. A member with a rotten log has to recover; one with an emptied disk has to be turned away for ever.
//!
//! # Reading a failure
//! A failing run prints its last lines, how all members stand (`trace`) and a `picture` of its last minute. Then it is cut
//! down to the misfortunes that it needs (`shrink`); the call that is named prints all of that, with
//! each message and what was lost. One line an event: look for the entry that the judge names where it `is decided`, and
//! from there back for who led, what was cut, and who started with what.
//!
//! # Life of a message
//! A message leaves on a connection that both ends opened to each other (`peers`), or not at all. `Driver::drive` says what may leave at once and what is held back for a sync; `turns` sends the first from the raft
//! thread's turn and the second from the log thread's, in exchange for its `Persisted`. `network` decides what becomes of
//! it, and `schedule` when it arrives.

pub mod disk;
pub mod invariants;
pub mod model;
pub mod recorded;
pub mod rights;
pub mod rot;
pub mod seen;
pub mod table;
pub mod truth;

mod commands;
mod counts;
mod options;
mod oracle;
mod schedule;

mod machine;
mod member;
mod network;
mod peers;
mod picture;
mod start;
mod trace;

mod archives;
mod clients;
mod heal;
mod holders;
mod nemesis;
mod newcomers;
mod operator;
mod shrink;
mod tenants;
mod turns;
mod users;
mod watcher;
mod world;

pub use counts::Counts;
pub use options::{BACKGROUND, Options};
pub use shrink::Case;
pub use world::World;

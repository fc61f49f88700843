//! Tests of admission, framing and real connections.

mod bootstrap;
mod frames;
mod guard;
mod handshake;
mod snapshots;
mod sockets;

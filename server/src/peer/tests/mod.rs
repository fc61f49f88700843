//! Tests of admission, framing and real connections.

mod archives;
mod bootstrap;
mod frames;
mod hello;
mod sockets;

//! Tests of admission, framing and real connections.

mod archives;
mod frames;
mod hello;
mod sockets;

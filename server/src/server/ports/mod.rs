//! A member's ports, from binding a socket to choosing the service for a request.
//!
//! [`socket`] binds them, and [`descriptors`] limits their connections. [`listen`] passes each connection to a
//! [`worker`], whose [`routing`] passes each request to one of its [`services`].

pub(super) mod descriptors;
pub(super) mod listen;
pub(super) mod routing;
pub(super) mod services;
pub(super) mod socket;
pub(super) mod worker;

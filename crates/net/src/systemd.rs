//! Messages to systemd for units of `Type=notify` (sd_notify(3)).
//!
//! The `sd-notify` crate cannot replace this module: it does not support abstract socket names (`@name`), as etcd does.

use std::{
    env, io,
    os::{
        linux::net::SocketAddrExt,
        unix::{
            ffi::OsStrExt,
            net::{SocketAddr, UnixDatagram},
        },
    },
};

/// The variable in which systemd names its socket.
pub const SOCKET_VARIABLE: &str = "NOTIFY_SOCKET";

/// Whether systemd expects messages from this process.
#[must_use]
pub fn is_listening() -> bool {
    env::var_os(SOCKET_VARIABLE).is_some_and(|path| !path.is_empty())
}

/// Sends a message such as `READY=1`, if systemd expects one.
///
/// # Errors
/// Fails if the socket is unusable.
pub fn notify(message: &str) -> io::Result<()> {
    let Some(path) = env::var_os(SOCKET_VARIABLE).filter(|path| !path.is_empty()) else { return Ok(()) };
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}

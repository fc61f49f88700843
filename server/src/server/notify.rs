//! Readiness notification for systemd units of `Type=notify`, such as etcd's.
//!
//! The `sd-notify` crate cannot replace this module: it does not support abstract socket names (`@name`), as etcd does.

use std::{env, io, os::unix::net::UnixDatagram};

/// Sends `READY=1` if `NOTIFY_SOCKET` is set (sd_notify(3)). Errors are only logged; the unit then times out.
pub(super) fn ready() {
    let Some(path) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(path.as_encoded_bytes()) {
        tracing::warn!(error = %error, "cannot notify systemd that the member is ready");
    }
}

fn send(path: &[u8]) -> io::Result<()> {
    use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => {
            use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
            SocketAddr::from_pathname(OsStr::from_bytes(path))?
        }
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address)?;
    Ok(())
}

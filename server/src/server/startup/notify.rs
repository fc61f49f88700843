//! Readiness notification for systemd units of `Type=notify`, such as etcd's.
//!
//! The `sd-notify` crate cannot replace this module: it does not support abstract socket names (`@name`), as etcd does.

use std::{
    env, io,
    os::unix::net::UnixDatagram,
    sync::{
        Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

const EXTENSION_INTERVAL: Duration = Duration::from_secs(2);
const EXTEND_BY_30_SECONDS: &[u8] = b"EXTEND_TIMEOUT_USEC=30000000";

static IS_READY: AtomicBool = AtomicBool::new(false);

/// Sends `READY=1` if `NOTIFY_SOCKET` is set (sd_notify(3)). Errors are only logged; the unit then times out.
pub(crate) fn ready() {
    IS_READY.store(true, Relaxed);
    let Some(path) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send(path.as_encoded_bytes(), b"READY=1") {
        tracing::warn!(error = %error, "cannot notify systemd that the member is ready");
    }
}

/// Extends the unit's start timeout until [`ready`]. etcd's units allow 90 s, and a conversion or repair that systemd
/// kills begins again from nothing.
pub(crate) fn extend_start_timeout() {
    static STARTED: Once = Once::new();

    let Some(path) = env::var_os("NOTIFY_SOCKET") else { return };
    let extend = move || {
        thread::sleep(EXTENSION_INTERVAL);
        while !IS_READY.load(Relaxed) {
            // `ready` reports an unusable socket.
            let _ = send(path.as_encoded_bytes(), EXTEND_BY_30_SECONDS);
            thread::sleep(EXTENSION_INTERVAL);
        }
    };
    STARTED.call_once(|| drop(thread::spawn(extend)));
}

fn send(path: &[u8], message: &[u8]) -> io::Result<()> {
    use std::os::{linux::net::SocketAddrExt, unix::net::SocketAddr};
    let address = match path.strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => {
            use std::{ffi::OsStr, os::unix::ffi::OsStrExt};
            SocketAddr::from_pathname(OsStr::from_bytes(path))?
        }
    };
    UnixDatagram::unbound()?.send_to_addr(message, &address)?;
    Ok(())
}

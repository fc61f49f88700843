//! Readiness notification for systemd units of `Type=notify`, such as etcd's.

use std::{
    sync::{
        Once,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use conclave_net::systemd;

const EXTENSION_INTERVAL: Duration = Duration::from_secs(2);
const EXTEND_BY_30_SECONDS: &str = "EXTEND_TIMEOUT_USEC=30000000";

static IS_READY: AtomicBool = AtomicBool::new(false);

/// Sends `READY=1` if `NOTIFY_SOCKET` is set (sd_notify(3)). Errors are only logged; the unit then times out.
pub(crate) fn ready() {
    IS_READY.store(true, Relaxed);
    if let Err(error) = systemd::notify("READY=1") {
        tracing::warn!(error = %error, "cannot notify systemd that the member is ready");
    }
}

/// Extends the unit's start timeout until [`ready`]. etcd's units allow 90 s, and a conversion or repair that systemd
/// kills begins again from nothing.
pub(crate) fn extend_start_timeout() {
    static STARTED: Once = Once::new();

    if !systemd::is_listening() {
        return;
    }
    let extend = || {
        thread::sleep(EXTENSION_INTERVAL);
        while !IS_READY.load(Relaxed) {
            // `ready` reports an unusable socket.
            let _ = systemd::notify(EXTEND_BY_30_SECONDS);
            thread::sleep(EXTENSION_INTERVAL);
        }
    };
    STARTED.call_once(|| drop(thread::spawn(extend)));
}

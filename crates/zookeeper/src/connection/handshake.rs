//! Opens or resumes a connection's session.
//!
//! Resuming renews a session, and comes before the login. A client whose access was revoked could therefore keep its
//! ephemeral znodes by reconnecting. So a member resumes a session only once without a login. Later handshakes get their
//! response at once, but take effect only after the login.

use std::rc::Rc;

use conclave_state::znode::Attached;

use super::eviction;
use crate::{Close, Worker, codec::Connect, watches::AWAITS_LOGIN};

/// Returns the request and its session, or `None` if the session has ended or the password is wrong.
pub(super) async fn attach(
    worker: Rc<Worker>,
    connect: Connect,
    needs_login: bool,
) -> Result<(Connect, Option<Attached>), Close> {
    let handle = &worker.handle;
    let options = worker.options();
    let registry = &worker.frontend.registry;

    // The command below brings this member up to date. Only a client from another history must be turned away first.
    // Limiting a session's resumptions needs its record too.
    let resumes_unverified = needs_login && connect.session != 0;
    if resumes_unverified || connect.last_zxid_seen > registry.tree().zxid() {
        handle.linearizable().await?;
        // No other member has the session either, so the client would otherwise retry for ever.
        if connect.session != 0 && !registry.tree().has_session(connect.session, &connect.password) {
            return Ok((connect, None));
        }
        if connect.last_zxid_seen > registry.tree().zxid() {
            return Err(Close::ClientAhead(connect.last_zxid_seen));
        }
    }

    let requested_ms = u32::try_from(connect.timeout_ms).unwrap_or(0);
    let timeout_ms = requested_ms.clamp(options.min_session_timeout_ms, options.max_session_timeout_ms);
    let session = if resumes_unverified && !registry.spend_unverified_resume(connect.session, &connect.password) {
        Some(Attached { session: connect.session, generation: AWAITS_LOGIN, timeout_ms, zxid: registry.tree().zxid() })
    } else if connect.session != 0 {
        let resumed = handle.zk_resume(connect.session, &connect.password, timeout_ms).await;
        resumed.inspect_err(|_| registry.refund_unverified_resume(connect.session))?
    } else if registry.tree().summary().sessions < options.max_sessions || eviction::make_room(&worker).await {
        Some(handle.zk_open(&connect.password, timeout_ms).await?)
    } else {
        return Err(Close::Limit("--zookeeper-max-sessions"));
    };
    Ok((connect, session))
}

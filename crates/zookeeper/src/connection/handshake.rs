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
///
/// `needs_login` is set if the member requires credentials that the client has not shown yet. A session ID of 0 in
/// `connect` asks for a new session.
pub(super) async fn attach(
    worker: Rc<Worker>,
    connect: Connect,
    needs_login: bool,
) -> Result<(Connect, Option<Attached>), Close> {
    let handle = &worker.handle;
    let options = worker.options();
    let registry = &worker.frontend.registry;

    // Opening or resuming goes through the Raft log, which brings this member up to date. Two checks need a current
    // tree before that. The limit on resuming without a login must find the session. And a client that has seen a later
    // zxid is rejected only if it is ahead of the whole cluster, not just of this member.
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
        // The one resumption without a login is used up. Return a provisional session, and propose nothing.
        Some(Attached { session: connect.session, generation: AWAITS_LOGIN, timeout_ms, zxid: registry.tree().zxid() })
    } else if connect.session != 0 {
        // Resume the session. An attempt that fails does not count towards the limit.
        let resumed = handle.zk_resume(connect.session, &connect.password, timeout_ms).await;
        resumed.inspect_err(|_| registry.refund_unverified_resume(connect.session))?
    } else if registry.tree().summary().sessions < options.max_sessions || eviction::make_room(&worker).await {
        Some(handle.zk_open(&connect.password, timeout_ms).await?)
    } else {
        return Err(Close::Limit("--zookeeper-max-sessions"));
    };
    Ok((connect, session))
}

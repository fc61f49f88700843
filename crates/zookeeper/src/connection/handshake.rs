//! Opens or resumes a connection's session.

use std::rc::Rc;

use conclave_state::znode::Attached;

use super::eviction;
use crate::{Close, Worker, codec::Connect};

/// Returns the request and its session, or `None` if the session has ended or the password is wrong.
pub(super) async fn attach(worker: Rc<Worker>, connect: Connect) -> Result<(Connect, Option<Attached>), Close> {
    let (handle, options, registry) = (&worker.handle, worker.options(), &worker.frontend.registry);
    // The command below brings this member up to date. Only a client from another history must be turned away first.
    if connect.last_zxid_seen > registry.tree().zxid() {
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
    let session = if connect.session != 0 {
        handle.zk_resume(connect.session, &connect.password, timeout_ms).await?
    } else if registry.tree().summary().sessions < options.max_sessions || eviction::make_room(&worker).await {
        Some(handle.zk_open(&connect.password, timeout_ms).await?)
    } else {
        return Err(Close::Limit("--zookeeper-max-sessions"));
    };
    Ok((connect, session))
}

//! Follows a member's reports ([`crate::availability`]), and moves clients off a member that fails.
//!
//! New traffic avoids the member at the first doubt, which costs nothing. Closing its connections fails the calls in
//! flight, so that waits for confirmation, and for another member that does better. Both must fit in the 3 s that the
//! holder of a lock has to spare.

use std::{rc::Rc, time::Duration};

use conclave_net::dial;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::{sleep, timeout},
};

use super::{
    Endpoints,
    member::{Condition, Member},
};
use crate::availability::{Availability, REPORT_INTERVAL, REQUEST};

const REPORT_TIMEOUT: Duration = REPORT_INTERVAL.saturating_mul(3);
/// A single timeout may mean that this process was suspended.
const TIMEOUTS_TO_ABANDON: u64 = 2;
/// When a quorum returns, the members do not all report that at the same moment.
const WORSE_REPORTS_TO_ABANDON: u64 = 3;
/// A server that sends no reports is asked rarely, because it may log each request as a failed TLS handshake.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Keeps the member's condition current for as long as the future is polled.
pub(super) async fn follow(member: Rc<Member>, endpoints: Endpoints) {
    let mut pause = REPORT_INTERVAL;
    loop {
        let condition = match dial::connect_address(None, member.address).await {
            Ok(stream) => read_reports(stream, &member, &endpoints).await,
            Err(_) => Condition::Silent,
        };
        // This abandons nothing: a member that has closed its port may still be finishing its calls.
        member.set_condition(condition);
        pause = if condition == Condition::Reachable { (pause * 2).min(MAX_PAUSE) } else { REPORT_INTERVAL };
        sleep(pause).await;
    }
}

/// Returns the member's condition after the connection has ended.
async fn read_reports(mut stream: TcpStream, member: &Member, endpoints: &Endpoints) -> Condition {
    if dial::fail_when_silent(&stream).is_err() || stream.write_all(REQUEST).await.is_err() {
        return Condition::Silent;
    }

    let is_serving = |other| other == Condition::Reported(Availability::Serving);
    let is_running = |other: Condition| other.rank() < Condition::Silent.rank();
    let mut has_reported = false;
    let mut timeouts = 0;
    let mut worse_reports = 0;
    loop {
        let Ok(byte) = timeout(REPORT_TIMEOUT, stream.read_u8()).await else {
            member.set_condition(Condition::Silent);
            timeouts += 1;
            if has_reported && timeouts >= TIMEOUTS_TO_ABANDON && endpoints.any(is_running) {
                member.abandon();
            }
            continue;
        };
        let has_timed_out = byte.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::TimedOut);
        let Some(availability) = byte.ok().and_then(Availability::from_byte) else {
            return if has_reported || has_timed_out { Condition::Silent } else { Condition::Reachable };
        };

        member.set_condition(Condition::Reported(availability));
        has_reported = true;
        timeouts = 0;
        let refuses_clients = matches!(availability, Availability::Unable | Availability::Starting);
        // A member that is cut off first reports that it has no leader. That time counts as confirmation too.
        let is_worse_than_another = availability != Availability::Serving && endpoints.any(is_serving);
        worse_reports = if is_worse_than_another { worse_reports + 1 } else { 0 };
        if refuses_clients && worse_reports >= WORSE_REPORTS_TO_ABANDON {
            member.abandon();
        }
    }
}

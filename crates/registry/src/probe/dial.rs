//! Opens the TCP connection of a probe.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{
    net::{TcpStream, lookup_host},
    task::JoinSet,
    time::sleep,
};

use super::{Guard, Outcome};

/// The time after which a host's next address is tried too, so that a silent one does not use up the timeout.
const HEAD_START: Duration = Duration::from_millis(250);
const MAX_CONCURRENT_ATTEMPTS: usize = 4;

/// Resolves `target` (`HOST:PORT`), and connects to one of the addresses that `guard` permits. If it permits none, the
/// error gives its reason for the first.
pub(super) async fn connect(target: &str, guard: &Guard<'_>) -> Result<TcpStream, Outcome> {
    let found = lookup_host(target).await.map_err(|error| Outcome::Unreachable(format!("{target}: {error}")))?;
    let mut permitted = Vec::new();
    let mut refusal = None;
    for address in found {
        match guard.permit(address).await {
            Ok(()) => permitted.push(address),
            Err(reason) => refusal = refusal.or(Some(Outcome::Unanswered(reason.to_string()))),
        }
    }

    let unusable = || refusal.unwrap_or_else(|| Outcome::Failed(format!("{target} has no IP address")));
    first_success(permitted.into_iter().map(connect_to)).await.unwrap_or_else(|| Err(unusable()))
}

async fn connect_to(address: SocketAddr) -> Result<TcpStream, Outcome> {
    TcpStream::connect(address).await.map_err(|error| match error.kind() {
        io::ErrorKind::ConnectionRefused => Outcome::Unanswered(format!("{address}: {error}")),
        _ => Outcome::Unreachable(format!("{address}: {error}")),
    })
}

/// Returns the first success or else the last failure, and `None` if there are no attempts.
///
/// The attempts start in order, and may overlap. The next one starts when one fails, or after [`HEAD_START`]. This has
/// no time limit of its own.
async fn first_success<T: Send + 'static>(
    mut attempts: impl ExactSizeIterator<Item: Future<Output = Result<T, Outcome>> + Send + 'static>,
) -> Option<Result<T, Outcome>> {
    let mut running = JoinSet::new();
    loop {
        if let Some(attempt) = attempts.next() {
            running.spawn(attempt);
        }
        let has_more = attempts.len() > 0;
        let may_add = has_more && running.len() < MAX_CONCURRENT_ATTEMPTS;
        let result = tokio::select! {
            // The set is empty only if there were no attempts, and joining fails only if one panicked or was cancelled.
            ended = running.join_next() => ended?.ok()?,
            () = sleep(HEAD_START), if may_add => continue,
        };
        if result.is_ok() || (running.is_empty() && !has_more) {
            return Some(result);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_silent_or_failing_address_does_not_hide_a_working_one() {
        let attempts = [None, Some(Err(Outcome::throttled())), Some(Ok(3))].map(|result| async move {
            match result {
                Some(result) => result,
                None => std::future::pending().await,
            }
        });
        assert_eq!(first_success(attempts.into_iter()).await, Some(Ok(3)));
    }
}

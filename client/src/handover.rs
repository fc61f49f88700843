//! Asks the holder of a lock to step down for one of its waiters.
//!
//! The member decides each step. This finds the two candidates once, and then repeats the call with their tokens, so that
//! no retry can reach a later holder.

use std::time::Duration;

pub use conclave_proto::conclave::admin::v1::Candidate;
use conclave_proto::conclave::admin::v1::{HandOverRequest, HandOverResponse, hand_over_response::Outcome};
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::{Client, Error, call::Repeat};

const PATH: &str = "/conclave.admin.v1.Admin/HandOver";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The waiter that should get a lock.
#[derive(Clone, Debug)]
pub enum Successor {
    FirstWaiter,
    /// The only waiter on this host.
    Host(String),
    /// The waiter with this fencing token.
    Token(i64),
}

/// The result of [`Client::hand_over`].
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Handover {
    pub holder: Candidate,
    /// `None` if the successor held the lock already.
    pub previous: Option<Candidate>,
}

impl Client {
    /// Asks the holder of the lock or election `name` to stop its work and release, and waits for up to `wait` until
    /// `successor` holds it. The waiters before the successor join the queue again at its end.
    ///
    /// All of them must be leader loops, such as [`Client::lead`], or `conclavectl lock` with a program. This needs read
    /// and write permission for the prefix `name/`.
    ///
    /// # Errors
    /// [`Error::Refused`] with the reason if the successor has not got the lock, or any request error.
    pub async fn hand_over(&self, name: &str, successor: Successor, wait: Duration) -> Result<Handover, Error> {
        let began = Instant::now();
        let lock = HandOverRequest { name: self.namespace.name(name).into(), ..Default::default() };
        let first = match successor.clone() {
            _ if name.is_empty() => return Err(Error::BadArgument("the lock's name is empty".to_owned())),
            Successor::FirstWaiter => lock.clone(),
            Successor::Host(host) if !host.is_empty() => HandOverRequest { successor_host: host, ..lock.clone() },
            Successor::Token(token) if token > 0 => HandOverRequest { successor_token: token, ..lock.clone() },
            // The member would take an empty value for the first waiter.
            _ => return Err(Error::BadArgument("the successor needs a host, or a token above 0".to_owned())),
        };

        let found: HandOverResponse = self.call(PATH, Repeat::Yes, first).await?;
        let holder = found.holder.clone().unwrap_or_default();
        match found.outcome() {
            Outcome::Ready => {}
            Outcome::Done => return Ok(Handover { holder, previous: None }),
            _ => return Err(refused(describe_refusal(name, &successor, &found))),
        }

        let mut attempt = Attempt { name, holder, successor: found.successor.unwrap_or_default(), asked: Asked::No };
        let request =
            HandOverRequest { holder_token: attempt.holder.token, successor_token: attempt.successor.token, ..lock };
        loop {
            let until = Instant::now() + self.options().deadline;
            let mut was_repeated = false;
            let response =
                self.call_noting_retry(PATH, Repeat::Yes, request.clone(), until, None, &mut was_repeated).await;
            if let Some(result) = attempt.step(response, was_repeated, began.elapsed() >= wait) {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Whether the holder has been asked to step down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Asked {
    No,
    /// A response was lost.
    Perhaps,
    Yes,
}

/// A handover whose first call found no obstacle.
struct Attempt<'a> {
    name: &'a str,
    holder: Candidate,
    successor: Candidate,
    asked: Asked,
}

impl Attempt<'_> {
    /// Returns the handover's result, or `None` if the call must be repeated. `is_late` says that the wait is over.
    fn step(
        &mut self,
        response: Result<HandOverResponse, Error>,
        was_repeated: bool,
        is_late: bool,
    ) -> Option<Result<Handover, Error>> {
        if was_repeated || response.as_ref().is_err_and(Error::is_transient) {
            self.asked = self.asked.max(Asked::Perhaps);
        }
        let response = match response {
            Ok(response) => response,
            Err(error) if error.is_transient() && !is_late => return None,
            Err(error) => {
                let code = if let Error::Refused { code, .. } = error { code } else { Code::Unavailable };
                return Some(Err(Error::Refused { code, text: format!("{error}; {}", self.describe_request()) }));
            }
        };
        if response.outcome() == Outcome::AskedHolder {
            self.asked = Asked::Yes;
        }

        let (name, holder, successor) = (self.name, label(&self.holder), label(&self.successor));
        let request = self.describe_request();
        let text = match response.outcome() {
            Outcome::Done => {
                return Some(Ok(Handover { holder: self.successor.clone(), previous: Some(self.holder.clone()) }));
            }
            Outcome::NoSuccessor => format!("{successor} left the queue; {request}"),
            Outcome::OtherHolder => {
                format!("{} got the lock instead of {successor}", label(&response.holder.unwrap_or_default()))
            }
            _ if !is_late => return None,
            Outcome::AskedHolder => format!("{holder} was asked, but still holds {name:?}; it may yet step down"),
            Outcome::AskedWaiters => format!("{} did not leave the queue in time; {request}", list(&response.others)),
            Outcome::CannotAsk => format!("{}; {request}", describe_obstacle(&response)),
            _ => format!("{successor} does not hold {name:?} yet; {request}"),
        };
        Some(Err(refused(text)))
    }

    fn describe_request(&self) -> &'static str {
        match self.asked {
            Asked::No => "the holder was not asked",
            Asked::Perhaps => "the holder may have been asked",
            Asked::Yes => "the holder was asked to step down",
        }
    }
}

fn refused(text: String) -> Error {
    Error::Refused { code: Code::FailedPrecondition, text }
}

/// Explains why the first call found that the handover cannot begin.
fn describe_refusal(name: &str, successor: &Successor, found: &HandOverResponse) -> String {
    let waiters = list(&found.others);
    match (found.outcome(), successor) {
        (Outcome::NotHeld, _) => format!("no client holds {name:?}"),
        (Outcome::CannotAsk, _) => describe_obstacle(found),
        (Outcome::AmbiguousHost, _) => format!("several waiters have that host, so name one by its token: {waiters}"),
        (Outcome::NoSuccessor, Successor::Host(host)) if !waiters.is_empty() => {
            format!("no client on {host:?} waits for {name:?}; the waiters are {waiters}")
        }
        (Outcome::NoSuccessor, Successor::Token(token)) if !waiters.is_empty() => {
            format!("no client with the token {token} waits for {name:?}; the waiters are {waiters}")
        }
        (Outcome::NoWaiter | Outcome::NoSuccessor, _) => format!("no client waits for {name:?}; start a standby first"),
        _ => format!("the member cannot hand {name:?} over (outcome {})", found.outcome),
    }
}

fn describe_obstacle(response: &HandOverResponse) -> String {
    let client = response.others.first().map_or("a client".to_owned(), label);
    format!("{client} cannot be asked: {}", response.reason)
}

/// Names a client in a message. The client has chosen its host, so that is escaped.
fn label(client: &Candidate) -> String {
    match client.host.as_str() {
        "" => format!("the client with the token {}", client.token),
        host => host.escape_debug().to_string(),
    }
}

fn list(clients: &[Candidate]) -> String {
    let describe = |client: &Candidate| match client.host.as_str() {
        "" => label(client),
        _ => format!("{} (pid {}, token {})", label(client), client.pid, client.token),
    };
    clients.iter().map(describe).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the error of a handover from `web-1` to `web-2`, whose wait ends with the last response. `None` is a timeout.
    fn failure_after(outcomes: &[Option<Outcome>]) -> String {
        let client = |token: i64| Candidate { token, host: format!("web-{token}"), pid: 7 };
        let mut attempt = Attempt { name: "web", holder: client(1), successor: client(2), asked: Asked::No };
        let mut result = None;
        for (number, outcome) in (1..).zip(outcomes) {
            assert!(result.is_none(), "the handover has ended early: {result:?}");
            let response = outcome.ok_or(Error::Deadline).map(|outcome| HandOverResponse {
                outcome: outcome.into(),
                holder: Some(client(3)),
                others: vec![client(3)],
                reason: "it is disconnected".to_owned(),
                ..Default::default()
            });
            result = attempt.step(response, /* was_repeated */ false, number == outcomes.len());
        }
        result.expect("the wait is over").expect_err("no response is DONE").to_string()
    }

    #[test]
    fn an_ambiguous_host_lists_its_tokens_and_stays_text() {
        let others = [4, 6].map(|token| Candidate { token, host: "a\nb".to_owned(), pid: 7 }).into();
        let found = HandOverResponse { outcome: Outcome::AmbiguousHost.into(), others, ..Default::default() };

        let text = describe_refusal("web", &Successor::Host("a\nb".to_owned()), &found);

        assert!(text.ends_with(r"by its token: a\nb (pid 7, token 4), a\nb (pid 7, token 6)"), "{text}");
    }

    #[test]
    fn a_failure_says_whether_the_holder_was_asked() {
        use Outcome::{AskedHolder, AskedWaiters, CannotAsk, NoSuccessor, OtherHolder};
        for (outcomes, expected) in [
            ([Some(AskedWaiters), Some(NoSuccessor)], "web-2 left the queue; the holder was not asked"),
            ([None, Some(NoSuccessor)], "web-2 left the queue; the holder may have been asked"),
            ([Some(AskedHolder), None], "the request timed out; the holder was asked to step down"),
            ([Some(AskedHolder), Some(OtherHolder)], "web-3 got the lock instead of web-2"),
            ([Some(CannotAsk); 2], "web-3 cannot be asked: it is disconnected; the holder was not asked"),
        ] {
            assert_eq!(failure_after(&outcomes), expected);
        }
    }
}

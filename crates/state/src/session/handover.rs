//! Chooses the next step in handing a lock to one of its waiters, the *successor*.
//!
//! A key cannot move, because its place in the queue is its fencing token. So the waiters before the successor are
//! asked to join the queue again at its end. Only once their keys are gone is the holder asked to step down.
//!
//! No state is kept between steps. The caller repeats the tokens of the holder and the successor instead, so that a
//! late or repeated call cannot stop a later holder.

use conclave_storage::types::{LeaseId, Revision};
use conclave_wire::conclave::admin::v1::{HandOverRequest, LockClient, hand_over_response::Outcome};

/// How many waiters are listed for a caller that has named none of them.
const MAX_SUGGESTIONS: usize = 10;

/// A key below a lock's name.
#[derive(Clone, Debug, PartialEq)]
pub struct Contender {
    pub lease: LeaseId,
    /// The key's create revision.
    pub token: Revision,
    /// False for a key of a nested lock, or of no lock.
    pub belongs_to_lock: bool,
    /// `None` if no member has reported a stream for the key.
    pub client: Option<LockClient>,
}

impl Contender {
    /// Returns why the key's client cannot be asked to leave, if it cannot.
    fn obstacle(&self) -> Option<&'static str> {
        match &self.client {
            _ if !self.belongs_to_lock => Some("its key belongs to a nested lock, a schedule or other data"),
            None => Some("it is disconnected, is a client of etcd, or its member is silent or shares no status"),
            Some(client) if client.overdue => Some("its heartbeats have stopped"),
            Some(client) if client.can_hand_over => None,
            Some(_) => Some("it is no leader loop, or it or its member is of an older release"),
        }
    }

    fn runs_on(&self, host: &str) -> bool {
        self.client.as_ref().is_some_and(|client| client.host == host)
    }
}

/// The action and the response of one call.
#[derive(Debug, PartialEq)]
pub struct HandoverStep<'a> {
    pub outcome: Outcome,
    pub successor: Option<&'a Contender>,
    /// Those that the outcome refers to. For `AskedWaiters` and `AskedHolder`, the member has yet to ask them.
    pub others: Vec<&'a Contender>,
    /// Explains `CannotAsk`.
    pub reason: &'static str,
}

impl<'a> HandoverStep<'a> {
    /// Chooses the step. `queue` must come from a linearizable read, and have the oldest key first.
    #[must_use]
    pub fn choose(request: &HandOverRequest, queue: &'a [Contender]) -> Self {
        let is_first_call = request.holder_token == 0;
        let position = match find_successor(request, queue) {
            Ok(position) => position,
            Err(_) if is_first_call && queue.is_empty() => return Self::new(Outcome::NotHeld, []),
            Err(_) if is_first_call && queue.len() == 1 => return Self::new(Outcome::NoWaiter, []),
            Err(refusal) => return refusal,
        };

        let successor = &queue[position];
        let step = match &queue[..position] {
            [] if is_first_call || successor.client.as_ref().is_some_and(|client| client.holds && !client.overdue) => {
                Self::new(Outcome::Done, [])
            }
            [] => Self::new(Outcome::Granting, []),
            [holder, ..] if !is_first_call && holder.token.0 != request.holder_token => {
                Self::new(Outcome::OtherHolder, [])
            }
            [holder, between @ ..] => match Self::first_obstacle(&queue[..=position]) {
                Some(refusal) => refusal,
                None if is_first_call => Self::new(Outcome::Ready, []),
                None if between.is_empty() => Self::new(Outcome::AskedHolder, [holder]),
                None => Self::new(Outcome::AskedWaiters, between),
            },
        };
        Self { successor: Some(successor), ..step }
    }

    /// Returns whether the handover is ready to begin, but the successor has sent no heartbeat in the last `ms`.
    #[must_use]
    pub fn awaits_heartbeat(&self, ms: u64) -> bool {
        let client = self.successor.and_then(|successor| successor.client.as_ref());
        self.outcome == Outcome::Ready && client.is_some_and(|client| client.silent_ms >= ms)
    }

    /// The successor counts too. It is asked nothing, but must be connected, and be a client that will take over.
    fn first_obstacle(involved: &'a [Contender]) -> Option<Self> {
        involved.iter().find_map(|one| Some(Self { reason: one.obstacle()?, ..Self::new(Outcome::CannotAsk, [one]) }))
    }

    fn new(outcome: Outcome, others: impl IntoIterator<Item = &'a Contender>) -> Self {
        Self { outcome, successor: None, others: others.into_iter().collect(), reason: "" }
    }
}

/// Returns the successor's position in the queue, or the refusal.
fn find_successor<'a>(request: &HandOverRequest, queue: &'a [Contender]) -> Result<usize, HandoverStep<'a>> {
    let host = &request.successor_host;
    let waiters = || queue.iter().skip(1);
    let position = if request.successor_token != 0 {
        queue.iter().position(|one| one.token.0 == request.successor_token)
    } else if host.is_empty() {
        (queue.len() > 1).then_some(1)
    } else if queue.first().is_some_and(|holder| holder.runs_on(host)) {
        // Otherwise each repetition of a command would stop the leader that is already on its host.
        Some(0)
    } else if waiters().filter(|one| one.runs_on(host)).count() > 1 {
        return Err(HandoverStep::new(Outcome::AmbiguousHost, waiters().filter(|one| one.runs_on(host))));
    } else {
        queue.iter().position(|one| one.runs_on(host))
    };
    position.ok_or_else(|| HandoverStep::new(Outcome::NoSuccessor, waiters().take(MAX_SUGGESTIONS)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter is a host, and the tokens count from 1. A capital letter holds. `?` is an unknown client, `-` one
    /// that cannot hand over, `~` a silent one, and `/` a nested lock's.
    fn queue(hosts: &str) -> Vec<Contender> {
        let contender = |(host, token): (char, i64)| Contender {
            lease: LeaseId(token),
            token: Revision(token),
            belongs_to_lock: host != '/',
            client: (host != '?').then(|| LockClient {
                host: host.to_lowercase().to_string(),
                holds: host.is_uppercase(),
                can_hand_over: host != '-',
                silent_ms: 500,
                overdue: host == '~',
                ..Default::default()
            }),
        };
        hosts.chars().zip(1..).map(contender).collect()
    }

    /// Returns the outcome, the successor's token or 0, and the others' tokens.
    fn step(queue: &[Contender], request: &HandOverRequest) -> (Outcome, i64, Vec<i64>) {
        let HandoverStep { outcome, successor, others, reason } = HandoverStep::choose(request, queue);
        assert_eq!(outcome == Outcome::CannotAsk, !reason.is_empty());
        (outcome, successor.map_or(0, |one| one.token.0), others.iter().map(|one| one.token.0).collect())
    }

    fn first(hosts: &str, host: &str) -> (Outcome, i64, Vec<i64>) {
        step(&queue(hosts), &HandOverRequest { successor_host: host.to_owned(), ..Default::default() })
    }

    fn tokens(holder_token: i64, successor_token: i64) -> HandOverRequest {
        HandOverRequest { holder_token, successor_token, ..Default::default() }
    }

    #[test]
    fn the_first_call_finds_the_successor_and_asks_nobody() {
        assert_eq!(first("Abc", ""), (Outcome::Ready, 2, vec![]));
        assert_eq!(first("Abc", "c"), (Outcome::Ready, 3, vec![]));
        assert_eq!(first("Aba", "a"), (Outcome::Done, 1, vec![]));
        assert_eq!(step(&queue("Abb"), &tokens(0, 3)), (Outcome::Ready, 3, vec![]));
        assert_eq!(first("Abc", "a"), (Outcome::Done, 1, vec![]));
        assert_eq!(first("A", "a"), (Outcome::Done, 1, vec![]));
    }

    #[test]
    fn only_the_first_call_awaits_a_heartbeat() {
        let queue = queue("Ab");
        let awaits = |holder_token, ms| HandoverStep::choose(&tokens(holder_token, 2), &queue).awaits_heartbeat(ms);
        assert_eq!([awaits(0, 500), awaits(0, 501), awaits(1, 500)], [true, false, false]);
    }

    #[test]
    fn the_first_call_refuses_without_one_successor() {
        assert_eq!(first("", ""), (Outcome::NotHeld, 0, vec![]));
        assert_eq!(first("A", ""), (Outcome::NoWaiter, 0, vec![]));
        assert_eq!(first("A", "b"), (Outcome::NoWaiter, 0, vec![]));
        assert_eq!(first("Abc", "d"), (Outcome::NoSuccessor, 0, vec![2, 3]));
        assert_eq!(first("Abcb", "b"), (Outcome::AmbiguousHost, 0, vec![2, 4]));
    }

    #[test]
    fn the_holder_is_asked_only_once_the_successor_is_next() {
        let mut queue = queue("Abcde");
        assert_eq!(step(&queue, &tokens(1, 4)), (Outcome::AskedWaiters, 4, vec![2, 3]));
        queue.drain(1..3);
        assert_eq!(step(&queue, &tokens(1, 4)), (Outcome::AskedHolder, 4, vec![1]));
        queue.remove(0);
        assert_eq!(step(&queue, &tokens(1, 4)), (Outcome::Granting, 4, vec![]));
        queue[0].client = Some(LockClient { holds: true, overdue: true, ..Default::default() });
        assert_eq!(step(&queue, &tokens(1, 4)), (Outcome::Granting, 4, vec![]));
        queue[0].client = Some(LockClient { holds: true, ..Default::default() });
        assert_eq!(step(&queue, &tokens(1, 4)), (Outcome::Done, 4, vec![]));
    }

    #[test]
    fn nobody_is_asked_once_the_holder_or_the_successor_is_gone() {
        assert_eq!(step(&queue("aBc")[1..], &tokens(1, 3)), (Outcome::OtherHolder, 3, vec![]));
        assert_eq!(step(&queue("Ab"), &tokens(1, 3)), (Outcome::NoSuccessor, 0, vec![2]));
        assert_eq!(step(&queue("A"), &tokens(1, 3)), (Outcome::NoSuccessor, 0, vec![]));
        assert_eq!(step(&[], &tokens(1, 3)), (Outcome::NoSuccessor, 0, vec![]));
    }

    #[test]
    fn everybody_up_to_the_successor_must_be_able_to_hand_over() {
        for obstacle in ["?", "-", "~", "/"] {
            for holder_token in [0, 1] {
                let step_with = |hosts: &str| step(&queue(&hosts.replace('*', obstacle)), &tokens(holder_token, 3));
                for (hosts, token) in [("*bc", 1), ("A*c", 2), ("Ab*", 3)] {
                    assert_eq!(step_with(hosts), (Outcome::CannotAsk, 3, vec![token]), "{hosts} {obstacle}");
                }
                assert_ne!(step_with("Abc*").0, Outcome::CannotAsk);
            }
        }
    }
}

//! The members behind a proxy, and the order in which to try them.
//!
//! Each address of an endpoint's name counts as a member. Names are looked up in the background, so no client waits
//! for DNS.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    net::SocketAddr,
    rc::Rc,
    time::{Duration, Instant},
};

use conclave_net::{dial, lookup, url::Url};
use futures::{StreamExt, stream::FuturesUnordered};
use tokio::{
    task::{JoinHandle, spawn_local},
    time::sleep,
};

use super::{
    member::{Condition, Member},
    monitor,
};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
/// The interval while a member is silent, because it may return at another address.
const URGENT_LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
const MAX_ADDRESSES_PER_NAME: usize = 64;
/// How long a proxy's start waits for further names once one has resolved.
const SLOW_NAME_WAIT: Duration = Duration::from_secs(1);
/// A member without connections is held only by its [`Name`] and its monitor.
const IDLE_REFERENCES: usize = 2;

/// Returns the results of the lookups, except those that end much later than the first success.
pub(crate) async fn prompt_answers<T, E>(
    lookups: impl Iterator<Item = impl Future<Output = Result<T, E>>>,
) -> Vec<Result<T, E>> {
    let mut running: FuturesUnordered<_> = lookups.collect();
    let mut answers: Vec<Result<T, E>> = Vec::new();
    while answers.last().is_none_or(Result::is_err)
        && let Some(answer) = running.next().await
    {
        answers.push(answer);
    }
    answers.extend(running.take_until(sleep(SLOW_NAME_WAIT)).collect::<Vec<_>>().await);
    answers
}

/// The members. Clones share them.
#[derive(Clone, Default)]
pub struct Endpoints {
    members: Rc<RefCell<Vec<Rc<Member>>>>,
    turn: Rc<Cell<usize>>,
}

impl Endpoints {
    /// Looks up the URLs, each of which has a priority, and starts to follow their members. Needs a `LocalSet`.
    pub async fn start(urls: Vec<(u16, Url)>, cooldown: Duration) -> Self {
        let endpoints = Self::default();
        let lookups = urls.into_iter().map(|(priority, url)| {
            let mut name = Name { url, priority, cooldown, endpoints: endpoints.clone(), members: BTreeMap::new() };
            let first_lookup = spawn_local(async move {
                let outcome = name.refresh().await;
                if let Err(error) = &outcome {
                    tracing::warn!(target: "conclave", endpoint = %name.url, %error, "cannot resolve an endpoint");
                }
                spawn_local(name.keep_current());
                outcome
            });
            async move { first_lookup.await.map_err(std::io::Error::other)? }
        });
        prompt_answers(lookups).await;
        endpoints
    }

    pub(super) fn count(&self) -> usize {
        self.members.borrow().len()
    }

    pub(super) fn any(&self, test: impl Fn(Condition) -> bool) -> bool {
        self.members.borrow().iter().any(|member| test(member.condition()))
    }

    /// Returns the first member for which `attempt` succeeds, or else the last error.
    ///
    /// Attempts overlap only among members of one rank, so that a near member without a leader cannot overtake a
    /// distant one that serves.
    pub(super) async fn first_usable<T, F: Future<Output = Result<T, String>>>(
        &self,
        attempt: impl Fn(Rc<Member>) -> F,
    ) -> Result<(Rc<Member>, T), String> {
        let mut reason = "no endpoint has an address".to_owned();
        for equals in self.order().chunk_by(|(rank, _), (next_rank, _)| rank == next_rank) {
            let attempts = equals.iter().map(|(_, member)| {
                let running = attempt(Rc::clone(member));
                async move { running.await.map(|value| (Rc::clone(member), value)) }
            });
            match dial::first_success(attempts).await.expect("a chunk is not empty") {
                Ok((member, value)) => {
                    member.record_success();
                    return Ok((member, value));
                }
                Err(error) => reason = error,
            }
        }
        Err(reason)
    }

    /// Returns the members with their ranks, best first. Equally good members take turns.
    fn order(&self) -> Vec<(u8, Rc<Member>)> {
        let members = self.members.borrow();
        let mut order: Vec<_> = members.iter().map(|member| (member.condition().rank(), Rc::clone(member))).collect();
        let preference = |(rank, member): &(u8, Rc<Member>)| (*rank, member.is_cooling_down(), member.priority);
        order.sort_by_cached_key(preference);

        let turn = self.turn.replace(self.turn.get().wrapping_add(1));
        for equals in order.chunk_by_mut(|one, next| preference(one) == preference(next)) {
            equals.rotate_left(turn % equals.len());
        }
        order
    }
}

/// One configured endpoint.
struct Name {
    url: Url,
    priority: u16,
    cooldown: Duration,
    endpoints: Endpoints,
    /// The member at each address, and the task that follows it.
    members: BTreeMap<SocketAddr, (Rc<Member>, JoinHandle<()>)>,
}

impl Name {
    async fn keep_current(mut self) {
        let mut refreshed_at = Instant::now();
        loop {
            sleep(URGENT_LOOKUP_INTERVAL).await;
            let has_silent_member = self.members.values().any(|(member, _)| member.condition() == Condition::Silent);
            let has_failure = self.members.values().any(|(member, _)| member.has_failed_since(refreshed_at));
            if self.members.is_empty() || has_silent_member || has_failure || refreshed_at.elapsed() >= LOOKUP_INTERVAL
            {
                refreshed_at = Instant::now();
                // After an error, the known addresses stay in use.
                let _ = self.refresh().await;
            }
        }
    }

    async fn refresh(&mut self) -> std::io::Result<()> {
        let mut addresses = lookup::resolve(&self.url.host, self.url.port).await?;
        addresses.truncate(MAX_ADDRESSES_PER_NAME);

        let mut all_members = self.endpoints.members.borrow_mut();
        self.members.retain(|address, (member, monitor)| {
            if addresses.contains(address) {
                return true;
            }

            // The address gets no new clients. Those that it has must still be moved if it fails.
            all_members.retain(|other| !Rc::ptr_eq(other, member));
            let has_connections = Rc::strong_count(member) > IDLE_REFERENCES;
            if !has_connections {
                monitor.abort();
            }
            has_connections
        });
        for address in addresses {
            let (member, _) = self.members.entry(address).or_insert_with(|| {
                let member = Rc::new(Member::new(self.url.clone(), address, self.priority, self.cooldown));
                (Rc::clone(&member), spawn_local(monitor::follow(member, self.endpoints.clone())))
            });
            if !all_members.iter().any(|other| Rc::ptr_eq(other, member)) {
                all_members.push(Rc::clone(member));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::availability::Availability;

    #[tokio::test]
    async fn a_slow_name_does_not_hold_up_the_others() {
        let lookups = [None, Some(Err(1)), Some(Ok(2))].map(|answer| async move {
            let Some(answer) = answer else { return std::future::pending().await };
            answer
        });
        assert_eq!(prompt_answers(lookups.into_iter()).await, [Err(1), Ok(2)]);
    }

    #[tokio::test]
    async fn an_unlisted_address_is_followed_while_it_has_connections() -> std::io::Result<()> {
        // The set never runs, so the monitors dial nothing.
        let tasks = tokio::task::LocalSet::new();
        let _entered = tasks.enter();
        let url = Url { tls: false, host: "127.0.0.1".to_owned(), port: 1 };
        let endpoints = Endpoints::default();
        let mut name = Name { url, priority: 0, cooldown: Duration::ZERO, endpoints, members: BTreeMap::new() };
        name.refresh().await?;
        let in_use = name.endpoints.order();

        name.url.port = 2;
        name.refresh().await?;
        assert_eq!((name.endpoints.count(), name.members.len()), (1, 2));

        drop(in_use);
        name.refresh().await?;
        assert_eq!((name.endpoints.count(), name.members.len()), (1, 1));
        Ok(())
    }

    #[test]
    fn endpoints_are_ordered_by_priority_and_health() {
        let members = [(0, 0), (1, 0), (2, 5)].map(|(port, priority)| {
            let url = Url { tls: false, host: "m".to_owned(), port };
            Rc::new(Member::new(url, ([127, 0, 0, 1], port).into(), priority, Duration::from_secs(60)))
        });
        let endpoints = Endpoints::default();
        endpoints.members.replace(members.to_vec());
        let order = || endpoints.order().iter().map(|(_, member)| member.url.port).collect::<Vec<_>>();
        assert_eq!([order(), order()], [[0, 1, 2], [1, 0, 2]]);

        members[0].record_failure("gone");
        assert_eq!([order(), order()], [[1, 2, 0], [1, 2, 0]]);

        members[0].set_condition(Condition::Reported(Availability::Serving));
        members[2].set_condition(Condition::Reported(Availability::Unable));
        assert_eq!([order(), order()], [[0, 2, 1], [0, 2, 1]]);
    }
}

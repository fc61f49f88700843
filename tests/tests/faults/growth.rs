//! Resizes a cluster through 1, 3, 5, 3 and 1 members while 64 clients write. The leader and the joining or leaving
//! member are killed at random, including during a change.
//!
//! Each round prints its seed, which reproduces the faults but not the exact run:
//!
//! `CONCLAVE_SEED=17 cargo test -p conclave-tests --test faults growth -- --ignored --nocapture`

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    chaos::leaders::Leaders,
    client::Client,
    cluster::{Cluster, eventually},
    delay::delay,
    process::Kind,
    writers::Writers,
};
use conclave_wire::{conclave::admin::v1 as admin, etcdserverpb as pb};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::timeout;

const WRITERS: usize = 64;
/// Pause between a client's writes. This gives a few thousand keys per round, all verified at the end.
const PAUSE: Duration = Duration::from_millis(40);
/// Timeouts for one request and for all attempts of a change. A killed member returns within seconds.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const CHANGE: Duration = Duration::from_secs(120);
/// The initial member, one replacement, and four that join and leave.
const MEMBER_SLOTS: usize = 6;
/// Number of rounds in the long test.
const ROUNDS: u64 = 6;

/// One membership change.
#[derive(Clone, Debug)]
enum Change {
    Add { peer: String, learner: bool },
    Promote(u64),
    Remove(u64),
    Replace { old: u64, new: u64 },
}

impl Change {
    /// Returns whether the member list reflects the change.
    fn is_applied(&self, members: &[pb::Member]) -> bool {
        let find = |id: u64| members.iter().find(|member| member.id == id);
        match self {
            Self::Add { peer, .. } => members.iter().any(|member| member.peer_ur_ls.contains(peer)),
            Self::Promote(id) => find(*id).is_some_and(|member| !member.is_learner),
            Self::Remove(id) => find(*id).is_none(),
            Self::Replace { old, new } => find(*old).is_none() && find(*new).is_some_and(|member| !member.is_learner),
        }
    }

    async fn send_request(&self, client: &mut Client) -> Result<()> {
        match self.clone() {
            Self::Add { peer, learner } => {
                let request = pb::MemberAddRequest { peer_ur_ls: vec![peer], is_learner: learner };
                client.cluster.member_add(request).await?;
            }
            Self::Promote(id) => drop(client.cluster.member_promote(pb::MemberPromoteRequest { id }).await?),
            Self::Remove(id) => drop(client.cluster.member_remove(pb::MemberRemoveRequest { id }).await?),
            Self::Replace { old, new } => {
                client.admin.replace(admin::ReplaceRequest { old_id: old, new_id: new }).await?;
            }
        }
        Ok(())
    }

    /// Tries each member in turn until the member list reflects the change.
    async fn make(self, urls: Vec<String>) -> Result<()> {
        let (mut at, mut message) = (0, BTreeMap::new());
        let mut tries = tokio::time::interval(Duration::from_millis(50));
        tries.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let all = async {
            loop {
                tries.tick().await;
                at += 1;
                let url = &urls[at % urls.len()];
                let once = async {
                    let mut client = Client::connect(url).await?;
                    if !self.is_applied(&table(&mut client).await?) {
                        self.send_request(&mut client).await?;
                        ensure!(
                            self.is_applied(&table(&mut client).await?),
                            "the change was acknowledged but not applied"
                        );
                    }
                    Ok::<_, anyhow::Error>(())
                };
                match timeout(REQUEST_TIMEOUT, once).await {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => *message.entry(format!("{error:#}")).or_insert(0) += 1,
                    Err(_) => *message.entry("no response".to_owned()).or_insert(0) += 1,
                }
            }
        };
        if timeout(CHANGE, all).await.is_err() {
            bail!("{self:?} did not complete: {message:#?}");
        }
        Ok(())
    }
}

async fn table(client: &mut Client) -> Result<Vec<pb::Member>> {
    let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?;
    Ok(list.into_inner().members)
}

/// Event counts of a round.
#[derive(Debug, Default)]
struct Done {
    changes: usize,
    kills: usize,
    leaders: usize,
    new_members: usize,
    removed_members: usize,
}

struct Round {
    cluster: Cluster,
    /// Indexes of the current members, in join order.
    members: Vec<usize>,
    next: usize,
    /// Client endpoints of all current and future members.
    urls: Vec<String>,
    leaders: Leaders,
    rng: ChaCha8Rng,
    done: Done,
}

impl Round {
    async fn begin(seed: u64) -> Result<Self> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        // Without the strict check, changes do not wait for five seconds of stable connections.
        let strict = format!("--strict-reconfig-check={}", rng.random_range(0..3) == 0);
        let mut cluster = Cluster::bootstrap(Kind::Conclave, 1, &[&strict]).await?;
        for _ in 1..MEMBER_SLOTS {
            // The peers to contact are set when it joins.
            let n = cluster.plan_member()?;
            cluster.members[n].flags.push(strict.clone());
        }
        let urls: Vec<_> = cluster.members.iter().map(|member| format!("http://{}", member.client)).collect();
        let leaders = Leaders::start(urls.clone());
        Ok(Self { cluster, members: vec![0], next: 1, urls, leaders, rng, done: Done::default() })
    }

    fn peer(&self, n: usize) -> String {
        format!("http://{}", self.cluster.members[n].peer)
    }

    /// Returns the member ID for index `n`.
    async fn id(&self, n: usize) -> Result<u64> {
        let peer = self.peer(n);
        let find = async || {
            let mut last = anyhow::anyhow!("no member to query");
            for index in &self.members {
                let request = async { table(&mut self.cluster.client(*index).await?).await };
                match timeout(REQUEST_TIMEOUT, request).await.unwrap_or_else(|_| Err(anyhow::anyhow!("no response"))) {
                    Ok(all) => {
                        let found = all.iter().find(|member| member.peer_ur_ls.contains(&peer));
                        return Ok(found.with_context(|| format!("{peer} is not in {all:?}"))?.id);
                    }
                    Err(error) => last = error,
                }
            }
            Err(last)
        };
        eventually("member ID", find).await
    }

    /// Makes a change to member `subject` while members are being killed.
    async fn change(&mut self, change: Change, subject: usize, leaves: bool) -> Result<()> {
        let urls = self.members.iter().map(|n| self.urls[*n].clone()).collect();
        let description = format!("{change:?}");
        let making = tokio::spawn(change.make(urls));
        self.inject_faults(subject, leaves).await?;
        making.await?.context(description)?;
        self.done.changes += 1;
        Ok(())
    }

    /// Kills up to two members at random times, restarting each after a random delay.
    async fn inject_faults(&mut self, subject: usize, leaves: bool) -> Result<()> {
        for _ in 0..self.rng.random_range(0..3) {
            delay(Duration::from_millis(self.rng.random_range(0..250)), "the kill comes at a random moment").await;
            let leader = self.leaders.current();
            let any = self.members[self.rng.random_range(0..self.members.len())];
            let victim = match self.rng.random_range(0..5) {
                0 | 1 => leader.unwrap_or(any),
                2 | 3 => subject,
                _ => any,
            };
            if self.cluster.members[victim].server.is_none() {
                continue;
            }
            self.cluster.kill(victim)?;
            self.done.kills += 1;
            self.done.leaders += usize::from(Some(victim) == leader);
            let is_new = !leaves && !self.members.contains(&victim);
            self.done.new_members += usize::from(is_new);
            self.done.removed_members += usize::from(leaves && victim == subject);
            delay(Duration::from_millis(self.rng.random_range(0..800)), "the member stays down").await;
            self.cluster.spawn(victim)?;
        }
        Ok(())
    }

    /// Adds a voter, or a learner that is optionally promoted.
    async fn add(&mut self, learner: bool, promote: bool) -> Result<usize> {
        let n = self.next;
        self.next += 1;
        self.change(Change::Add { peer: self.peer(n), learner }, self.members[0], false).await?;
        let peers: Vec<_> = self.members.iter().map(|index| self.peer(*index)).collect();
        self.cluster.members[n].flags.push(format!("--join={}", peers.join(",")));
        self.cluster.spawn(n)?;
        self.inject_faults(n, false).await?;
        let peer = self.peer(n);
        let through = self.members[0];
        eventually("published name of the new member", async || {
            let all = table(&mut self.cluster.client(through).await?).await?;
            let found = all.iter().find(|member| member.peer_ur_ls.contains(&peer)).context("not found")?;
            ensure!(!found.name.is_empty(), "{found:?}");
            Ok(())
        })
        .await?;
        if promote {
            let id = self.id(n).await?;
            self.change(Change::Promote(id), n, false).await?;
        }
        self.members.push(n);
        Ok(n)
    }

    /// Removes a random member, which exits and keeps its data.
    async fn remove(&mut self) -> Result<()> {
        let n = self.members[self.rng.random_range(0..self.members.len())];
        let id = self.id(n).await?;
        let stay: Vec<_> = self.members.iter().copied().filter(|index| *index != n).collect();
        // Use the remaining members, because the removed one may exit without responding.
        self.members.clone_from(&stay);
        self.change(Change::Remove(id), n, true).await?;
        self.has_left(n).await
    }

    async fn replace(&mut self) -> Result<()> {
        let new = self.add(true, false).await?;
        let old = self.members[self.rng.random_range(0..self.members.len() - 1)];
        let change = Change::Replace { old: self.id(old).await?, new: self.id(new).await? };
        self.members.retain(|index| *index != old);
        let subject = if self.rng.random() { old } else { new };
        self.change(change, subject, subject == old).await?;
        self.has_left(old).await
    }

    async fn has_left(&mut self, n: usize) -> Result<()> {
        if self.cluster.members[n].server.is_none() {
            self.cluster.spawn(n)?;
        }
        let (status, log) = self.cluster.ended(n).await?;
        ensure!(status.code() == Some(79), "{status}\n{log}");
        ensure!(self.cluster.members[n].data_dir.join("identity").exists(), "its data is kept");
        Ok(())
    }

    /// Checks, while clients write, that all members run and agree at a common revision.
    async fn check_converged(&mut self) -> Result<()> {
        for n in &self.members {
            let member = &mut self.cluster.members[*n];
            let server = member.server.as_mut().with_context(|| format!("{} is not running", member.name))?;
            if let Some(status) = server.ended()? {
                bail!("{} exited unexpectedly ({status})\n{}", member.name, server.log());
            }
        }
        eventually("equal hash on all members", async || {
            let send = async |n: usize, revision: i64| -> Result<(i64, u32, i64)> {
                let mut client = self.cluster.client(n).await?;
                let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision }).await?.into_inner();
                Ok((hash.header.context("missing header")?.revision, hash.hash, hash.compact_revision))
            };
            let mut min = i64::MAX;
            for n in &self.members {
                min = min.min(send(*n, 0).await?.0);
            }
            let mut found = Vec::new();
            for n in &self.members {
                let (_, hash, compacted) = send(*n, min).await?;
                found.push((hash, compacted));
            }
            ensure!(found.windows(2).all(|pair| pair[0] == pair[1]), "at {min}: {found:?}");
            Ok(())
        })
        .await
    }

    async fn work(&mut self, writers: &Writers) -> Result<()> {
        for size in [3, 5, 3, 1] {
            if size == 5 {
                self.replace().await.context("member replacement")?;
                writers.more(WRITERS).await?;
            }
            while self.members.len() < size {
                let learner = self.rng.random();
                self.add(learner, learner).await.with_context(|| format!("growing to {size}"))?;
                writers.more(WRITERS).await?;
            }
            while self.members.len() > size {
                self.remove().await.with_context(|| format!("shrinking to {size}"))?;
                writers.more(WRITERS).await?;
            }
            self.check_converged().await.with_context(|| format!("as {size}"))?;
        }
        Ok(())
    }
}

async fn round(seed: u64) -> Result<Done> {
    let mut round = Round::begin(seed).await?;
    let writers = Writers::throttled(round.urls.clone(), WRITERS, "w", PAUSE);
    let outcome = async {
        writers.more(WRITERS).await?;
        round.work(&writers).await
    };
    let outcome = outcome.await;
    let acknowledged = writers.stop()?;
    let checked = async {
        outcome?;
        acknowledged.check(&round.urls[round.members[0]], "w/").await?;
        round.leaders.terms().map_err(anyhow::Error::msg)
    };
    let checked = checked.await;
    let Round { cluster, done, leaders, .. } = round;
    drop(leaders);
    let terms = match checked {
        Ok(terms) => terms,
        Err(error) => {
            let kept = cluster.keep();
            return Err(error.context(format!("seed {seed}; kept: {}", kept.display())));
        }
    };
    let (writes, gap) = (acknowledged.values.len(), acknowledged.longest_gap);
    println!("seed {seed}: {writes} writes, {terms} terms, longest gap {gap:?}, {done:?}");
    Ok(done)
}

fn seed() -> u64 {
    std::env::var("CONCLAVE_SEED").map_or(1, |seed| seed.parse().expect("CONCLAVE_SEED is a number"))
}

#[tokio::test]
async fn resizing_survives_random_kills() -> Result<()> {
    round(seed()).await.map(drop)
}

#[tokio::test]
#[ignore = "long: a minute a round"]
async fn resizing_survives_random_kills_over_many_seeds() -> Result<()> {
    let (first, mut all) = (seed(), Done::default());
    for seed in first..first + ROUNDS {
        let done = round(seed).await?;
        all.changes += done.changes;
        all.kills += done.kills;
        all.leaders += done.leaders;
        all.new_members += done.new_members;
        all.removed_members += done.removed_members;
    }
    // Every kind of victim must have been killed at least once.
    let all_happened = all.leaders > 0 && all.new_members > 0 && all.removed_members > 0;
    ensure!(all_happened, "{all:?}");
    Ok(())
}

//! One member becomes three, then five, then three, then one, while 64 clients write and members die at random moments, also
//! in the middle of a change: the leader, the newcomer, the one that goes.
//!
//! A round is made from a seed, which is printed; the seed gives the same misfortunes again, not the same run.
//! `CONCLAVE_SEED=17 cargo test -p conclave-tests --test faults growth -- --ignored --nocapture` begins with that one.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_proto::{conclave::admin::v1 as admin, etcdserverpb as pb};
use conclave_tests::{
    chaos::leaders::Leaders,
    client::Client,
    cluster::eventually,
    growing::Growing,
    process::{Kind, free_ports},
    writers::Writers,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use tokio::time::timeout;

const WRITERS: usize = 64;
/// Between two writes of a client: some thousand keys a round, which are all looked at in the end.
const REST: Duration = Duration::from_millis(40);
/// What a client waits for the answer to one request, and what all tries together may take: a member that was killed
/// comes back within seconds.
const ANSWER: Duration = Duration::from_secs(3);
const CHANGE: Duration = Duration::from_secs(120);
/// One that begins, one that takes another one's place, and four that come and go.
const PLACES: usize = 6;
/// Rounds of the long form.
const ROUNDS: u64 = 6;

/// One step of the operator.
#[derive(Clone, Debug)]
enum Change {
    Add { peer: String, learner: bool },
    Promote(u64),
    Remove(u64),
    Replace { old: u64, new: u64 },
}

impl Change {
    /// Whether the table says that it was made.
    fn is_made(&self, members: &[pb::Member]) -> bool {
        let find = |id: u64| members.iter().find(|member| member.id == id);
        match self {
            Self::Add { peer, .. } => members.iter().any(|member| member.peer_ur_ls.contains(peer)),
            Self::Promote(id) => find(*id).is_some_and(|member| !member.is_learner),
            Self::Remove(id) => find(*id).is_none(),
            Self::Replace { old, new } => find(*old).is_none() && find(*new).is_some_and(|member| !member.is_learner),
        }
    }

    async fn ask(&self, client: &mut Client) -> Result<()> {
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

    /// Asks one member after the other until the table says so.
    async fn make(self, urls: Vec<String>) -> Result<()> {
        let (mut at, mut said) = (0, BTreeMap::new());
        let mut tries = tokio::time::interval(Duration::from_millis(50));
        tries.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let all = async {
            loop {
                tries.tick().await;
                at += 1;
                let url = &urls[at % urls.len()];
                let once = async {
                    let mut client = Client::connect(url).await?;
                    if !self.is_made(&table(&mut client).await?) {
                        self.ask(&mut client).await?;
                        ensure!(self.is_made(&table(&mut client).await?), "it was answered and not made");
                    }
                    Ok::<_, anyhow::Error>(())
                };
                match timeout(ANSWER, once).await {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => *said.entry(format!("{error:#}")).or_insert(0) += 1,
                    Err(_) => *said.entry("no answer".to_owned()).or_insert(0) += 1,
                }
            }
        };
        if timeout(CHANGE, all).await.is_err() {
            bail!("{self:?} is not made: {said:#?}");
        }
        Ok(())
    }
}

async fn table(client: &mut Client) -> Result<Vec<pb::Member>> {
    let list = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?;
    Ok(list.into_inner().members)
}

/// What was done.
#[derive(Debug, Default)]
struct Done {
    changes: usize,
    kills: usize,
    leaders: usize,
    newcomers: usize,
    leavers: usize,
}

struct Round {
    cluster: Growing,
    /// Places of those that are members, in the order in which they came.
    members: Vec<usize>,
    next: usize,
    /// Client endpoints of all that will ever be.
    urls: Vec<String>,
    leaders: Leaders,
    rng: ChaCha8Rng,
    done: Done,
}

impl Round {
    fn begin(seed: u64) -> Result<Self> {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        // Without the check nothing waits until everybody has been connected for five seconds.
        let strict = format!("--strict-reconfig-check={}", rng.random_range(0..3) == 0);
        let mut cluster = Growing::begin(Kind::Conclave, &[&strict])?;
        for n in 1..PLACES {
            let (client, peer) = free_ports()?;
            let name = format!("m{}", n + 1);
            // Whom it asks is known when it comes.
            cluster.plan(&name, client, peer, &format!("{name}=http://{peer}"), &[&strict]);
        }
        let urls: Vec<_> = cluster.members.iter().map(|member| format!("http://{}", member.client)).collect();
        let leaders = Leaders::look(urls.clone());
        Ok(Self { cluster, members: vec![0], next: 1, urls, leaders, rng, done: Done::default() })
    }

    fn peer(&self, n: usize) -> String {
        format!("http://{}", self.cluster.members[n].peer)
    }

    /// The id of a place, as the cluster has it.
    async fn id(&self, n: usize) -> Result<u64> {
        let peer = self.peer(n);
        let find = async || {
            let mut last = anyhow::anyhow!("nobody to ask");
            for place in &self.members {
                let ask = async { table(&mut self.cluster.client(*place).await?).await };
                match timeout(ANSWER, ask).await.unwrap_or_else(|_| Err(anyhow::anyhow!("no answer"))) {
                    Ok(all) => {
                        let found = all.iter().find(|member| member.peer_ur_ls.contains(&peer));
                        return Ok(found.with_context(|| format!("{peer} is not in {all:?}"))?.id);
                    }
                    Err(error) => last = error,
                }
            }
            Err(last)
        };
        eventually("an id", find).await
    }

    /// Makes a change while somebody dies; `subject`: whom it is about.
    async fn change(&mut self, change: Change, subject: usize, leaves: bool) -> Result<()> {
        let urls = self.members.iter().map(|n| self.urls[*n].clone()).collect();
        let what = format!("{change:?}");
        let making = tokio::spawn(change.make(urls));
        self.strike(subject, leaves).await?;
        making.await?.context(what)?;
        self.done.changes += 1;
        Ok(())
    }

    /// Kills somebody at a random moment, or nobody, and starts him again a random time later.
    async fn strike(&mut self, subject: usize, leaves: bool) -> Result<()> {
        for _ in 0..self.rng.random_range(0..3) {
            hold(self.rng.random_range(0..250)).await;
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
            self.done.newcomers += usize::from(is_new);
            self.done.leavers += usize::from(leaves && victim == subject);
            hold(self.rng.random_range(0..800)).await;
            self.cluster.spawn(victim)?;
        }
        Ok(())
    }

    /// One more member: as a voter at once, or by way of a learner, which may stay one.
    async fn add(&mut self, learner: bool, promote: bool) -> Result<usize> {
        let n = self.next;
        self.next += 1;
        self.change(Change::Add { peer: self.peer(n), learner }, self.members[0], false).await?;
        let peers: Vec<_> = self.members.iter().map(|place| self.peer(*place)).collect();
        self.cluster.members[n].options.flags.push(format!("--join={}", peers.join(",")));
        self.cluster.spawn(n)?;
        self.strike(n, false).await?;
        let peer = self.peer(n);
        let through = self.members[0];
        eventually("a newcomer that has said its name", async || {
            let all = table(&mut self.cluster.client(through).await?).await?;
            let found = all.iter().find(|member| member.peer_ur_ls.contains(&peer)).context("it is there")?;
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

    /// One less; it ends with what it has.
    async fn remove(&mut self) -> Result<()> {
        let n = self.members[self.rng.random_range(0..self.members.len())];
        let id = self.id(n).await?;
        let stay: Vec<_> = self.members.iter().copied().filter(|place| *place != n).collect();
        // Those who stay are asked, for who goes may go without a word.
        self.members.clone_from(&stay);
        self.change(Change::Remove(id), n, true).await?;
        self.has_left(n).await
    }

    async fn replace(&mut self) -> Result<()> {
        let new = self.add(true, false).await?;
        let old = self.members[self.rng.random_range(0..self.members.len() - 1)];
        let change = Change::Replace { old: self.id(old).await?, new: self.id(new).await? };
        self.members.retain(|place| *place != old);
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

    /// All members run, and hold the same at a revision that all have, while clients write.
    async fn agree(&mut self) -> Result<()> {
        for n in &self.members {
            let member = &mut self.cluster.members[*n];
            let server = member.server.as_mut().with_context(|| format!("{} runs", member.name))?;
            if let Some(status) = server.ended()? {
                bail!("{} ended by itself ({status})\n{}", member.name, server.log());
            }
        }
        eventually("the same hash on all members", async || {
            let ask = async |n: usize, revision: i64| -> Result<(i64, u32, i64)> {
                let mut client = self.cluster.client(n).await?;
                let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision }).await?.into_inner();
                Ok((hash.header.context("a header")?.revision, hash.hash, hash.compact_revision))
            };
            let mut least = i64::MAX;
            for n in &self.members {
                least = least.min(ask(*n, 0).await?.0);
            }
            let mut found = Vec::new();
            for n in &self.members {
                let (_, hash, compacted) = ask(*n, least).await?;
                found.push((hash, compacted));
            }
            ensure!(found.windows(2).all(|pair| pair[0] == pair[1]), "at {least}: {found:?}");
            Ok(())
        })
        .await
    }

    async fn work(&mut self, writers: &Writers) -> Result<()> {
        for size in [3, 5, 3, 1] {
            if size == 5 {
                self.replace().await.context("a replacement")?;
                writers.more(WRITERS).await?;
            }
            while self.members.len() < size {
                let learner = self.rng.random();
                self.add(learner, learner).await.with_context(|| format!("on the way up to {size}"))?;
                writers.more(WRITERS).await?;
            }
            while self.members.len() > size {
                self.remove().await.with_context(|| format!("on the way down to {size}"))?;
                writers.more(WRITERS).await?;
            }
            self.agree().await.with_context(|| format!("as {size}"))?;
        }
        Ok(())
    }
}

/// Time passes: here it is what is wanted, and stands for no condition.
async fn hold(ms: u64) {
    let _ = timeout(Duration::from_millis(ms), std::future::pending::<()>()).await;
}

async fn round(seed: u64) -> Result<Done> {
    let mut round = Round::begin(seed)?;
    let writers = Writers::paced(round.urls.clone(), WRITERS, "w", REST);
    let outcome = async {
        writers.more(WRITERS).await?;
        round.work(&writers).await
    };
    let outcome = outcome.await;
    let acknowledged = writers.stop()?;
    let judged = async {
        outcome?;
        acknowledged.check(&round.urls[round.members[0]], "w/").await?;
        round.leaders.terms().map_err(anyhow::Error::msg)
    };
    let judged = judged.await;
    let Round { cluster, done, leaders, .. } = round;
    drop(leaders);
    let terms = match judged {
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
async fn members_come_and_go_and_die() -> Result<()> {
    round(seed()).await.map(drop)
}

#[tokio::test]
#[ignore = "long: a minute a round"]
async fn members_come_and_go_and_die_many_times() -> Result<()> {
    let (first, mut all) = (seed(), Done::default());
    for seed in first..first + ROUNDS {
        let done = round(seed).await?;
        all.changes += done.changes;
        all.kills += done.kills;
        all.leaders += done.leaders;
        all.newcomers += done.newcomers;
        all.leavers += done.leavers;
    }
    // A nemesis that hits nobody proves nothing.
    let all_happened = all.leaders > 0 && all.newcomers > 0 && all.leavers > 0;
    ensure!(all_happened, "{all:?}");
    Ok(())
}

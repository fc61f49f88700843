//! Clients compete for one lock through all members, while members are killed, paused and cut off.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    consul_keys::KeyClient,
    drop_in::retry_until_ok,
    history::{
        Time,
        holds::{self, Hold},
    },
    process::Kind,
};
use serde_json::json;

const CONTENDERS: usize = 4;
const SETTINGS: &str = r#"{"TTL":"10s","LockDelay":"1ms"}"#;
const SESSION_LIFE: Time = 20_000_000_000;
const HOLDS_PER_PHASE: usize = 4;

struct Contest {
    members: Vec<KeyClient>,
    is_over: AtomicBool,
    holds: Mutex<Vec<Hold>>,
    started: Instant,
}

impl Contest {
    fn now(&self) -> Time {
        self.started.elapsed().as_nanos() as Time
    }

    fn any_member(&self) -> &KeyClient {
        &self.members[rand::random_range(0..self.members.len())]
    }

    fn contend(&self) {
        while !self.is_over.load(SeqCst) {
            // A failed request leaves nothing to record.
            if !self.take_turn(false).unwrap_or(false) {
                let _ = self.wait_while_held();
            }
        }
    }

    fn wait_while_held(&self) -> Result<()> {
        let member = self.any_member();
        let lock = member.entry("lock")?;
        if lock["Session"].is_string() {
            member.entry(&format!("lock?wait=500ms&index={}", lock["ModifyIndex"]))?;
        }
        Ok(())
    }

    fn history(&self) -> Vec<Hold> {
        self.holds.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn wait_for_holds(&self) -> Result<()> {
        let since = self.now();
        retry_until_ok(|| {
            let complete =
                self.history().iter().filter(|hold| hold.from > since && !hold.fenced_writes.is_empty()).count();
            ensure!(complete >= HOLDS_PER_PHASE, "the lock is not passed on");
            Ok(())
        })
    }

    /// Tries to take the lock once with a new session, and records the hold. An abandoned session is left to expire.
    fn take_turn(&self, abandon: bool) -> Result<bool> {
        let expiry = self.now() + SESSION_LIFE;
        let session = self.any_member().create_session(SETTINGS)?;
        let destroy = || retry_until_ok(|| self.any_member().destroy(&session));
        let Ok(Some(granted)) = self.any_member().txn(&[json!({ "Verb": "lock", "Key": "lock", "Session": session })])
        else {
            return destroy().map(|()| false);
        };

        let from = self.now();
        let write = || self.any_member().fenced_write("lock", &session).ok().flatten();
        let mut fenced_writes = Vec::from_iter(write());
        let until = if abandon { expiry } else { expiry.min(self.now()) };
        if !abandon {
            // A write races with the end of the hold, and another follows it.
            thread::scope(|scope| {
                scope.spawn(|| fenced_writes.extend(write()));
                let is_released = rand::random::<bool>() && self.any_member().release("lock", &session).is_ok();
                if is_released { Ok(()) } else { destroy() }
            })?;
            fenced_writes.extend(write());
        }

        let number = |field: &str| granted[0][field].as_u64().context("no index");
        let hold =
            Hold { revision: number("ModifyIndex")?, lock_index: number("LockIndex")?, from, until, fenced_writes };
        self.holds.lock().unwrap_or_else(PoisonError::into_inner).push(hold);
        Ok(true)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillLeader,
    PauseLeader,
    CutOffLeader,
    BreakConnections,
    KillHolderAndLeader,
}

async fn run(faults: &[Fault]) -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
    cluster.flags.extend(["--heartbeat-interval=50".to_owned(), "--election-timeout=500".to_owned()]);
    // Clients must give up on a member that hangs.
    let timeout = Duration::from_secs(if faults.contains(&Fault::PauseLeader) { 1 } else { 30 });
    let impatient = |client| KeyClient { timeout, ..client };
    let members = (0..3).map(|n| KeyClient::plan(&mut cluster, n).map(impatient)).collect::<Result<Vec<_>>>()?;
    cluster.start_members(&[0, 1, 2])?;

    let contest =
        Arc::new(Contest { members, holds: Mutex::default(), started: Instant::now(), is_over: false.into() });
    let spawn = |contest: Arc<Contest>| thread::spawn(move || contest.contend());
    let contenders: Vec<_> = std::iter::repeat_n(Arc::clone(&contest), CONTENDERS).map(spawn).collect();
    let progress = inject(&mut cluster, &contest, faults).await;
    contest.is_over.store(true, SeqCst);
    for contender in contenders {
        ensure!(contender.join().is_ok(), "a contender panicked");
    }

    println!("checking {} holds", contest.history().len());
    holds::check(contest.history()).and(progress)
}

async fn inject(cluster: &mut Cluster, contest: &Contest, faults: &[Fault]) -> Result<()> {
    contest.wait_for_holds()?;
    for fault in faults {
        let leader = cluster.leader().await?;
        match fault {
            Fault::KillLeader => cluster.kill(leader)?,
            Fault::PauseLeader => cluster.server(leader)?.pause(true)?,
            Fault::CutOffLeader => cluster.members[leader].proxy.faults.black_hole.store(true, SeqCst),
            Fault::BreakConnections => {
                for member in &cluster.members {
                    member.proxy.faults.cut_one_in.store(100, SeqCst);
                    member.proxy.faults.delay_ms.store(5, SeqCst);
                }
            }
            Fault::KillHolderAndLeader => {
                retry_until_ok(|| contest.take_turn(true)?.then_some(()).context("the lock is held"))?;
                cluster.kill(leader)?;
            }
        }
        contest.wait_for_holds()?;

        cluster.members.iter().for_each(|member| member.proxy.faults.heal());
        cluster.heal().await?;
        contest.wait_for_holds()?;
    }
    Ok(())
}

#[tokio::test]
async fn a_lock_has_one_holder_while_the_leader_dies() -> Result<()> {
    run(&[Fault::KillLeader]).await
}

#[tokio::test]
#[ignore = "long: waits for timeouts and for a session to expire"]
async fn a_lock_has_one_holder_under_all_faults() -> Result<()> {
    use Fault::*;
    run(&[PauseLeader, CutOffLeader, BreakConnections, KillHolderAndLeader, KillLeader, PauseLeader]).await
}

#[test]
fn the_checker_rejects_each_kind_of_overlap() {
    let first = Hold { revision: 10, lock_index: 1, from: 100, until: 200, fenced_writes: vec![15] };
    let second = Hold { revision: 20, lock_index: 2, from: 300, until: 400, fenced_writes: vec![25] };
    let check = |second| holds::check(vec![second, first.clone()]);
    assert!(check(second.clone()).is_ok());
    assert!(check(Hold { from: 199, ..second.clone() }).is_err());
    assert!(check(Hold { lock_index: 1, ..second.clone() }).is_err());
    assert!(check(Hold { revision: 14, ..second.clone() }).is_err());
    assert!(check(Hold { fenced_writes: vec![19], ..second }).is_err());
}

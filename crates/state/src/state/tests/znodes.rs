//! The storage, sessions and imports of the ZooKeeper tree. The differential test compares its operations with ZooKeeper.

mod numbers;
mod staging;

use std::panic::{AssertUnwindSafe, catch_unwind};

use conclave_storage::{
    engine::{Family, MemoryEngine},
    types::Revision,
};
use conclave_wire::conclave::{
    admin::v1::{
        ImportZnodesRequest, ZnodeImportBatch, ZnodeImportBegin, ZnodeImportFinish, import_znodes_request::Step,
    },
    raft::v1::{Alarm, ZkAttach, ZkCommand, ZkExpire, ZkOp, ZkReap, ZkWrite, command::Kind, zk_command::Action},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::world::{World, dump, parse};
use crate::{
    error::Error,
    lease,
    state::{self, State, writer::Limits},
    znode::{
        Acl, Code, Create, Delete, Identity, Op, OpResult, Order, Record, Reply, SetAcl, SetData, Tree, WriteOutcome,
        child_path, permits, perms,
    },
};

const EPHEMERAL: i32 = 1;
const CONTAINER: i32 = 4;
const TTL: i32 = 5;
const TTL_MS: i64 = 100;

fn create(path: &str, data: impl Into<Vec<u8>>, flags: i32) -> Op {
    let acl = vec![Acl { perms: perms::ALL, scheme: "world".into(), id: "anyone".into() }];
    let ttl_ms = (flags == TTL).then_some(TTL_MS);
    Op::Create(Create { path: path.into(), data: Some(data.into().into()), acl, flags, ttl_ms })
}

fn set(path: &str, data: impl Into<Vec<u8>>) -> Op {
    Op::SetData(SetData { path: path.into(), data: Some(data.into().into()), version: -1 })
}

fn delete(path: &str) -> Op {
    Op::Delete(Delete { path: path.into(), version: -1 })
}

fn import(id: u64, step: Step) -> Action {
    Action::Import(ImportZnodesRequest { id, step: Some(step) })
}

/// A state machine with one session.
struct Fixture {
    world: World,
    /// The session's next request.
    order: Order,
    time_ms: i64,
}

impl Fixture {
    fn new() -> Self {
        Self::with_world(World::new(Limits::default()))
    }

    fn with_world(world: World) -> Self {
        let mut fixture = Self { world, order: Order::default(), time_ms: 1_000 };
        fixture.order = fixture.attach(None, "secret").unwrap();
        fixture
    }

    fn command(&self, action: Action) -> Kind {
        Kind::Zookeeper(ZkCommand { time_ms: self.time_ms, action: Some(action) })
    }

    fn apply(&mut self, action: Action) -> Result<Reply, Error> {
        let state::Reply::ZooKeeper(reply) = self.world.apply(self.command(action)).reply? else { panic!() };
        Ok(reply)
    }

    fn attach(&mut self, session: Option<i64>, password: &'static str) -> Option<Order> {
        let attach = ZkAttach { session, password_hash: password.into(), timeout_ms: 4_000 };
        let Ok(Reply::Attached(attached)) = self.apply(Action::Attach(attach)) else { panic!() };
        attached.map(|attached| Order { session: attached.session, generation: attached.generation, sequence: 1 })
    }

    fn submit(&mut self, order: Order, ops: impl IntoIterator<Item = Op>) -> WriteOutcome {
        let ops = ops.into_iter().map(|op| ZkOp { op: Some(op) }).collect();
        let write = ZkWrite { order: Some(order), ops, enforce_quotas: true, ..ZkWrite::default() };
        let Ok(Reply::Write(outcome)) = self.apply(Action::Write(write)) else { panic!() };
        outcome
    }

    fn write(&mut self, ops: impl IntoIterator<Item = Op>) -> Result<Vec<OpResult>, Code> {
        let WriteOutcome::Applied { results, .. } = self.submit(self.order, ops) else { panic!() };
        self.order.sequence += 1;
        results.map_err(|failed| failed.code)
    }

    fn tree(&self) -> Tree {
        Tree::new(self.world.engine.view())
    }

    fn has(&self, path: &str) -> bool {
        self.tree().node(path).is_some()
    }

    fn records(&self, table: u8) -> usize {
        dump(&self.world.engine.view())
            .iter()
            .filter(|(family, key, _)| *family == Family::Zk && key[0] == table)
            .count()
    }

    /// Compares the child lists, indexes and totals with the znodes.
    fn check_consistency(&self) {
        let (tree, mut unread, mut found) = (self.tree(), vec!["/".to_owned()], Vec::new());
        while let Some(path) = unread.pop() {
            let (node, mut listed) = (tree.node(&path).unwrap(), Vec::new());
            tree.children(&path, &node, |name| listed.push(name.to_owned()));
            assert_eq!(listed, Vec::from_iter(tree.children_after(&path, "").map(|(name, _)| name)), "{path}");
            assert_eq!(listed.len(), node.stat().num_children as usize);
            assert_eq!(tree.data(&path, &node).unwrap_or_default().len(), node.stat().data_length as usize);
            unread.extend(listed.iter().map(|name| child_path(&path, name)));
            found.push((path, node.stat()));
        }
        let (summary, ephemerals) =
            (tree.summary(), found.iter().filter(|(_, stat)| stat.ephemeral_owner != 0).count());
        assert_eq!([summary.nodes as usize, self.records(b'n')], [found.len(); 2]);
        assert_eq!([summary.ephemerals as usize, self.records(b'e')], [ephemerals; 2]);
        assert_eq!(
            summary.bytes,
            found.iter().map(|(path, stat)| path.len() as u64 + stat.data_length as u64).sum::<u64>()
        );
        assert_eq!(self.records(b'd'), found.iter().filter(|(_, stat)| stat.data_length > 512).count());
        assert!(self.records(b'c') <= found.iter().filter(|(_, stat)| stat.num_children > 0).count());
        assert_eq!(tree.descendants("/a"), found.iter().filter(|(path, _)| path.starts_with("/a/")).count() as u64);
    }
}

#[test]
fn indexes_and_totals_follow_random_writes() {
    let (mut rng, mut fixture, mut succeeded) = (ChaCha8Rng::seed_from_u64(1), Fixture::new(), 0);
    // Two of the long names outgrow a child list.
    let names = ["a".to_owned(), "a-".to_owned(), "b".repeat(3_000), "c".repeat(6_000)];
    for _ in 0..1_500 {
        let mut ops = Vec::new();
        for _ in 0..rng.random_range(1..=2) {
            let path: String =
                (0..rng.random_range(1..=2)).flat_map(|_| ["/", &names[rng.random_range(0..4)]]).collect();
            let data = vec![7; [0, 512, 513][rng.random_range(0..3)]];
            let flags = [0, EPHEMERAL, CONTAINER, TTL][rng.random_range(0..4)];
            ops.extend(match rng.random_range(0..5) {
                0 => vec![delete(&path)],
                1 => vec![set(&path, data)],
                2 => vec![delete(&path), create(&path, data, flags)],
                _ => vec![create(&path, data, flags)],
            });
        }
        fixture.time_ms += 5;
        if fixture.write(ops).is_ok() {
            succeeded += 1;
            fixture.apply(Action::Reap(ZkReap {})).unwrap();
            fixture.check_consistency();
        }
    }
    assert!(succeeded > 200, "{succeeded}");
}

#[test]
fn only_the_next_write_of_the_newest_connection_applies() {
    let mut fixture = Fixture::new();
    let first = fixture.order;
    assert_eq!(fixture.submit(Order { sequence: 2, ..first }, [create("/no", "", 0)]), WriteOutcome::Early);
    assert_eq!(fixture.write([create("/no", "", 0), delete("/missing")]), Err(Code::NoNode));
    assert_eq!(fixture.submit(first, [create("/no", "", 0)]), WriteOutcome::Duplicate);
    assert_eq!(fixture.attach(Some(first.session), "wrong"), None);
    let resumed = fixture.attach(Some(first.session), "secret").unwrap();
    assert_eq!(fixture.submit(fixture.order, [create("/no", "", 0)]), WriteOutcome::Moved);
    fixture.apply(Action::Close(resumed)).unwrap();
    assert_eq!(fixture.submit(resumed, [create("/no", "", 0)]), WriteOutcome::Expired);
    assert!(!fixture.has("/no"));
}

#[test]
fn an_expiry_is_bound_to_its_generation_and_term() {
    let mut fixture = Fixture::new();
    fixture.write([create("/e", "", EPHEMERAL)]).unwrap();
    let expire = |order: Order| Action::Expire(ZkExpire { generations: [(order.session, order.generation)].into() });
    let resumed = fixture.attach(Some(fixture.order.session), "secret").unwrap();
    fixture.apply(expire(fixture.order)).unwrap();
    fixture.world.apply_with(fixture.command(expire(resumed)), |header| header.proposer_term = 0);
    assert!(fixture.has("/e"));
    fixture.apply(expire(resumed)).unwrap();
    assert!(!fixture.has("/e") && fixture.tree().sessions().is_empty());
}

#[test]
fn a_crash_within_a_large_deletion_does_not_change_the_result() {
    let prepared = || {
        let mut fixture = Fixture::new();
        fixture.write((0..600).map(|n| create(&format!("/{n:020}"), "", if n < 70 { 0 } else { EPHEMERAL }))).unwrap();
        fixture
    };
    for action in [Action::Close(prepared().order), import(1, Step::Begin(ZnodeImportBegin { replace: true }))] {
        let mut whole = prepared();
        whole.apply(action.clone()).unwrap();
        assert_eq!(whole.records(b'e'), 0);
        assert!(crash_at_each_write(prepared, &action) >= 3);
    }
}

/// Checks that a restart completes the action after a crash at any of its writes. Returns the number of crashes.
fn crash_at_each_write(prepared: fn() -> Fixture, action: &Action) -> usize {
    let mut whole = prepared();
    whole.apply(action.clone()).unwrap();

    let crashes = (0..).take_while(|writes| {
        let Fixture { mut world, .. } = prepared();
        let entry = world.committed(whole.command(action.clone()), "", world.term);
        let limits = Limits { batch_bytes: 1, dies_after: Some(*writes), ..Limits::default() };
        let mut state = State::open_with(world.engine.clone(), limits);
        let crashed = catch_unwind(AssertUnwindSafe(|| state.apply(vec![entry.clone()]))).is_err();
        State::open(world.engine.clone()).apply(vec![entry]).unwrap();
        assert!(dump(&world.engine.view()) == dump(&whole.world.engine.view()), "after {writes} writes");
        crashed
    });
    crashes.count()
}

#[test]
fn reaping_deletes_only_emptied_containers_and_old_ttl_nodes() {
    let mut fixture = Fixture::new();
    let paths = ["/unused", "/emptied", "/old", "/updated", "/parent"];
    fixture
        .write(paths.iter().zip([CONTAINER, CONTAINER, TTL, TTL, TTL]).map(|(path, flags)| create(path, "", flags)))
        .unwrap();
    fixture.time_ms += TTL_MS;
    assert!(!fixture.tree().may_need_reaping(fixture.time_ms));
    fixture
        .write([create("/emptied/a", "", 0), delete("/emptied/a"), create("/parent/a", "", 0), set("/updated", "")])
        .unwrap();
    fixture.time_ms += 1;
    fixture.apply(Action::Reap(ZkReap {})).unwrap();
    assert_eq!(paths.map(|path| fixture.has(path)), [true, false, false, true, true]);
}

#[test]
fn quotas_track_usage_and_enforce_hard_limits() {
    let (mut fixture, stats) = (Fixture::new(), "/zookeeper/quota/a/zookeeper_stats");
    let usage = |tree: Tree| tree.data(stats, &tree.node(stats).unwrap()).unwrap();
    let limits = "count=-1,bytes=-1=;byteHardLimit=6;countHardLimit=3";
    fixture.write([create("/a", "1", 0), create("/a/b", "22", 0), create("/ab", "other", 0)]).unwrap();
    fixture
        .write([create("/zookeeper/quota/a", "", 0), create("/zookeeper/quota/a/zookeeper_limits", limits, 0)])
        .unwrap();
    fixture.write([create(stats, "", 0)]).unwrap();
    assert_eq!(usage(fixture.tree()), "count=2,bytes=3");
    fixture.write([create("/a/b/c", "333", EPHEMERAL), create("/ab/c", "other", 0)]).unwrap();
    assert_eq!(fixture.write([create("/a/d", "", 0)]), Err(Code::QuotaExceeded));
    assert_eq!(fixture.write([set("/a", "12")]), Err(Code::QuotaExceeded));
    assert_eq!(usage(fixture.tree()), "count=3,bytes=6");
    fixture.apply(Action::Close(fixture.order)).unwrap();
    assert_eq!(usage(fixture.tree()), "count=2,bytes=3");
}

#[test]
fn a_multi_measures_each_quota_once() {
    let [once, often] = [0, 50].map(|repetitions| {
        let (engine, stats) = (MemoryEngine::new(0), "/zookeeper/quota/a/zookeeper_stats");
        let mut fixture = Fixture::with_world(World::with_engine(engine.clone().into(), Limits::default()));
        fixture.write([create("/a", "", 0), create("/zookeeper/quota/a", "", 0)]).unwrap();
        fixture.write((0..200).map(|n| create(&format!("/a/{n}"), "1", 0))).unwrap();
        let before = engine.bytes_read();
        let repeated = (0..repetitions).flat_map(|_| [create(stats, "", 0), delete(stats)]);
        fixture.write(repeated.chain([create(stats, "", 0)])).unwrap();
        let tree = fixture.tree();
        assert_eq!(tree.data(stats, &tree.node(stats).unwrap()).unwrap(), "count=201,bytes=200");
        engine.bytes_read() - before
    });
    assert!(often < 3 * once, "{once} and {often} bytes read");
}

#[test]
fn the_no_space_alarm_rejects_only_growth() {
    let mut fixture = Fixture::new();
    fixture.write([create("/a", "12", 0)]).unwrap();
    fixture.world.apply(Kind::Alarm(Alarm { r#type: 1, member: 1, raised: true }));
    assert_eq!(fixture.write([create("/b", "", 0)]), Err(Code::SystemError));
    assert_eq!(fixture.write([set("/a", "123")]), Err(Code::SystemError));
    let acl = vec![Acl { perms: perms::ALL, scheme: "sasl".into(), id: "a-long-user-name".into() }];
    assert_eq!(fixture.write([Op::SetAcl(SetAcl { path: "/a".into(), acl, version: -1 })]), Err(Code::SystemError));
    assert!(fixture.write([set("/a", "34"), delete("/a")]).is_ok() && fixture.attach(None, "").is_some());
}

#[test]
fn znodes_are_hashed_but_invisible_to_etcd_commands() {
    let [one, other] = ["1", "2"].map(|data| {
        let mut fixture = Fixture::new();
        let ops = vec![ZkOp { op: Some(create("/a", data, EPHEMERAL)) }];
        let write = ZkWrite { order: Some(fixture.order), ops, ..ZkWrite::default() };
        let digest = fixture.world.apply(fixture.command(Action::Write(write))).digest;
        let revoked = fixture.world.apply(parse(&format!("revoke {}", fixture.order.session)));
        assert_eq!((revoked.reply, revoked.revision), (Err(Error::LeaseNotFound), Revision::FIRST));
        fixture.world.run("del /..");
        assert!(fixture.has("/a") && lease::count(&fixture.world.engine.view()) == 0);
        (digest, state::hash(&fixture.world.state.published()))
    });
    assert!(one.0 != other.0 && one.1 != other.1);
}

#[test]
fn an_import_is_exclusive_validated_and_safe_to_repeat() {
    let mut fixture = Fixture::new();
    fixture.write([create("/old", "", 0)]).unwrap();
    let begin = |replace| Step::Begin(ZnodeImportBegin { replace });
    let finish = |total| Step::Finish(ZnodeImportFinish { total, zxid: 7 << 32 });
    let batch = |offset, paths: &[&str]| {
        let nodes = paths.iter().map(|path| Record { path: (*path).into(), ..Record::default() }).collect();
        Step::Batch(ZnodeImportBatch { offset, nodes })
    };
    for (action, expected) in [
        (import(1, begin(false)), Err(Error::ZnodesExist)),
        (import(1, begin(true)), Ok(())),
        (import(1, batch(0, &["/", "/interrupted"])), Ok(())),
        (Action::Attach(ZkAttach::default()), Err(Error::ZnodeImportUnfinished)),
        (import(2, begin(false)), Ok(())),
        (import(1, finish(2)), Err(Error::ZnodeImportSuperseded)),
        (import(2, batch(0, &["/", "/a"])), Ok(())),
        (import(2, batch(3, &["/gap"])), Err(Error::ZnodeImportInvalid)),
        (import(2, batch(2, &["/b", "/no/parent"])), Err(Error::ZnodeImportInvalid)),
        (import(2, batch(2, &["/a"])), Err(Error::ZnodeImportInvalid)),
        (import(2, batch(2, &["/a/"])), Err(Error::ZnodeImportInvalid)),
        (import(2, finish(3)), Err(Error::ZnodeImportInvalid)),
        (import(2, finish(2)), Ok(())),
        (import(2, begin(true)), Ok(())),
    ] {
        assert_eq!([(); 2].map(|()| fixture.apply(action.clone()).map(drop)), [expected; 2], "{action:?}");
    }
    fixture.check_consistency();
    let summary = fixture.tree().summary();
    assert_eq!((fixture.has("/a"), summary.nodes, summary.sessions, summary.zxid), (true, 5, 0, 9 << 32));
}

#[test]
fn the_no_space_alarm_lets_an_import_abort_but_not_begin() {
    let mut fixture = Fixture::new();
    let begin = |id| import(id, Step::Begin(ZnodeImportBegin { replace: true }));
    let alarm = |raised| Kind::Alarm(Alarm { r#type: 1, member: 1, raised });
    fixture.write([create("/old", "", 0)]).unwrap();
    fixture.world.apply(alarm(true));
    assert_eq!(fixture.apply(begin(1)), Err(Error::NoSpace));
    fixture.write([set("/old", "")]).unwrap();

    fixture.world.apply(alarm(false));
    fixture.apply(begin(1)).unwrap();
    fixture.world.apply(alarm(true));
    fixture.apply(begin(2)).unwrap();
    fixture.apply(import(2, Step::Finish(ZnodeImportFinish::default()))).unwrap();
    assert!(fixture.attach(None, "").is_some());
}

#[test]
fn ip_entries_match_networks() {
    for (network, address, expected) in [
        ("10.1.2.3", "10.1.2.3", true),
        ("10.1.2.3", "10.1.2.2", false),
        ("10.1.0.0/17", "10.1.127.9", true),
        ("10.1.0.0/17", "10.1.128.9", false),
        ("0.0.0.0/0", "200.1.2.3", true),
        ("0.0.0.0/0", "::1", false),
        ("fd00::/8", "fd12:0:0:0:0:0:0:1", true),
    ] {
        let acl = [Acl { perms: perms::READ, scheme: "ip".into(), id: network.into() }];
        let identities = [Identity { scheme: "ip".into(), id: address.into() }];
        assert_eq!(
            [perms::READ, perms::WRITE].map(|bit| permits(&acl, bit, &identities)),
            [expected, false],
            "{address}"
        );
    }
}

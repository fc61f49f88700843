use std::{collections::BTreeMap, ops::ControlFlow};

use conclave_storage::{
    engine::{Batch, Engine},
    types::{LeaseId, LogIndex},
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use super::{
    EXPIRY_BATCH, Expiry, Grant, MAX_TTL_SECONDS, StoredLease, TtlCheckpoint, clamp_ttl, expiry::RETRY_MS, table,
};
use crate::error::Error;

/// Returns a grant whose index equals its TTL, so that tests can identify it.
fn grant_with_ttl(ttl_ms: i64) -> Grant {
    Grant { ttl_ms, index: LogIndex(ttl_ms.unsigned_abs()) }
}

fn with_full_ttl(ttl_ms: i64) -> StoredLease {
    StoredLease { grant: grant_with_ttl(ttl_ms), remaining_ms: None }
}

#[test]
fn ttl_is_clamped_as_etcd_does() {
    assert_eq!(clamp_ttl(60, 1_000), Ok(60_000));
    for short in [i64::MIN, -1, 0, 1, 2] {
        assert_eq!(clamp_ttl(short, 1_000), Ok(2_000), "1.5 election timeouts, rounded up");
    }
    assert_eq!(clamp_ttl(3, 50_000), Ok(75_000));
    assert_eq!(clamp_ttl(MAX_TTL_SECONDS, 1_000), Ok(MAX_TTL_SECONDS * 1_000));
    assert_eq!(clamp_ttl(MAX_TTL_SECONDS + 1, 1_000), Err(Error::LeaseTTLTooLarge));
    assert_eq!(clamp_ttl(0, u64::MAX), Ok(MAX_TTL_SECONDS * 1_000));
}

#[test]
fn lease_encoding_is_stable() {
    let grant = Grant { ttl_ms: 60_000, index: LogIndex(300) };
    let (whole, half) = (StoredLease { grant, remaining_ms: None }, StoredLease { grant, remaining_ms: Some(30_000) });
    assert_eq!(&table::encode(whole)[..], b"\x01\xe0\xd4\x03\xac\x02");
    assert_eq!(table::decode(b"\x01\xe0\xd4\x03\xac\x02"), Some(whole));
    assert_eq!(&table::encode(half)[..], b"\x02\xe0\xd4\x03\xac\x02\xb0\xea\x01");
    assert_eq!(table::decode(b"\x02\xe0\xd4\x03\xac\x02\xb0\xea\x01"), Some(half));
    let corrupt =
        [b"".as_slice(), b"\x01", b"\x02\x01\x01", b"\x03\x01\x01\x01", b"\x01\xe0", b"\x01\x01", b"\x01\x01\x01\x00"];
    for corruption in corrupt {
        assert_eq!(table::decode(corruption), None, "{corruption:?}");
    }
}

#[test]
fn adjacent_leases_keep_separate_keys() {
    let engine = Engine::memory();
    let mut batch = Batch::new(engine.view());
    for id in [i64::MIN, -1, 1, 2, i64::MAX] {
        table::grant(&mut batch, LeaseId(id), grant_with_ttl(id.unsigned_abs().min(1 << 40) as i64));
        for key in [b"a".as_slice(), b"\0", b"\xff\xff", b"b"] {
            table::attach(&mut batch, LeaseId(id), key);
        }
    }
    table::detach(&mut batch, LeaseId(1), b"b");
    engine.write(batch);
    let view = engine.view();
    assert_eq!(table::keys(&view, LeaseId(1)), [b"\0".as_slice(), b"a", b"\xff\xff"]);
    assert_eq!(table::keys(&view, LeaseId(i64::MAX)).len(), 4);
    assert_eq!(table::keys(&view, LeaseId(3)).len(), 0);
    let held = |leases: &[i64], from: &[u8], max| {
        let leases: Vec<_> = leases.iter().copied().map(LeaseId).collect();
        let held = table::attached_keys(&view, &leases, from, max);
        held.into_iter().map(|(id, key)| (id.0, key.to_vec())).collect::<Vec<_>>()
    };
    let key = |id: i64, key: &[u8]| (id, key.to_vec());
    assert_eq!(held(&[2], b"a", 2), [key(2, b"a"), key(2, b"b")]);
    let several = [key(-1, b"b"), key(-1, b"\xff\xff"), key(2, b"\0"), key(2, b"a")];
    assert_eq!(held(&[-1, 0, 2, 5], b"b", 4), several, "the scan skips leases that were not requested");
    assert_eq!(held(&[1, 3, i64::MAX], b"", 99).len(), 7);
    assert_eq!(held(&[], b"", 99), []);

    // A caller may stop within a lease, skip one, or ask for one without keys.
    let mut attached = table::AttachedKeys::of(&view, LeaseId(i64::MIN)..=LeaseId(i64::MAX));
    let counts = [(i64::MIN, 2), (0, 9), (1, 9), (i64::MAX, 9)].map(|(id, max)| {
        let mut count = 0;
        let _ = attached.visit(LeaseId(id), &mut |_| {
            count += 1;
            if count < max { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        count
    });
    assert_eq!(counts, [2, 0, 3, 4]);

    let ids: Vec<i64> = table::all(&view).into_iter().map(|(id, _)| id.0).collect();
    assert_eq!(ids, [i64::MIN, -1, 1, 2, i64::MAX]);
    assert_eq!(table::get(&view, LeaseId(2)), Some(grant_with_ttl(2)));
    assert_eq!(table::get(&view, LeaseId(9)), None);
}

/// A naive model of `Expiry`: a map of deadlines that every query scans in full.
#[derive(Default)]
struct Model {
    /// Maps ID to (TTL, deadline, next time that it may be taken).
    leases: BTreeMap<LeaseId, (u64, u64, u64)>,
}

#[test]
fn expiry_agrees_with_a_naive_model() {
    for seed in 0..40 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (mut expiry, mut model, mut now) = (Expiry::new(), Model::default(), 1_000u64);
        let grace = rng.random_range(0..1_000);
        expiry.promote(std::iter::empty(), now, 0, grace);
        let (mut expired, mut rejected) = (0, 0);
        for _ in 0..2_000 {
            let id = LeaseId(rng.random_range(1..20));
            match rng.random_range(0..100) {
                0..15 => {
                    let ttl = rng.random_range(1..8_000u64);
                    expiry.granted(id, grant_with_ttl(ttl as i64), now);
                    model.leases.insert(id, (ttl, now + ttl + grace, now + ttl + grace));
                }
                15..25 => {
                    expiry.revoked(id);
                    model.leases.remove(&id);
                }
                25..60 => {
                    let expected = model.leases.get_mut(&id).filter(|lease| lease.1 > now).map(|lease| {
                        lease.1 = lease.1.max(now + lease.0 + grace);
                        lease.2 = lease.1;
                        lease.0 as i64
                    });
                    rejected += u32::from(expected.is_none());
                    assert_eq!(expiry.renew(id, now), expected, "seed {seed}");
                }
                60..80 => {
                    let max = rng.random_range(0..5);
                    let mut due: Vec<_> = model.leases.iter().filter(|(_, lease)| lease.2 <= now).collect();
                    due.sort_by_key(|(id, lease)| (lease.2, **id));
                    let due: Vec<_> = due.into_iter().map(|(id, lease)| (*id, LogIndex(lease.0))).take(max).collect();
                    for (id, _) in &due {
                        model.leases.get_mut(id).expect("it is due").2 = now + RETRY_MS;
                    }
                    expired += due.len();
                    assert_eq!(expiry.take_expired(now, max), due, "seed {seed}");
                }
                80..82 => {
                    let extend = rng.random_range(0..3_000);
                    expiry.demote();
                    assert_eq!(expiry.renew(id, now), None);
                    let leases = model.leases.iter().map(|(id, lease)| (*id, with_full_ttl(lease.0 as i64)));
                    expiry.promote(leases, now, extend, grace);
                    for lease in model.leases.values_mut() {
                        lease.1 = now + extend + lease.0;
                        lease.2 = lease.1;
                    }
                }
                _ => now += rng.random_range(0..2_000),
            }
            let remaining =
                model.leases.get(&id).map(|lease| (lease.1.saturating_sub(now).min(lease.0) as i64, lease.0 as i64));
            assert_eq!(expiry.remaining(id, now), remaining, "seed {seed}");
            let mut order: Vec<_> = model.leases.iter().map(|(id, lease)| (lease.1, *id)).collect();
            order.sort_unstable();
            assert_eq!(expiry.list(), order.into_iter().map(|(_, id)| id).collect::<Vec<_>>(), "seed {seed}");
            assert_eq!(expiry.next_due_ms(), model.leases.values().map(|lease| lease.2).min(), "seed {seed}");
        }
        assert!(expired > 0 && rejected > 0, "seed {seed} tried nothing");
    }
}

#[test]
fn in_flight_expiries_are_bounded() {
    let mut expiry = Expiry::new();
    expiry.promote((1..=2_000).map(|id| (LeaseId(id), with_full_ttl(5_000))), 0, 0, 0);
    assert_eq!(expiry.take_expired(4_999, usize::MAX), []);
    let batches = [5_000, 5_001, 5_010].map(|now_ms| expiry.take_expired(now_ms, EXPIRY_BATCH));
    assert_eq!(batches.each_ref().map(Vec::len), [EXPIRY_BATCH, EXPIRY_BATCH, 0], "no more until they are revoked");
    batches.iter().flatten().for_each(|(id, _)| expiry.revoked(*id));
    // A few lost expiries do not block others.
    let lost = [expiry.take_expired(5_020, 19), expiry.take_expired(5_020, EXPIRY_BATCH)].concat();
    assert_eq!(lost.len(), 19 + EXPIRY_BATCH);
    // Lost expiries are retried regardless of how many are in flight.
    assert_eq!(expiry.take_expired(5_020 + RETRY_MS, usize::MAX), lost);
    assert_eq!(
        expiry.list().len(),
        2_000 - 2 * EXPIRY_BATCH,
        "a lease that was taken for expiry stays listed until it is revoked"
    );
}

#[test]
fn mass_expiry_is_predicted() {
    let foreseen = |leases: usize, renewed: bool| {
        let (mut expiry, ids) = (Expiry::new(), (1..=leases as i64).map(LeaseId));
        expiry.promote(ids.clone().map(|id| (id, with_full_ttl(4_000))), 0, 0, 0);
        if renewed {
            ids.for_each(|id| assert!(expiry.renew(id, 100).is_some()));
        }
        let _ = expiry.take_checkpoints(2_000, 0, leases);
        [999, 2_000, 4_100].map(|now_ms| expiry.many_expire_soon(now_ms))
    };
    assert_eq!(foreseen(super::expiry::MANY, false), [false, true, false]);
    assert_eq!(foreseen(super::expiry::MANY - 1, false), [false; 3]);
    assert_eq!(
        foreseen(super::expiry::MANY, true),
        [false; 3],
        "short leases that are renewed are always about to end"
    );
}

#[test]
fn remaining_ttl_is_checkpointed() {
    let (id, ttl_ms) = (LeaseId(1), 100_000);
    let mut expiry = Expiry::new();
    expiry.promote([(id, with_full_ttl(ttl_ms))].into_iter(), 0, 0, 500);
    assert_eq!(expiry.take_checkpoints(49_999, 10, 10), [], "half of it is left");
    let [checkpoint] = expiry.take_checkpoints(50_000, 10, 10)[..] else { panic!("one note") };
    let granted = LogIndex(ttl_ms.unsigned_abs());
    assert_eq!(checkpoint, TtlCheckpoint { id, granted, remaining_ms: Some(50_000), number: 1 });
    assert_eq!(
        expiry.take_checkpoints(99_999, 10, 10),
        [],
        "the next checkpoint is due only after another half of the TTL"
    );
    let mut next = Expiry::new();
    let stored = StoredLease { grant: grant_with_ttl(ttl_ms), remaining_ms: checkpoint.remaining_ms };
    next.promote([(id, stored)].into_iter(), 7_000, 1_000, 500);
    // 50 s, the extension, and 0.1% of the time measured on another clock.
    assert_eq!(next.next_due_ms(), Some(7_000 + 1_000 + 50_000 + 50));
    assert!(!next.is_settled(id));
    assert_eq!(next.renew(id, 8_000), Some(ttl_ms));
    let [back] = next.take_checkpoints(8_000, 10, 10)[..] else { panic!("it is taken back") };
    assert_eq!((back.remaining_ms, next.is_settled(id)), (None, false));
    next.checkpoint_applied(id, false, None, 8_000);
    assert!(!next.is_settled(id), "an earlier leader's clear does not settle the lease");
    next.checkpoint_applied(id, false, Some(back.number), 8_000);
    assert!(next.is_settled(id));
    // The longest leases are checkpointed every five minutes, the shortest every second.
    for (ttl_ms, first) in [(10_000_000, 300_000), (1_500, 1_000)] {
        let mut expiry = Expiry::new();
        expiry.promote(std::iter::empty(), 0, 0, 0);
        expiry.granted(id, grant_with_ttl(ttl_ms), 0);
        assert_eq!(
            (expiry.take_checkpoints(first - 1, 10, 10).len(), expiry.take_checkpoints(first, 10, 10).len()),
            (0, 1)
        );
    }
}

#[test]
fn a_resting_leader_learns_when_checkpoints_cannot_wait() {
    let mut expiry = Expiry::new();
    let leases = [(LeaseId(1), with_full_ttl(10_000)), (LeaseId(2), with_full_ttl(12_000))];
    expiry.promote(leases.into_iter(), 0, 0, 0);
    assert_eq!([expiry.next_checkpoints_ms(1), expiry.next_checkpoints_ms(2)], [Some(6_000), None]);

    assert_eq!(expiry.take_checkpoints(6_000, 2, 2).len(), 2);
    expiry.renew(LeaseId(1), 6_001);
    assert_eq!(expiry.next_checkpoints_ms(2), Some(0), "the renewal waits for a clear");
    assert_eq!(expiry.take_checkpoints(6_002, 2, 2).len(), 1);
    assert_eq!(expiry.next_checkpoints_ms(2), None);
}

/// A member acknowledges a renewal, restarts, and becomes leader before it reapplies the entry that clears the
/// checkpoint. The lease must not expire early (simulator seed 20620).
#[test]
fn a_checkpoint_cleared_by_an_earlier_leader_is_not_used() {
    let (id, ttl_ms) = (LeaseId(1), 2_000);
    let mut expiry = Expiry::new();
    let stored = StoredLease { grant: grant_with_ttl(ttl_ms), remaining_ms: Some(300) };
    expiry.promote([(id, stored)].into_iter(), 0, 1_000, 500);
    assert_eq!(expiry.next_due_ms(), Some(1_301));
    expiry.checkpoint_applied(id, true, None, 5);
    assert_eq!(expiry.next_due_ms(), Some(1_301), "a checkpoint is less than the full TTL");
    expiry.checkpoint_applied(id, false, None, 10);
    assert_eq!(expiry.next_due_ms(), Some(10 + 2_000 + 500));
    assert_eq!(expiry.take_expired(2_509, 10), []);
}

/// Models a log that may lose its tail at each leader change.
#[derive(Default)]
struct CheckpointModel {
    term: u64,
    table: BTreeMap<LeaseId, StoredLease>,
    log: Vec<(u64, TtlCheckpoint)>,
    /// Renewals waiting to be acknowledged.
    waiting: Vec<(LeaseId, u64)>,
    /// Arrival time of the last acknowledged renewal, or of the grant.
    acknowledged: BTreeMap<LeaseId, u64>,
    expired: usize,
    cleared: usize,
    counted_on: usize,
}

impl CheckpointModel {
    fn apply(&mut self, expiry: &mut Expiry, now: u64) {
        if self.log.is_empty() {
            return;
        }
        let (term, checkpoint) = self.log.remove(0);
        let Some(stored) = self.table.get_mut(&checkpoint.id) else { return };
        stored.remaining_ms = checkpoint.remaining_ms;
        self.cleared += usize::from(checkpoint.remaining_ms.is_none());
        expiry.checkpoint_applied(
            checkpoint.id,
            checkpoint.remaining_ms.is_some(),
            (term == self.term).then_some(checkpoint.number),
            now,
        );
    }

    /// A leader responds only after applying all entries of earlier terms.
    fn respond(&mut self, expiry: &Expiry) {
        if self.log.iter().any(|(term, _)| *term < self.term) {
            return;
        }
        for (id, at) in std::mem::take(&mut self.waiting) {
            if !expiry.is_settled(id) {
                self.waiting.push((id, at));
            } else if let Some(reported) = self.acknowledged.get_mut(&id) {
                *reported = at.max(*reported);
            }
        }
    }

    fn change_leader(&mut self, expiry: &mut Expiry, now: u64, kept: usize) {
        self.term += 1;
        self.log.truncate(kept);
        self.waiting.clear();
        self.counted_on += self.table.values().filter(|stored| stored.remaining_ms.is_some()).count();
        expiry.demote();
        expiry.promote(self.table.iter().map(|(id, stored)| (*id, *stored)), now, 100, 50);
    }
}

#[test]
fn checkpoints_never_cause_early_expiry() {
    let (mut expired, mut cleared, mut counted_on) = (0, 0, 0);
    for seed in 0..60 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let (mut expiry, mut world, mut now) = (Expiry::new(), CheckpointModel::default(), 1_000);
        world.change_leader(&mut expiry, now, 0);
        for _ in 0..4_000 {
            let id = LeaseId(rng.random_range(1..6));
            match rng.random_range(0..100) {
                0..10 if !world.table.contains_key(&id) => {
                    let ttl_ms = rng.random_range(2_000..20_000);
                    world.table.insert(id, with_full_ttl(ttl_ms));
                    world.acknowledged.insert(id, now);
                    expiry.granted(id, grant_with_ttl(ttl_ms), now);
                }
                10..25 => {
                    if expiry.renew(id, now).is_some() {
                        world.waiting.push((id, now));
                    }
                }
                25..45 => world.apply(&mut expiry, now),
                45..60 => {
                    let term = world.term;
                    world
                        .log
                        .extend(expiry.take_checkpoints(now, 3, 3).into_iter().map(|checkpoint| (term, checkpoint)));
                }
                60..63 => {
                    let kept = rng.random_range(0..=world.log.len());
                    world.change_leader(&mut expiry, now, kept);
                }
                63..75 => {
                    for (id, _) in expiry.take_expired(now, 2) {
                        let ttl = world.table[&id].grant.ttl_ms.unsigned_abs();
                        let reported = world.acknowledged[&id];
                        assert!(
                            now >= reported + ttl,
                            "seed {seed}: lease {id} of {ttl} ms expired at {now}, renewed {reported}"
                        );
                        world.expired += 1;
                        world.table.remove(&id);
                        world.log.retain(|(_, checkpoint)| checkpoint.id != id);
                        world.waiting.retain(|(waiting, _)| *waiting != id);
                        expiry.revoked(id);
                    }
                }
                _ => now += rng.random_range(0..600),
            }
            world.respond(&expiry);
        }
        expired += world.expired;
        cleared += world.cleared;
        counted_on += world.counted_on;
    }
    assert!(expired > 200 && cleared > 500 && counted_on > 500, "{expired} {cleared} {counted_on}");
}

#[test]
fn a_follower_tracks_no_deadlines() {
    let mut expiry = Expiry::new();
    expiry.granted(LeaseId(1), grant_with_ttl(5_000), 0);
    expiry.revoked(LeaseId(1));
    assert!(!expiry.tracks_deadlines());
    assert_eq!(expiry.renew(LeaseId(1), 0), None);
    assert_eq!(expiry.remaining(LeaseId(1), 0), None);
    assert_eq!(expiry.take_expired(u64::MAX, 10), []);
    assert_eq!((expiry.list(), expiry.next_due_ms()), (vec![], None));
}

#[test]
fn a_broken_stream_shortens_only_its_own_session() {
    let (mut expiry, id) = (Expiry::new(), LeaseId(1));
    expiry.promote(std::iter::empty(), 0, 0, 0);
    expiry.granted(id, grant_with_ttl(5_000), 0);
    expiry.renew(id, 1_000);
    expiry.record_stream(id, 2);
    let remaining = |expiry: &Expiry, now_ms| expiry.remaining(id, now_ms).map(|(remaining_ms, _)| remaining_ms);
    for stream in [0, 1, 3] {
        expiry.shorten(id, stream, 600, 1_000);
        assert_eq!(remaining(&expiry, 1_000), Some(5_000), "its last renewal came from a stream other than {stream}");
    }
    expiry.shorten(id, 2, 600, 1_000);
    assert_eq!(remaining(&expiry, 1_000), Some(600));
    expiry.shorten(id, 2, 9_000, 1_000);
    assert_eq!(remaining(&expiry, 1_000), Some(600), "shortening never extends a lease");
    expiry.renew(id, 1_500);
    assert_eq!(remaining(&expiry, 1_500), Some(5_000), "its holder came by another stream");
}

/// The previous leader may have renewed the lease on a later stream, which this leader sees only at the next renewal.
#[test]
fn an_earlier_leaders_renewal_is_honoured() {
    let (mut expiry, id) = (Expiry::new(), LeaseId(1));
    expiry.promote(std::iter::once((id, with_full_ttl(5_000))), 10_000, 2_000, 0);
    // A long-delayed renewal from the older stream.
    expiry.renew(id, 10_100);
    expiry.record_stream(id, 2);
    expiry.shorten(id, 2, 600, 10_200);
    assert_eq!(expiry.take_expired(15_004, 9), []);
    assert_eq!(expiry.take_expired(15_005, 9).len(), 1);
}

#[test]
fn the_cause_of_an_expiry_lasts_until_the_next_renewal() {
    use super::Lapse;

    let (mut expiry, id) = (Expiry::new(), LeaseId(1));
    expiry.promote(std::iter::once((id, with_full_ttl(5_000))), 0, 0, 0);
    assert_eq!(expiry.lapse(id), Some(Lapse::NotRenewedSinceElection));
    expiry.renew(id, 100);
    assert_eq!(expiry.lapse(id), Some(Lapse::NotRenewed));

    expiry.record_stream(id, 2);
    expiry.record_break(id, 1, Some(false), 200);
    assert_eq!(expiry.lapse(id), Some(Lapse::FellSilent), "the client had left that stream");
    for (silent, lapse) in
        [(None, Lapse::Unknown), (Some(true), Lapse::FellSilent), (Some(false), Lapse::ConnectionClosed)]
    {
        expiry.record_break(id, 2, silent, 300);
        assert_eq!(expiry.lapse(id), Some(lapse));
    }

    expiry.renew(id, 400);
    expiry.record_break(id, 2, Some(false), 5_400);
    assert_eq!(expiry.lapse(id), Some(Lapse::FellSilent), "the connection closed only after the expiry");
}

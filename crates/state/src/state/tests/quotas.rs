//! Tests that quota usage stays accurate and that no write grows a full prefix.

use bytes::Bytes;
use conclave_wire::conclave::raft::v1::{self as entry, command::Kind};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;

use super::{
    model::random_command,
    world::{World, small},
};
use crate::{
    error::Error,
    mvcc::{self, Measured},
    quotas::{self, Quota, Used},
};

/// Keys of random commands are single letters.
const PREFIXES: [&[u8]; 4] = [b"", b"a", b"b", b"f"];

fn command(rng: &mut ChaCha8Rng) -> Kind {
    let prefix = Bytes::from_static(PREFIXES.choose(rng).expect("there are some"));
    match rng.random_range(0..100) {
        0..4 => Kind::QuotaSet(entry::QuotaSet {
            prefix,
            keys: rng.random_range(0..6),
            bytes: rng.random_range(0..12),
            writes: 0,
            remove: rng.random_ratio(1, 8),
        }),
        4..8 => Kind::QuotaCount(entry::QuotaCount { prefix }),
        _ => random_command(rng),
    }
}

#[test]
fn quota_usage_matches_a_full_scan() {
    let (mut rejected, mut counted) = (0, 0);
    for seed in 0..200 {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let mut world = World::new(small());
        for step in 0..150 {
            let kind = command(&mut rng);
            let before = quotas::all(&world.view().view);
            let applied = world.apply(kind.clone());
            rejected += u32::from(applied.reply == Err(Error::PrefixFull));
            let view = world.view();
            for (prefix, Quota { limits, used, counted_to }) in quotas::all(&view.view) {
                if counted_to.is_some() {
                    assert_eq!(used, Used::default(), "so few keys are counted at once");
                    continue;
                }
                counted += 1;
                let Measured { keys, bytes, .. } = mvcc::measure(&view.view, &prefix, &prefix, usize::MAX);
                assert_eq!(used, Used { keys, bytes }, "seed {seed}, step {step}: {kind:?}, below {prefix:?}");
                let previous =
                    before.iter().find(|(other, previous)| *other == prefix && previous.counted_to.is_none());
                let Some((_, previous)) = previous.filter(|(_, previous)| previous.limits == limits) else { continue };
                for (now, previous, max) in
                    [(keys, previous.used.keys, limits.keys), (bytes, previous.used.bytes, limits.bytes)]
                {
                    assert!(
                        max == 0 || now <= max.max(previous),
                        "seed {seed}, step {step}: {kind:?} added to a full one"
                    );
                }
            }
        }
    }
    assert!(rejected > 300 && counted > 5_000, "{rejected} refused, {counted} looked at");
}

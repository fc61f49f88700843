//! Tests that the seek cache agrees with the store.

use conclave_storage::engine::{
    Batch, Engine, Family,
    testing::{Model, change, first, random_key},
};
use rand::SeedableRng;
use rand_chacha::ChaCha8Rng;

use super::small;

#[test]
fn seeks_match_the_model_in_old_and_new_views() {
    let temp = tempfile::tempdir().unwrap();
    for engine in [crate::open(&temp.path().join("kv"), &small()).unwrap(), Engine::memory()] {
        let (mut rng, mut model) = (ChaCha8Rng::seed_from_u64(23), Model::new());
        for round in 1..2_000 {
            let (before, held) = (Batch::new(engine.view()), model.clone());
            if round % 400 == 0 {
                model.clear();
                engine.replace(engine.replacement());
            } else {
                let mut batch = Batch::new(engine.view());
                change(&mut batch, &mut model, &mut rng);
                engine.write(batch);
            }
            for _ in 0..5 {
                let at = random_key(&mut rng);
                assert_eq!(before.first_from(Family::Count, &at), first(&held, &at), "{at:?} before round {round}");
                let now = Batch::new(engine.view()).first_from(Family::Count, &at);
                assert_eq!(now, first(&model, &at), "{at:?} in round {round}");
            }
        }
    }
}

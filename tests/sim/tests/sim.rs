//! Runs a few fixed simulator seeds. `make sim` runs others.

use conclave_sim::{
    Case, Counts, FIRST_SEED_WITH_SITUATION, FIRST_SEED_WITH_THEME, Options, Theme, World,
    situation::{Data, Origin},
    waits::{self, Operation, Role, Wait},
};

/// Simulated time per seed before faults stop.
const RUN_MS: u64 = 60_000;

/// Limits the search for the cases that the first seeds miss.
const MAX_SEEDS: u64 = 156;

/// Runs `seeds` seeds, and more while a case is not covered: any change of the code changes which seeds reach the rare ones.
/// The first `twice` seeds run twice, to check determinism.
fn cover_all_cases(seeds: u64, twice: u64, members: Option<usize>) {
    let mut all = Counts::default();
    for seed in 1..=MAX_SEEDS {
        if seed > seeds && all.missing(members == Some(1)).is_empty() {
            break;
        }
        let (counts, trace) = World::new(seed, members, false).run(RUN_MS);
        if seed <= twice {
            assert_eq!(World::new(seed, members, false).run(RUN_MS).1, trace, "seed {seed} is not deterministic");
        }
        all.add(&counts);
    }
    print!("{}", all.report());
    assert_eq!(all.missing(members == Some(1)), Vec::<&str>::new(), "these seeds must cover every case");
}

#[test]
fn single_member_seeds_pass_deterministically() {
    cover_all_cases(6, 2, Some(1));
}

#[test]
fn cluster_seeds_pass_deterministically() {
    cover_all_cases(12, 3, None);
}

#[test]
#[ignore = "long: 76 seeds"]
fn many_seeds_pass_deterministically() {
    cover_all_cases(24, 8, Some(1));
    cover_all_cases(52, 8, None);
}

/// All members lose power mid-batch, and of the unsynced data only the watermarks survive. A watermark covers only
/// earlier syncs, so no log is shorter than its watermark.
#[test]
fn a_cluster_recovers_when_all_members_lose_their_last_batch() {
    let mut all = Counts::default();
    for seed in 1..=6 {
        let quiet = World::new(seed, Some(3), false).options().healed();
        let options = Options { last_batches: true, fault_interval_ms: 400, think_ms: 30, clients: 6, ..quiet };
        all.add(&World::of(seed, options, false).run(RUN_MS).0);
    }
    assert!(all.last_batches_lost >= 10, "all members lost their last batch in {} power losses", all.last_batches_lost);
    assert!(all.acknowledged > 1_000, "{} writes were acknowledged", all.acknowledged);
}

/// Runs one seed with only the faults that `enable` turns on.
fn seed_with_faults(seed: u64, members: usize, enable: fn(Options) -> Options) -> Counts {
    let quiet = World::new(seed, Some(members), false).options().healed();
    let options = Options { fault_interval_ms: 3_000, think_ms: 200, clients: 4, alarms: false, users: false, ..quiet };
    World::of(seed, enable(options), false).run(RUN_MS).0
}

fn with_faults(members: usize, enable: fn(Options) -> Options) -> Counts {
    let mut all = Counts::default();
    for seed in 1..=4 {
        all.add(&seed_with_faults(seed, members, enable));
    }
    print!("{}", all.report());
    all
}

#[test]
fn members_restart_with_long_unapplied_logs_while_clients_read() {
    let all = with_faults(3, |quiet| Options { apply_stalls: true, changes: true, ..quiet });
    assert!(all.long_replays > 0 && all.replays_with_changes > 0);
    assert!(all.startup_reads > all.first_starts, "clients also read during restarts");
}

#[test]
fn an_emptied_member_with_its_original_flags_is_rejected() {
    assert!(with_faults(3, |quiet| Options { wipes: true, ..quiet }).emptied_rejected > 0);
    // Only some seeds grow the cluster and then empty the first member's disk before any other. Every run must be clean.
    let grown = |seed: u64| {
        seed_with_faults(seed, 1, |quiet| Options { wipes: true, changes: true, fault_interval_ms: 100, ..quiet })
    };
    assert!((1..=60).any(|seed| grown(seed).emptied_initial_members_rejected > 0));
}

#[test]
fn a_majority_starts_the_cluster_and_late_members_join_once() {
    for members in [3, 5] {
        let all = with_faults(members, |quiet| Options {
            late_members: true,
            wipes: true,
            crashes: true,
            partitions: true,
            fault_interval_ms: 1_500,
            ..quiet
        });
        assert!(all.late_starts > 0 && all.emptied_rejected > 0);
    }
}

/// Clients and watchers use every running member, so all invariants cover the replicas.
#[test]
fn read_replicas_serve_through_crashes_and_partitions() {
    let faults = |quiet| Options { changes: true, change_ms: 300, crashes: true, partitions: true, ..quiet };
    assert!((1..=60).any(|seed| seed_with_faults(seed, 3, faults).read_replicas_added > 0));
}

#[test]
fn one_full_disk_does_not_stop_writes() {
    let all = with_faults(3, |quiet| Options { full_disks: true, ..quiet });
    assert!(all.full_disk_exits > 0 && all.writes_beside_full_disk > 100);
    assert_eq!((all.alarms_raised, all.rejected_by_alarms), (0, 0));
}

#[test]
fn forced_recovery_is_rejected_beside_a_live_quorum() {
    assert!(with_faults(3, |quiet| Options { forced_recoveries: true, ..quiet }).forced_recoveries_rejected > 0);
}

#[test]
fn members_recover_from_corrupt_logs_and_stores() {
    let all = with_faults(3, |quiet| Options { crashes: true, corruption: true, fault_interval_ms: 1_500, ..quiet });
    assert!(all.logs_corrupted > 0 && all.stores_corrupted > 0);
    assert_eq!(all.recovered, all.logs_corrupted + all.stores_corrupted);
}

fn seeds_with(theme: Theme) -> impl Iterator<Item = u64> {
    (FIRST_SEED_WITH_THEME..).filter(move |seed| World::new(*seed, None, false).options().theme == Some(theme))
}

/// Runs seeds with a theme until all of the `required` counts are above zero. The first seed runs twice.
fn cover_theme<const N: usize>(theme: Theme, members: Option<usize>, required: fn(&Counts) -> [u64; N]) {
    let mut all = Counts::default();
    for seed in seeds_with(theme).take(20) {
        let run = || World::new(seed, members, false).run(RUN_MS);
        let (counts, trace) = run();
        assert!(all.runs > 0 || run().1 == trace, "seed {seed} is not deterministic");
        all.add(&counts);
        if !required(&all).contains(&0) {
            return;
        }
    }
    panic!("the seeds with {theme:?} miss a case:\n{}", all.report());
}

#[test]
fn a_majority_with_authentication_finds_itself_through_the_current_member_list() {
    cover_theme(Theme::Absences, None, |all| {
        [
            all.addresses_left,
            all.members_replaced,
            all.restarts_without_quorum,
            all.seeds_trusted,
            all.outsiders_refused,
        ]
    });
}

/// Such a member admits a leader that it does not know, and is refused there. Random faults would hide that, because
/// each loss of the leader also makes it ask its seeds.
#[test]
#[ignore = "long: dozens of seeds"]
fn a_member_that_missed_the_start_of_authentication_asks_its_seeds_although_it_hears_a_leader() {
    let without_faults = |seed| Case { seed, only: Some(Vec::new()), ..Case::default() }.world(false).run(RUN_MS).0;
    assert!(seeds_with(Theme::Absences).take(300).any(|seed| without_faults(seed).seeds_trusted_beside_leader > 0));
}

#[test]
fn a_member_that_is_restored_again_starts_no_second_history() {
    cover_theme(Theme::Restores, None, |all| [all.second_restores_rejected, all.emptied_initial_members_rejected]);
}

#[test]
fn members_compact_old_history_and_writes_resume() {
    cover_theme(Theme::Quota, Some(3), |all| [all.quota_compactions, all.quota_alarms_cleared]);
}

/// Only in such long runs do the faults go on while the members compact.
#[test]
#[ignore = "long: 12 seeds of more than ten simulated minutes"]
fn members_compact_old_history_under_faults() {
    let mut all = Counts::default();
    for seed in seeds_with(Theme::Quota).take(12) {
        all.add(&World::new(seed, None, false).run(10 * RUN_MS).0);
    }
    assert!(all.quota_compactions > 0 && all.quota_alarms_cleared > 0 && all.crashes > 0);
}

/// Runs `seeds` seeds, and more until all of the `required` counts are above zero. The first two run twice.
fn cover<const N: usize>(seeds: u64, options_of: fn(u64) -> Options, required: fn(&Counts) -> [u64; N]) {
    let mut all = Counts::default();
    for seed in 1..=seeds.max(10) {
        println!("seed {seed}");
        let run = || World::of(seed, options_of(seed), false).run(RUN_MS);
        let (counts, trace) = run();
        assert!(seed > 2 || run().1 == trace, "the run is not deterministic");
        all.add(&counts);
        if seed >= seeds && !required(&all).contains(&0) {
            return;
        }
    }
    panic!("the seeds miss a case:\n{}", all.report());
}

fn with_zookeeper(seeds: u64) {
    let options_of = |seed: u64| {
        let drawn = World::new(seed, None, false).options();
        // Without drift, the clients also check when their sessions expire.
        Options { zookeeper: true, drift: drawn.drift && seed.is_multiple_of(3), clients: 2, ..drawn }
    };
    cover(seeds, options_of, |all| {
        [
            all.zk_events,
            all.zk_events_missed,
            all.zk_writes_misordered,
            all.zk_sessions_resumed,
            all.zk_sessions_expired,
        ]
    });
}

#[test]
fn zookeeper_ordering_holds_under_faults() {
    with_zookeeper(3);
}

#[test]
#[ignore = "long: 110 seeds"]
fn zookeeper_ordering_holds_in_many_seeds() {
    with_zookeeper(110);
}

fn with_lock_sessions(seeds: std::ops::Range<u64>) {
    let mut all = Counts::default();
    for seed in seeds {
        println!("seed {seed}");
        let quiet = World::new(seed, Some(3), false).options().healed();
        let faults = Options { pauses: true, apply_stalls: true, loss: true, fault_interval_ms: 2_000, ..quiet };
        let options = Options { drift: false, recipes: false, zookeeper: false, clients: 1, think_ms: 500, ..faults };
        let (counts, trace) = World::of(seed, options, false).run(RUN_MS);
        assert_eq!(World::of(seed, options, false).run(RUN_MS).1, trace, "seed {seed} is not deterministic");
        all.add(&counts);
    }
    print!("{}", all.report());
    let Counts { locks_held, resumed_beside_paused, late_keys, shared_promises, promises_run_out, .. } = all;
    assert!(![locks_held, resumed_beside_paused, late_keys, shared_promises, promises_run_out].contains(&0));
}

#[test]
fn sessions_resume_while_their_old_streams_live_on_paused_members() {
    with_lock_sessions(1..4);
}

#[test]
#[ignore = "long: 100 seeds"]
fn lock_sessions_hold_in_many_seeds() {
    with_lock_sessions(4..104);
}

fn with_handovers(seeds: u64) {
    let options_of = |seed: u64| {
        let drawn = World::new(seed, Some(3), false).options();
        // Most faults keep the lock from changing hands, so half of the seeds have none.
        let faults = if seed.is_multiple_of(2) { drawn } else { drawn.healed() };
        Options { handovers: true, drift: false, recipes: false, zookeeper: false, clients: 1, think_ms: 500, ..faults }
    };
    cover(seeds, options_of, |all| {
        [all.handovers, all.handovers_overtaken, all.waiters_left, all.leave_requests_ignored]
    });
}

#[test]
fn handovers_stop_only_the_named_holder() {
    with_handovers(2);
}

#[test]
#[ignore = "long: 100 seeds"]
fn handovers_hold_in_many_seeds() {
    with_handovers(100);
}

fn with_recipes(seeds: u64) {
    let options_of = |seed: u64| Options { recipes: true, drift: false, ..World::new(seed, None, false).options() };
    cover(seeds, options_of, |all| {
        [all.jobs_repeated, all.records_repeated, all.shards_gained, all.fenced, all.commits_recovered, all.times_run]
    });
}

#[test]
fn recipes_hold_through_pauses_and_partitions() {
    with_recipes(1);
}

#[test]
#[ignore = "long: 108 seeds"]
fn recipes_hold_in_many_seeds() {
    with_recipes(108);
}

fn in_situations(seeds: impl IntoIterator<Item = u64>) -> Counts {
    let mut all = Counts::default();
    for seed in seeds {
        let world = World::new(seed, None, false);
        println!("seed {seed}: {}", world.options().situation.expect("the seed draws a situation"));
        all.add(&world.run(RUN_MS).0);
    }
    all
}

/// These seeds add a member late, which needs thousands of entries in small batches from a slow disk.
#[test]
#[ignore = "long: five simulated minutes per seed"]
fn late_members_catch_up_on_a_long_log() {
    for seed in [1_798_626_236_064, 1_798_626_236_065] {
        let world = World::new(seed, None, false);
        assert!(world.options().evict_applied && !world.options().log_cuts, "seed {seed} draws other options");
        assert!(world.run(5 * RUN_MS).0.acknowledged > 0);
    }
}

/// In this seed, a second voter joins after the faults end, and needs longer for the log than a lease lasts.
#[test]
#[ignore = "long: two simulated minutes"]
fn leases_expire_once_a_new_voter_has_caught_up() {
    let world = World::new(1_798_743_124, None, false);
    assert!(world.options().evict_applied && !world.options().log_cuts, "the seed draws other options");
    assert!(world.run(2 * RUN_MS).0.acknowledged > 0);
}

#[test]
fn saved_seeds_draw_no_situation() {
    assert_eq!(World::new(FIRST_SEED_WITH_SITUATION - 1, None, false).options().situation, None);
}

#[test]
fn clusters_with_a_past_keep_the_invariants() {
    let first_seed_with = |origin| {
        let fits = |seed: &u64| {
            let situation = World::new(*seed, None, false).options().situation;
            situation.is_some_and(|situation| situation.origin == origin && situation.data != Data::Keys)
        };
        (FIRST_SEED_WITH_SITUATION..).take(1_000).find(fits).expect("a seed draws this origin")
    };

    let origins = [Origin::Restored, Origin::Recovered, Origin::Upgraded, Origin::Replaced];
    let all = in_situations(origins.map(first_seed_with));
    assert_eq!(all.rebootstraps, 2);
    assert!(all.acknowledged > 0 && all.essential_writes > 0);
}

#[test]
#[ignore = "long: 100 seeds"]
fn seeds_reach_their_situations() {
    let Counts { founders_replaced, read_replicas_added, upgrades, rejected_by_alarms, .. } =
        in_situations((FIRST_SEED_WITH_SITUATION..).take(100));
    assert!(![founders_replaced, read_replicas_added, upgrades, rejected_by_alarms].contains(&0));
}

/// A count that falls fails too, so that the page never allows more than is needed.
#[test]
fn calls_wait_for_the_documented_round_trips_and_syncs() {
    let change = |is_on_one_member, writes_completed| Operation::ChangeOfHolder { is_on_one_member, writes_completed };
    let rows = [
        ("Put", Operation::Put),
        ("Linearizable get", Operation::LinearizableGet),
        ("Free lock", Operation::FreeLock),
        ("Change of holder", change(true, false)),
        ("The same, with `writes_completed`", change(true, true)),
        ("The same, from another follower", change(false, true)),
        ("etcd's mutex: a delete and two gets", Operation::ChangeOfEtcdHolder),
    ];
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/internals/testing.md");
    let page = std::fs::read_to_string(page).expect("the page exists");

    for seed in 1..=3 {
        let lines = rows.map(|(label, operation)| {
            let [round_trips, syncs] = [Wait::RoundTrip, Wait::Sync].map(|wait| {
                [Role::Leader, Role::Follower].map(|role| waits::count(wait, operation, role, seed).to_string())
            });
            format!("| {label} | {} | {} |\n", round_trips.join("; "), syncs.join("; "))
        });
        let table = lines.concat();
        assert!(page.contains(&table), "seed {seed} has other counts than docs/internals/testing.md:\n{table}");
    }
}

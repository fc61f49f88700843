//! Tests the client recipes against Conclave and etcd, through a link that injects failures.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod barriers;
mod checks;
mod client_api;
mod committing;
mod configuring;
mod counting;
mod link;
mod locking;
mod queues;
mod quotas;
mod settings;
mod sharing;
mod steps;
mod stuck;
mod workers;

use std::{future::Future, process::Command, time::Duration};

use conclave_client::{Client, Options, Session, SessionOptions};
use conclave_tests::process::{Kind, Server, conclavectl, run_to_end};
use conclave_wire::etcdserverpb::{
    CompactionRequest, LeaseRevokeRequest, PutRequest, kv_client::KvClient, lease_client::LeaseClient,
};
use futures::future::{LocalBoxFuture, select_all};
use link::Link;

/// A wait this long counts as a hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// A server, and the name that a test uses for its keys.
struct Store {
    _server: Server,
    endpoint: String,
    link: Link,
    client: Client,
    name: String,
}

impl Store {
    async fn begin(kind: Kind) -> Self {
        let flags = vec!["--bcrypt-cost=4".to_owned()];
        let server = Server::start(kind, &conclave_tests::process::Options { flags, ..Default::default() }).unwrap();
        let endpoint = server.url();
        let link = Link::to(&endpoint).await;
        let client = Options::new([link.endpoint.clone()]).connect().await.unwrap();
        Self { _server: server, endpoint, link, client, name: "recipes".to_owned() }
    }

    /// Returns another client on the same link.
    async fn client(&self) -> Client {
        Options::new([self.link.endpoint.clone()]).connect().await.unwrap()
    }

    /// Returns a session that detects revocation within 3 s and survives a 5 s stall.
    async fn session(&self) -> Session {
        let (ttl, grace) = (Duration::from_secs(9), Duration::from_secs(6));
        Session::begin(&self.client, SessionOptions { ttl, grace, delay: Duration::ZERO }).await.unwrap()
    }

    /// Returns a session whose timeouts are long enough for any busy machine.
    async fn long_session(&self) -> Session {
        Session::begin(
            &self.client,
            SessionOptions { ttl: HANG_TIMEOUT, grace: HANG_TIMEOUT / 2, delay: Duration::ZERO },
        )
        .await
        .unwrap()
    }

    /// Runs a `conclavectl` shell line and returns its output or error.
    async fn ctl(&self, line: &str) -> Result<String, String> {
        let mut shell = Command::new("bash");
        shell.arg("-c").arg(format!("\"$0\" --endpoints={} {line}", self.endpoint)).arg(conclavectl().unwrap());
        let ended = tokio::task::spawn_blocking(|| run_to_end(shell)).await.unwrap().unwrap();
        if ended.status.success() { Ok(ended.stdout) } else { Err(ended.stderr) }
    }

    /// Revokes a session's lease without involving its holder, as an expiry would.
    async fn end(&self, session: &Session) {
        let mut leases = LeaseClient::connect(self.endpoint.clone()).await.unwrap();
        leases.lease_revoke(LeaseRevokeRequest { id: session.id() }).await.unwrap();
    }

    /// Puts directly, bypassing the link. Returns the revision.
    async fn put_directly(&self, key: &str, value: &str) -> i64 {
        let mut kvs = KvClient::connect(self.endpoint.clone()).await.unwrap();
        let put = PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() };
        kvs.put(put).await.unwrap().into_inner().header.unwrap().revision
    }

    /// Compacts all history, bypassing the link.
    async fn compact(&self) {
        let revision = self.put_directly("other", "").await;
        let mut kvs = KvClient::connect(self.endpoint.clone()).await.unwrap();
        kvs.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    }
}

async fn with_timeout<T>(description: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(HANG_TIMEOUT, future).await.unwrap_or_else(|_| panic!("timed out waiting for {description}"))
}

/// Awaits `wanted` while polling `others`, none of which may complete.
async fn drive<T>(others: &mut [LocalBoxFuture<'_, ()>], wanted: impl Future<Output = T>) -> T {
    tokio::select! {
        done = with_timeout("progress of the background tasks", wanted) => done,
        ((), which, _) = select_all(others) => panic!("background task {which} ended"),
    }
}

/// Runs every recipe with Conclave's extensions and with the plain etcd API.
macro_rules! recipes {
    ($($module:ident::$name:ident,)*) => {
        mod on_conclave {
            $(#[tokio::test]
            async fn $name() {
                crate::recipes::$module::$name(crate::recipes::Store::begin(crate::recipes::Kind::Conclave).await).await;
            })*
        }
        mod on_etcd {
            $(#[tokio::test]
            #[ignore = "needs etcd"]
            async fn $name() {
                crate::recipes::$module::$name(crate::recipes::Store::begin(crate::recipes::Kind::Etcd).await).await;
            })*
        }
    };
}

recipes! {
    client_api::a_namespace_hides_other_keys,
    client_api::watch_options_survive_a_reconnect,
    client_api::users_and_roles_are_managed,
    client_api::storage_and_members_are_managed,
    client_api::undeclared_recipes_reject_new_nested_names,
    locking::a_late_acquire_neither_removes_nor_leaks_a_key,
    locking::guards_notice_a_forced_release,
    locking::a_latch_leads_again_after_losing_its_session,
    locking::a_latch_campaigns_again_after_a_nospace_alarm,
    locking::an_observer_sees_a_successor_that_queued_before_a_proclamation,
    locking::transactions_and_leases,
    locking::nested_names_do_not_collide,
    locking::a_registration_restores_its_key,
    checks::blocked_work_sees_a_deleted_shard_or_claim,
    checks::a_wait_ends_without_its_timer,
    configuring::all_instances_see_a_written_value,
    configuring::invalid_external_writes_are_rejected,
    configuring::earlier_versions_can_be_restored,
    configuring::a_staged_value_reaches_some_instances_first,
    configuring::a_reconnected_reader_gets_the_current_value,
    counting::concurrent_additions_are_all_counted,
    counting::an_addition_with_a_lost_response_applies_once,
    counting::counting_resumes_after_a_disconnect,
    counting::a_delayed_duplicate_addition_is_ignored,
    counting::a_deleted_counter_restarts,
    counting::a_counter_needs_only_its_own_keys,
    counting::sequence_numbers_are_unique,
    barriers::a_gate_blocks_until_opened,
    barriers::a_latch_counts_each_part_once,
    barriers::rounds_begin_and_end_together,
    barriers::a_round_does_not_wait_for_a_dead_participant,
    barriers::a_waiter_is_notified_of_its_lost_session,
    barriers::several_locks_in_any_order_do_not_block_each_other,
    queues::jobs_follow_priority_order_and_delay,
    queues::a_queue_enforces_its_limits,
    queues::only_the_poison_job_becomes_a_dead_letter,
    queues::a_slow_worker_loses_its_job,
    queues::all_claims_of_a_dead_worker_are_requeued,
    queues::an_empty_queue_costs_nothing,
    queues::a_group_consumes_in_order_with_minimal_rebalancing,
    queues::a_topic_keeps_all_records_for_its_first_group,
    queues::a_group_that_has_only_joined_holds_back_producers,
    queues::a_consumer_overtaken_by_retention_is_notified,
    workers::ten_times_the_workers_cost_at_most_twice_the_requests,
    workers::a_claim_returns_small_bodies_without_another_read,
    workers::workers_with_different_batch_sizes_keep_the_order,
    workers::a_stuck_or_cancelled_waiter_keeps_no_job_waiting,
    workers::a_waiter_that_loses_its_place_returns_to_the_line,
    workers::running_clients_follow_the_limits_of_a_queue,
    workers::a_program_handles_each_record_at_least_once,
    committing::a_commit_is_atomic_with_a_fault_at_each_step,
    committing::a_recovery_may_crash_at_each_step,
    committing::a_blocked_transaction_is_reported,
    committing::the_timeout_rule_is_safe_only_without_a_partition,
    committing::a_saga_resumes_after_a_crash_at_each_step,
    stuck::a_failed_participant_stops_only_its_own_transactions,
    stuck::a_silent_participant_delays_no_other_recovery,
    stuck::blocked_sagas_delay_no_other_recovery,
    stuck::a_cancelled_call_fails_no_other,
    stuck::a_running_step_is_shown_with_its_last_error,
    stuck::a_new_retention_applies_to_later_outcomes,
    settings::a_new_rate_applies_to_open_limiters_and_keeps_the_permits_in_use,
    settings::a_lower_burst_leaves_no_debt_but_alternating_creates_no_permits,
    settings::a_waiter_follows_a_corrected_rate,
    settings::cancelled_waiters_delay_nobody,
    settings::a_changed_schedule_misses_nothing_and_reaches_the_leader,
    settings::commands_keep_the_settings_that_they_do_not_name,
    sharing::shards_move_after_their_owner_releases_them,
    sharing::a_ring_moves_by_plan_and_caches_follow,
    sharing::stm_retries_according_to_its_isolation_level,
    sharing::clients_share_one_rate_limit,
    sharing::all_recipes_work_from_the_command_line,
    sharing::changing_a_limit_of_a_topic_deletes_no_other_records,
    sharing::key_layouts_match_the_documentation,
}

//! Tests the client recipes against Conclave and etcd, through a link that injects failures.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod committing;
mod configuring;
mod counting;
mod link;
mod locking;
mod meeting;
mod sharing;
mod steps;
mod working;

use std::{future::Future, process::Command, time::Duration};

use conclave_client::{Client, Options, Session, SessionOptions};
use conclave_proto::etcdserverpb::{
    CompactionRequest, LeaseRevokeRequest, PutRequest, kv_client::KvClient, lease_client::LeaseClient,
};
use conclave_tests::process::{Kind, Server, conclavectl, run_to_end};
use futures::future::{LocalBoxFuture, select_all};
use link::Link;

/// A wait this long counts as a hang.
const FOR_EVER: Duration = Duration::from_secs(60);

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
        let server = Server::start(kind, &conclave_tests::process::Options::default()).unwrap();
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
    async fn lasting(&self) -> Session {
        Session::begin(&self.client, SessionOptions { ttl: FOR_EVER, grace: FOR_EVER / 2, delay: Duration::ZERO })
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

async fn soon<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(FOR_EVER, future).await.unwrap_or_else(|_| panic!("timed out waiting for {what}"))
}

/// Awaits `wanted` while polling `others`, none of which may complete.
async fn drive<T>(others: &mut [LocalBoxFuture<'_, ()>], wanted: impl Future<Output = T>) -> T {
    tokio::select! {
        done = soon("progress of the background tasks", wanted) => done,
        ((), which, _) = select_all(others) => panic!("background task {which} ended"),
    }
}

/// `make queues` runs a million jobs.
#[test]
fn killed_workers_lose_no_job() {
    let mut program = Command::new(env!("CARGO_BIN_EXE_queues"));
    program.args(["--jobs=5000", "--batch=16"]).env("CONCLAVE_BIN", Kind::Conclave.program().unwrap());
    assert!(program.status().unwrap().success());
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
            async fn $name() {
                crate::recipes::$module::$name(crate::recipes::Store::begin(crate::recipes::Kind::Etcd).await).await;
            })*
        }
    };
}

recipes! {
    locking::a_late_acquire_neither_removes_nor_leaks_a_key,
    locking::guards_notice_a_forced_release,
    locking::a_latch_leads_again_after_losing_its_session,
    locking::an_observer_sees_a_successor_that_queued_before_a_proclamation,
    locking::transactions_and_leases,
    locking::nested_names_do_not_collide,
    locking::a_registration_restores_its_key,
    configuring::all_have_what_was_written,
    configuring::what_other_tools_write_wrongly_is_not_taken,
    configuring::former_versions_come_back,
    configuring::some_have_the_next_value_before_others,
    configuring::who_was_away_reads_what_stands_now,
    counting::many_count_at_once,
    counting::additions_whose_answer_is_lost_are_done_once,
    counting::counting_goes_on_when_the_server_was_away,
    counting::additions_that_come_late_are_not_done,
    counting::a_counter_that_was_deleted_begins_anew,
    counting::numbers_are_told_once,
    meeting::a_gate_lets_nobody_go_before_it_is_open,
    meeting::a_latch_counts_each_part_once,
    meeting::rounds_begin_and_end_together,
    meeting::who_dies_in_a_round_is_not_waited_for,
    meeting::who_dies_while_it_waits_is_told,
    meeting::several_locks_in_any_order_do_not_block_each_other,
    working::jobs_come_by_priority_order_and_time,
    working::a_queue_refuses_what_does_not_fit,
    working::poison_ends_as_a_dead_letter_and_alone,
    working::a_slow_worker_loses_its_job,
    working::all_claims_of_a_dead_worker_come_back,
    working::an_empty_queue_costs_nothing,
    working::a_group_handles_all_in_order_and_moves_little,
    working::who_is_overtaken_by_retention_is_told,
    committing::all_or_none_with_a_fault_at_each_step,
    committing::a_recovery_may_crash_at_each_step,
    committing::what_is_blocked_says_so,
    committing::the_time_out_rule_is_right_unless_they_are_cut_apart,
    committing::a_saga_goes_on_after_a_crash_at_each_step,
    sharing::shards_move_when_their_owner_has_let_go,
    sharing::a_ring_moves_by_plan_and_caches_follow,
    sharing::stm_runs_again_as_its_isolation_says,
    sharing::many_share_one_rate,
    sharing::all_by_the_command_line,
    sharing::keys_are_as_their_page_says,
}

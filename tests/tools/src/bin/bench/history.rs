//! Measures requests on a store that has history and is five times the size of the block cache.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_tests::{
    client::{Client, in_time},
    process::{Kind, Options, Server},
};
use conclave_wire::{
    authpb,
    etcdserverpb::{self as pb, range_request::SortOrder},
};
use tokio::runtime::Runtime;

use super::{
    LARGE_QUOTA, Plan,
    collection::{Collection, concurrently, put},
    cpu,
    goals::snapshot_save_ms,
    nearly_full,
    page::{Goal, Page, interleaved},
    sample::{Target, idle_cpu, load, measure},
    store::on_disk,
};

// Together 590 MB. The default block cache has 117 MB.
const LEASES: Collection = Collection { name: "leases", keys: 20_000, value_bytes: 500, versions: 7 };
const OBJECTS: Collection = Collection { name: "objects", keys: 60_000, value_bytes: 2_000, versions: 3 };
const PODS: Collection = Collection { name: "pods", keys: 13_000, value_bytes: 6_000, versions: 2 };
const COLLECTIONS: [Collection; 3] = [LEASES, OBJECTS, PODS];

#[derive(Clone, Copy)]
enum Work {
    /// As in Kubernetes, whose revision is seconds old.
    RecentList,
    OldList,
    OldCount,
    FirstCount,
    KeysOnly,
    LastKey,
    ResumedWatch,
}

/// Each row's name, work, index in [`COLLECTIONS`] and goal.
const READS: [(&str, Work, usize, Option<f64>); 10] = [
    ("old paged list, 1% changed, 500 B", Work::RecentList, 0, Some(1.0)),
    ("old paged list, 1% changed, 2 KB", Work::RecentList, 1, Some(1.0)),
    ("old paged list, all changed, 500 B", Work::OldList, 0, None),
    ("old paged list, all changed, 2 KB", Work::OldList, 1, None),
    ("count at an old revision, 500 B", Work::OldCount, 0, Some(2.0)),
    ("count at an old revision, 2 KB", Work::OldCount, 1, Some(2.0)),
    ("first count of 1% of the keys, 2 KB", Work::FirstCount, 1, Some(2.0)),
    ("keys-only list, 2 KB", Work::KeysOnly, 1, Some(1.0)),
    ("last key of a range, 6 KB", Work::LastKey, 2, Some(0.1)),
    ("resuming a watch of one key, 6 KB", Work::ResumedWatch, 2, Some(1.0)),
];
const KUBERNETES: &str = "modelled Kubernetes, 5,000 nodes";
const PERMISSIONS: &str = "put by a user with 1,000 permissions";
const DISK: &str = "disk space with values like JSON";
const IDLE: &str = "idle member";
const SNAPSHOT: &str = "`etcdctl snapshot save`";
const NEARLY_FULL: &str = "three compactions of a nearly full store";

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let mut page = Page::against_etcd()?;
    if READS
        .iter()
        .map(|(name, ..)| *name)
        .chain([DISK, IDLE, SNAPSHOT, KUBERNETES, PERMISSIONS])
        .any(|name| plan.has(name))
    {
        on_large_stores(plan, &runtime, &mut page)?;
    }
    if plan.has(NEARLY_FULL) {
        let [ours, theirs] = [Kind::Conclave, Kind::Etcd].map(nearly_full::written_mb);
        let (ours, theirs) = runtime.block_on(futures::future::try_join(ours, theirs))?;
        page.measurement_with_goal(&format!("{NEARLY_FULL}: MB written"), Some(1.0), [vec![ours], vec![theirs]]);
    }
    Ok(page)
}

fn on_large_stores(plan: &Plan, runtime: &Runtime, page: &mut Page) -> Result<()> {
    let fill = |kind| runtime.block_on(Store::fill(kind, plan.shrink));
    let mut stores = [fill(Kind::Conclave)?, fill(Kind::Etcd)?];
    stores.iter().try_for_each(Store::settle)?;

    if plan.has(DISK) {
        let used_mb = |side: usize| anyhow::Ok(vec![on_disk(&stores[side].server.data_dir)? as f64 / 1e6]);
        page.measurement_with_goal(&format!("{DISK}, MB"), Some(1.0), [used_mb(0)?, used_mb(1)?]);
    }

    for (name, work, collection, goal) in READS.into_iter().filter(|(name, ..)| plan.has(name)) {
        let mut read = |side: usize| runtime.block_on(stores[side].read_ms(work, collection));
        // The first round is a warm-up.
        interleaved(1, &mut read)?;
        page.measurement_with_goal(&format!("{name}: CPU, ms"), goal, interleaved(plan.rounds, read)?);
    }

    if plan.has(IDLE) {
        stores.iter().try_for_each(Store::settle)?;
        let targets = stores.each_ref().map(|store| Target::of(&store.server));
        let costs = runtime.block_on(idle_cpu(&targets, plan.seconds))?;
        page.measurement_with_goal(&format!("{IDLE}: CPU, ms/s"), Some(0.7), costs);
    }

    if plan.has(SNAPSHOT) {
        let times = interleaved(plan.rounds, |side| snapshot_save_ms(&stores[side].server))?;
        page.measurement_with_goal(&format!("{SNAPSHOT}: time, ms"), Some(1.0), times);
    }

    if plan.has(KUBERNETES) {
        let cluster = load("kubernetes", 64, (5_000 / plan.shrink).max(100), 2_048);
        let sample = |store: &Store, seconds| measure(&Target::of(&store.server), cluster, None, seconds);
        // The first run creates the objects. Writing those out must not be charged to the updates.
        stores.iter().try_for_each(|store| sample(store, 1).and_then(|_| store.settle()))?;
        rustix::fs::sync();
        // A shorter sample could fall between two flushes.
        let samples = interleaved(plan.rounds, |side| sample(&stores[side], 4 * plan.seconds))?;
        page.row(KUBERNETES, &[Goal::CpuAtMost(0.5)], samples)?;
    }

    if plan.has(PERMISSIONS) {
        stores.iter_mut().try_for_each(|store| runtime.block_on(store.log_in_with_permissions()))?;
        let costs = interleaved(plan.rounds, |side| runtime.block_on(stores[side].put_us()))?;
        page.measurement_with_goal(&format!("{PERMISSIONS}: CPU, µs"), Some(0.4), costs);
    }
    Ok(())
}

struct Store {
    server: Server,
    client: Client,
    shrink: u32,
    /// For each collection, the revision at which all its keys had their first version.
    first_revisions: Vec<i64>,
    /// The revision before the last change, which was to 1% of each collection's keys.
    recent_revision: i64,
    /// Each read uses another revision or range, so that none can reuse an earlier result.
    reads: u32,
}

impl Store {
    async fn fill(kind: Kind, shrink: u32) -> Result<Self> {
        let server = Server::start(kind, &Options { flags: vec![LARGE_QUOTA.to_owned()], ..Options::default() })?;
        let mut client = Client::connect(&server.url()).await?;
        let mut first_revisions = Vec::new();
        for collection in COLLECTIONS {
            first_revisions.push(collection.write(&mut client, shrink, 0).await?);
            for version in 1..collection.versions {
                collection.write(&mut client, shrink, version).await?;
            }
        }
        // This also leaves room for every read to use its own revision.
        let mut recent_revision = 0;
        for _ in 0..MAX_REVISION_OFFSET {
            let response = client.kv.put(put("marker".into(), Bytes::new())).await?.into_inner();
            recent_revision = response.header.context("no header")?.revision;
        }
        for collection in COLLECTIONS {
            collection.write_every(100, &mut client, shrink, collection.versions).await?;
        }
        Ok(Self { server, client, shrink, first_revisions, recent_revision, reads: 0 })
    }

    fn settle(&self) -> Result<()> {
        cpu::wait_until_idle(self.server.pid(), Duration::from_secs(1))
    }

    async fn read_ms(&mut self, work: Work, index: usize) -> Result<f64> {
        self.reads += 1;
        let collection = COLLECTIONS[index];
        let keys = collection.keys / self.shrink;
        let offset = i64::from(self.reads % MAX_REVISION_OFFSET);
        let revision = match work {
            Work::RecentList => self.recent_revision - offset,
            _ => self.first_revisions[index] + offset,
        };
        let all = collection.range(0, keys + self.reads);

        let before = cpu::threads_us(self.server.pid(), "")?;
        let mut requests = 1;
        match work {
            Work::RecentList | Work::OldList => {
                self.list(pb::RangeRequest { revision, limit: 500, ..all }, keys).await?
            }
            Work::OldCount => self.count(pb::RangeRequest { revision, count_only: true, ..all }, keys).await?,
            Work::FirstCount => {
                requests = 50;
                for request in 0..requests {
                    let first = request * keys / 60 + self.reads % 50;
                    let part = collection.range(first, first + keys / 100);
                    self.count(pb::RangeRequest { count_only: true, ..part }, keys / 100).await?;
                }
            }
            Work::KeysOnly => self.list(pb::RangeRequest { keys_only: true, ..all }, keys).await?,
            Work::LastKey => {
                self.count(pb::RangeRequest { limit: 1, sort_order: SortOrder::Descend.into(), ..all }, keys).await?;
            }
            Work::ResumedWatch => self.watch_marker(self.first_revisions[index]).await?,
        }
        Ok((cpu::threads_us(self.server.pid(), "")? - before) / 1e3 / f64::from(requests))
    }

    async fn count(&mut self, request: pb::RangeRequest, expected: u32) -> Result<()> {
        let count = self.client.kv.range(request).await?.into_inner().count;
        ensure!(count == i64::from(expected), "counted {count} keys instead of {expected}");
        Ok(())
    }

    async fn list(&mut self, mut request: pb::RangeRequest, expected: u32) -> Result<()> {
        let mut keys = 0;
        loop {
            let page = self.client.kv.range(request.clone()).await?.into_inner();
            keys += page.kvs.len();
            let Some(last) = page.kvs.last().filter(|_| page.more) else { break };
            request.key = [&last.key[..], &[0]].concat().into();
        }
        ensure!(keys == expected as usize, "listed {keys} keys instead of {expected}");
        Ok(())
    }

    async fn watch_marker(&self, start_revision: i64) -> Result<()> {
        let (requests, mut responses) = self.client.watch_stream();
        let create = pb::WatchCreateRequest { key: "marker".into(), start_revision, ..Default::default() };
        let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
        requests.send(pb::WatchRequest { request_union }).await?;
        while in_time("event", responses.message()).await??.context("the watch ended")?.events.is_empty() {}
        Ok(())
    }

    async fn log_in_with_permissions(&mut self) -> Result<()> {
        let auth = &mut self.client.auth;
        for name in ["root", "team"] {
            let user = pb::AuthUserAddRequest { name: name.into(), password: "secret".into(), ..Default::default() };
            auth.user_add(user).await?;
            auth.role_add(pb::AuthRoleAddRequest { name: name.into() }).await?;
            auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: name.into(), role: name.into() }).await?;
        }
        for number in 0..1_000 / self.shrink {
            let perm = Some(authpb::Permission {
                perm_type: authpb::permission::Type::Readwrite.into(),
                key: format!("/teams/{number}/").into(),
                range_end: format!("/teams/{number}0").into(),
            });
            auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest { name: "team".into(), perm }).await?;
        }
        auth.auth_enable(pb::AuthEnableRequest {}).await?;
        self.client = Client::connect(&format!("http://team:secret@{}", self.server.client)).await?;
        self.settle()
    }

    async fn put_us(&self) -> Result<f64> {
        let count = 5_000 / self.shrink;
        let before = cpu::threads_us(self.server.pid(), "")?;
        let send = |_| async { self.client.kv.clone().put(put("/teams/0/key".into(), "v".into())).await };
        concurrently((0..count).map(send), 64).await?;
        Ok((cpu::threads_us(self.server.pid(), "")? - before) / f64::from(count))
    }
}

/// The most revisions by which an old read is newer than the first version of its keys.
const MAX_REVISION_OFFSET: u32 = 32;

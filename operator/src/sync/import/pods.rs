//! Finds the running Pod that has an address.
//!
//! A namespace's Pods are watched only while one of its Services imports, and its imports share the watch. Of each Pod,
//! only its name, UID, node and addresses are kept.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    pin::pin,
    sync::{Arc, Weak},
    time::Duration,
};

use conclave_client::Backoff;
use futures::{Stream, StreamExt};
use k8s_openapi::api::core::v1::{self as core, PodIP};
use kube::{
    Api, ResourceExt,
    api::{ApiResource, Object},
    runtime::watcher::{self, Event, watcher},
};
use serde::Deserialize;
use tokio::{
    sync::{Mutex, Semaphore, broadcast, watch},
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::sync::{
    scope::{PAGE_SIZE, WATCH_TIMEOUT_S},
    slice::Pod,
    term::REQUEST_TIMEOUT,
};

/// The limit on namespaces that are listed at once, which bounds the memory for their pages.
const LISTINGS: usize = 4;
/// An import that falls further behind checks all its endpoints.
const MAX_UNREAD_CHANGES: usize = 256;
/// How long an import waits for the first list, which saves writing its slices twice.
const FIRST_LIST_WAIT: Duration = Duration::from_secs(2);
const RETRY_WHEN_FORBIDDEN: Duration = Duration::from_secs(10);

type ListedPod = Object<Spec, Status>;

#[derive(Clone, Debug, Deserialize)]
struct Spec {
    #[serde(default, rename = "nodeName")]
    node: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
struct Status {
    #[serde(default, rename = "podIPs")]
    ips: Vec<PodIP>,
}

/// A namespace's running Pods. After an error, the last list stays in use.
#[derive(Default)]
pub(super) enum Pods {
    #[default]
    Unlisted,
    Forbidden,
    Listed(Index),
}

#[derive(Default)]
pub(super) struct Index {
    /// The addresses of each Pod, by its name.
    addresses: BTreeMap<String, Vec<IpAddr>>,
    /// Pods on the host's network share an address.
    holders: BTreeMap<IpAddr, Vec<Arc<Pod>>>,
}

impl Index {
    pub(super) fn sole_holder(&self, ip: IpAddr) -> Option<&Arc<Pod>> {
        match self.holders.get(&ip)?.as_slice() {
            [pod] => Some(pod),
            _ => None,
        }
    }

    /// Returns the addresses that the Pod had before, and those that it has now.
    fn insert(&mut self, listed: &ListedPod) -> Vec<IpAddr> {
        let name = listed.name_any();
        let mut affected = self.remove(&name);

        let ips = listed.status.iter().flat_map(|status| &status.ips);
        let ips: Vec<IpAddr> = ips.filter_map(|address| address.ip.parse().ok()).collect();
        let uid = listed.uid().unwrap_or_default();
        let pod = Arc::new(Pod { name: name.clone(), uid, node: listed.spec.node.clone() });
        for ip in &ips {
            self.holders.entry(*ip).or_default().push(Arc::clone(&pod));
        }

        affected.extend(&ips);
        self.addresses.insert(name, ips);
        affected
    }

    /// Returns the addresses that the Pod had.
    fn remove(&mut self, name: &str) -> Vec<IpAddr> {
        let ips = self.addresses.remove(name).unwrap_or_default();
        for ip in &ips {
            let holders = self.holders.entry(*ip).or_default();
            holders.retain(|pod| pod.name != name);
            if holders.is_empty() {
                self.holders.remove(ip);
            }
        }
        ips
    }
}

/// Says which addresses may have another Pod than before.
#[derive(Clone, Copy)]
pub(super) enum Change {
    One(IpAddr),
    All,
}

/// The watches of one term.
pub(in crate::sync) struct PodWatches {
    by_namespace: Mutex<BTreeMap<String, Weak<PodWatch>>>,
    listings: Arc<Semaphore>,
}

impl Default for PodWatches {
    fn default() -> Self {
        Self { by_namespace: Mutex::default(), listings: Arc::new(Semaphore::new(LISTINGS)) }
    }
}

impl PodWatches {
    /// Returns the namespace's watch, which it starts if no other import has.
    pub(super) async fn share(&self, kubernetes: &kube::Client, namespace: &str) -> Arc<PodWatch> {
        let mut watches = self.by_namespace.lock().await;
        if let Some(watch) = watches.get(namespace).and_then(Weak::upgrade) {
            return watch;
        }

        let follower = Follower {
            api: Api::namespaced_with(kubernetes.clone(), namespace, &ApiResource::erase::<core::Pod>(&())),
            listings: Arc::clone(&self.listings),
            pods: watch::Sender::default(),
            changes: broadcast::Sender::new(MAX_UNREAD_CHANGES),
        };
        let (pods, changes) = (follower.pods.subscribe(), follower.changes.clone());
        let mut task = JoinSet::new();
        task.spawn(follower.run());

        let watch = Arc::new(PodWatch { pods, changes, _task: task });
        watches.retain(|_, watch| watch.strong_count() > 0);
        watches.insert(namespace.to_owned(), Arc::downgrade(&watch));
        watch
    }
}

/// Follows the Pods of one namespace until it is dropped.
pub(super) struct PodWatch {
    pub(super) pods: watch::Receiver<Pods>,
    changes: broadcast::Sender<Change>,
    _task: JoinSet<()>,
}

impl PodWatch {
    /// Waits briefly for the first list, and returns all later changes.
    pub(super) async fn subscribe(&self) -> Changes {
        let mut pods = self.pods.clone();
        _ = timeout(FIRST_LIST_WAIT, pods.wait_for(|pods| !matches!(pods, Pods::Unlisted))).await;
        Changes(self.changes.subscribe())
    }
}

pub(super) struct Changes(broadcast::Receiver<Change>);

impl Changes {
    /// Waits for a change that may concern an address in use. It is cancel safe.
    pub(super) async fn next(&mut self, is_in_use: impl Fn(IpAddr) -> bool) -> Change {
        loop {
            match self.0.recv().await {
                Ok(Change::One(ip)) if !is_in_use(ip) => {}
                Ok(change) => return change,
                Err(_) => return Change::All,
            }
        }
    }
}

struct Follower {
    api: Api<ListedPod>,
    listings: Arc<Semaphore>,
    pods: watch::Sender<Pods>,
    changes: broadcast::Sender<Change>,
}

impl Follower {
    /// Never returns.
    async fn run(self) {
        let path = self.api.resource_url();
        let mut backoff = Backoff::default();
        loop {
            match Box::pin(self.follow()).await {
                Err(watcher::Error::InitialListFailed(kube::Error::Api(status))) if status.is_forbidden() => {
                    if !matches!(*self.pods.borrow(), Pods::Forbidden) {
                        tracing::warn!(path, "may not list Pods, so imported endpoints name no Pod or node");
                        self.replace(Pods::Forbidden);
                    }
                    sleep(RETRY_WHEN_FORBIDDEN).await;
                }
                Err(error) => tracing::warn!(%error, path, "cannot watch; retrying"),
                Ok(()) => {}
            }
            backoff.wait().await;
        }
    }

    /// Lists the Pods and applies their changes. Returns when they must be listed again.
    async fn follow(&self) -> watcher::Result<()> {
        let config =
            watcher::Config::default().fields("status.phase=Running").page_size(PAGE_SIZE).timeout(WATCH_TIMEOUT_S);
        let mut events = pin!(watcher(self.api.clone(), config));
        let Some(index) = self.list(&mut events).await? else { return Ok(()) };
        self.replace(Pods::Listed(index));

        loop {
            match events.next().await.transpose()? {
                Some(Event::Apply(pod)) => self.edit(|index| index.insert(&pod)),
                Some(Event::Delete(pod)) => self.edit(|index| index.remove(&pod.name_any())),
                _ => return Ok(()),
            }
        }
    }

    /// Returns `None` if a page does not arrive in time.
    async fn list(
        &self,
        events: &mut (impl Stream<Item = watcher::Result<Event<ListedPod>>> + Unpin),
    ) -> watcher::Result<Option<Index>> {
        let _permit = self.listings.acquire().await;
        let mut index = Index::default();
        while let Ok(Some(event)) = timeout(REQUEST_TIMEOUT, events.next()).await {
            match event? {
                Event::InitApply(pod) => _ = index.insert(&pod),
                Event::InitDone => return Ok(Some(index)),
                _ => {}
            }
        }
        tracing::warn!(path = self.api.resource_url(), "the API server did not list the Pods in time; retrying");
        Ok(None)
    }

    fn replace(&self, pods: Pods) {
        self.pods.send_replace(pods);
        _ = self.changes.send(Change::All);
    }

    fn edit(&self, edit: impl FnOnce(&mut Index) -> Vec<IpAddr>) {
        self.pods.send_modify(|pods| {
            let Pods::Listed(index) = pods else { return };
            for ip in edit(index) {
                _ = self.changes.send(Change::One(ip));
            }
        });
    }
}

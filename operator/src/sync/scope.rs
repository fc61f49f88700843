//! Watches the Services and slices of one namespace, or of all, and gives each Service that needs them its tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Debug,
    sync::Arc,
};

use conclave_client::Backoff;
use futures::{Stream, StreamExt, stream};
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use kube::{
    Api, Resource, ResourceExt,
    runtime::watcher::{self, Event, watcher},
};
use serde::de::DeserializeOwned;
use tokio::{sync::watch, task::JoinSet};

use super::{
    export::{self, Marker},
    import,
    intent::{Export, Import, Intent, Intents},
    metrics::Counted,
    slice::{Origin, SERVICE_LABEL, Slice, Slices},
    state,
    term::Term,
};
use crate::control::api;

/// Bounds the memory for objects that are not yet reduced to what the sync needs.
pub(super) const PAGE_SIZE: u32 = 100;
/// kube replaces a watch that is quiet for 5 s longer than this. That reveals a silent API server even behind a load
/// balancer, which answers TCP's keepalives itself.
pub(super) const WATCH_TIMEOUT_S: u32 = 10;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectName {
    pub(super) namespace: String,
    pub(super) name: String,
}

/// What Kubernetes has for one Service.
#[derive(Default)]
pub(super) struct View {
    /// Until this is true, the other fields may be incomplete.
    pub(super) is_listed: bool,
    pub(super) intents: Intents,
    /// What the annotations ask for. While they are wrong, it is what they last asked for in this term.
    pub(super) valid_import: Option<Import>,
    pub(super) valid_export: Option<Export>,
    pub(super) slices: Slices,
}

impl View {
    fn set_intents(&mut self, intents: Intents) {
        let is_same_service = intents.uid == self.intents.uid;
        let mut import = self.valid_import.take().filter(|_| is_same_service);
        let mut export = self.valid_export.take().filter(|_| is_same_service);
        if let Some(import) = &mut import {
            intents.follow_rename(&self.intents, &mut import.port.name);
            for (port, _) in &mut import.further_ports {
                intents.follow_rename(&self.intents, &mut port.name);
            }
        }
        if let Some(export) = &mut export {
            intents.follow_rename(&self.intents, &mut export.port_name);
            intents.drop_released(&mut export.addresses);
        }

        self.valid_import = last_valid(intents.import.clone(), import);
        self.valid_export = last_valid(intents.export.clone(), export);
        self.intents = intents;
    }

    pub(super) fn needs_importer(&self) -> bool {
        self.intents.import.is_some() || self.slices.values().any(|slice| slice.origin == Origin::ThisInstallation)
    }
}

fn last_valid<T>(intent: Intent<T>, former: Option<T>) -> Option<T> {
    intent?.ok().or(former)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Direction {
    Import,
    Export,
    /// Writes neither side, and reports the state of the Service.
    State,
}

struct Scope {
    term: Arc<Term>,
    views: BTreeMap<ObjectName, watch::Sender<View>>,
    /// The Service of each slice.
    services_of_slices: BTreeMap<ObjectName, ObjectName>,
    are_services_listed: bool,
    are_slices_listed: bool,
    /// Each task returns its entry in `running`.
    tasks: JoinSet<(ObjectName, Direction)>,
    running: BTreeSet<(ObjectName, Direction)>,
}

/// Never returns. `inherited` has the exports of earlier terms, whose leases are renewed even if nothing can be listed.
pub(super) async fn run(term: Arc<Term>, namespace: Option<String>, inherited: Vec<(ObjectName, Marker)>) {
    let namespace = namespace.as_deref();
    let config = watcher::Config::default().page_size(PAGE_SIZE).timeout(WATCH_TIMEOUT_S);
    let installation = term.settings.installation.clone();
    let reduce = move |slice: &EndpointSlice| Slice::new(slice, &installation);
    let mut slices = updates(api(&term.kubernetes, namespace), config.clone().labels(SERVICE_LABEL), reduce).boxed();
    let mut services = updates(api::<Service>(&term.kubernetes, namespace), config, Intents::of).boxed();

    let mut scope = Scope {
        term: Arc::clone(&term),
        views: BTreeMap::new(),
        services_of_slices: BTreeMap::new(),
        are_services_listed: false,
        are_slices_listed: false,
        tasks: JoinSet::new(),
        running: BTreeSet::new(),
    };
    for (service, marker) in inherited {
        scope.start(&service, Direction::Export, Some(marker));
    }

    let mut services_fail = false;
    let mut slices_fail = false;
    loop {
        let _failing = (services_fail || slices_fail).then(|| Counted::new(&term.metrics.failing));
        tokio::select! {
            Some(update) = services.next() => {
                services_fail = matches!(update, Update::Failed);
                scope.update_services(update);
            }
            Some(update) = slices.next() => {
                slices_fail = matches!(update, Update::Failed);
                scope.update_slices(update);
            }
            Some(ended) = scope.tasks.join_next() => {
                let task = ended.expect("no task of the sync panics");
                scope.running.remove(&task);
                scope.review(&task.0);
            }
        }
    }
}

impl Scope {
    fn update_services(&mut self, update: Update<Intents>) {
        match update {
            Update::One(service, intents) => self.set_intents(&service, intents.unwrap_or_default()),
            Update::All(listed) => {
                let gone: Vec<_> = self.views.keys().filter(|name| !listed.contains_key(name)).cloned().collect();
                for (service, intents) in gone.into_iter().map(|name| (name, Intents::default())).chain(listed) {
                    self.set_intents(&service, intents);
                }
                self.are_services_listed = true;
                self.review_all();
            }
            Update::Failed => {}
        }
    }

    fn update_slices(&mut self, update: Update<Slice>) {
        match update {
            Update::One(name, slice) => self.set_slice(name, slice),
            Update::All(listed) => {
                let known = self.services_of_slices.keys();
                let gone: Vec<_> = known.filter(|name| !listed.contains_key(name)).cloned().collect();
                // The runtime has one thread, so no task sees only a part of these changes.
                gone.into_iter().for_each(|name| self.set_slice(name, None));
                listed.into_iter().for_each(|(name, slice)| self.set_slice(name, Some(slice)));
                self.are_slices_listed = true;
                self.review_all();
            }
            Update::Failed => {}
        }
    }

    fn set_intents(&mut self, service: &ObjectName, intents: Intents) {
        self.view(service).send_modify(|view| view.set_intents(intents));
        self.review(service);
    }

    fn set_slice(&mut self, name: ObjectName, slice: Option<Slice>) {
        // A changed label moves a slice to another Service.
        if let Some(service) = self.services_of_slices.remove(&name) {
            self.view(&service).send_modify(|view| _ = view.slices.remove(&name.name));
            self.review(&service);
        }
        if let Some(slice) = slice {
            let service = ObjectName { namespace: name.namespace.clone(), name: slice.service.clone() };
            self.view(&service).send_modify(|view| _ = view.slices.insert(name.name.clone(), Arc::new(slice)));
            self.review(&service);
            self.services_of_slices.insert(name, service);
        }
    }

    fn is_listed(&self) -> bool {
        self.are_services_listed && self.are_slices_listed
    }

    fn view(&mut self, service: &ObjectName) -> &watch::Sender<View> {
        let is_listed = self.is_listed();
        self.views.entry(service.clone()).or_insert_with(|| watch::Sender::new(View { is_listed, ..View::default() }))
    }

    fn review_all(&mut self) {
        let is_listed = self.is_listed();
        for service in self.views.keys().cloned().collect::<Vec<_>>() {
            self.view(&service).send_modify(|view| view.is_listed = is_listed);
            self.review(&service);
        }
    }

    /// Starts the tasks that a Service lacks, or forgets a Service of which nothing is left.
    fn review(&mut self, service: &ObjectName) {
        let Some(sender) = self.views.get(service) else { return };
        let view = sender.borrow();
        let imports = view.is_listed && view.needs_importer();
        let exports = view.is_listed && view.intents.export.is_some();
        let has_state = view.is_listed && state::is_needed(&view);
        let is_gone = view.intents.uid.is_none() && view.slices.is_empty() && sender.receiver_count() == 0;
        drop(view);

        if imports {
            self.start(service, Direction::Import, None);
        }
        if exports {
            self.start(service, Direction::Export, None);
        }
        if has_state {
            self.start(service, Direction::State, None);
        }
        if is_gone {
            self.views.remove(service);
        }
    }

    fn start(&mut self, service: &ObjectName, direction: Direction, marker: Option<Marker>) {
        if !self.running.insert((service.clone(), direction)) {
            return;
        }
        let term = Arc::clone(&self.term);
        let view = self.view(service).subscribe();
        let service = service.clone();
        self.tasks.spawn(async move {
            match direction {
                Direction::Import => Box::pin(import::run(term, service.clone(), view)).await,
                Direction::Export => Box::pin(export::run(term, service.clone(), view, marker)).await,
                Direction::State => Box::pin(state::run(term, service.clone(), view)).await,
            }
            (service, direction)
        });
    }
}

enum Update<T> {
    /// `None` if the object was deleted.
    One(ObjectName, Option<T>),
    /// A complete list.
    All(BTreeMap<ObjectName, T>),
    /// Nothing is known until the next complete list.
    Failed,
}

/// Follows objects, of which it keeps what `reduce` returns.
fn updates<K, T>(
    api: Api<K>,
    config: watcher::Config,
    reduce: impl Fn(&K) -> T + Send + 'static,
) -> impl Stream<Item = Update<T>> + Send + 'static
where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + Sync + 'static,
    T: Send + 'static,
{
    let name_of =
        |object: &K| ObjectName { namespace: object.namespace().unwrap_or_default(), name: object.name_any() };
    let state = (watcher(api.clone(), config.clone()).boxed(), Backoff::default(), reduce);
    stream::unfold((state, false), move |((mut events, mut backoff, reduce), has_failed)| {
        let api = api.clone();
        let config = config.clone();
        async move {
            // The list after an error shows when the error is over, and also recovers from a restored API server.
            if has_failed {
                backoff.wait().await;
                events = watcher(api.clone(), config).boxed();
            }

            let mut listed = BTreeMap::new();
            let update = loop {
                match events.next().await? {
                    Ok(Event::Apply(object)) => break Update::One(name_of(&object), Some(reduce(&object))),
                    Ok(Event::Delete(object)) => break Update::One(name_of(&object), None),
                    Ok(Event::Init) => listed.clear(),
                    Ok(Event::InitApply(object)) => _ = listed.insert(name_of(&object), reduce(&object)),
                    Ok(Event::InitDone) => break Update::All(listed),
                    Err(error) => {
                        tracing::warn!(%error, path = api.resource_url(), "cannot watch; retrying");
                        break Update::Failed;
                    }
                }
            };
            let has_failed = matches!(update, Update::Failed);
            Some((update, ((events, backoff, reduce), has_failed)))
        }
    })
}

//! Writes the slices of one Service, and tells the plan what they hold.
//!
//! The watch lags behind the sync's own writes. So a slice whose watched version is unexpected is read directly.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::{
    Api, ResourceExt,
    api::{DeleteParams, PostParams, Preconditions},
};

use super::plan::{Group, Plan, Write, Written};
use crate::sync::{
    intent::Import,
    scope::ObjectName,
    slice::{self, Origin, Slice, Slices},
    term::Term,
};

pub(super) struct Writer<'t> {
    term: &'t Term,
    service: &'t ObjectName,
    api: Api<EndpointSlice>,
    /// The resource version of each slice in the plan.
    versions: BTreeMap<String, String>,
    /// The slices to read before the next write.
    doubtful: BTreeSet<String>,
}

/// Whether a write failed only because somebody else had changed or deleted the slice.
pub(super) fn is_stale(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.is_conflict() || status.is_not_found())
}

impl<'t> Writer<'t> {
    pub(super) fn new(term: &'t Term, service: &'t ObjectName) -> Self {
        let api = Api::namespaced(term.kubernetes.clone(), &service.namespace);
        Self { term, service, api, versions: BTreeMap::new(), doubtful: BTreeSet::new() }
    }

    /// Starts from the watched slices.
    pub(super) fn adopt(&mut self, watched: &Slices, import: &Import, plan: &mut Plan) {
        for (name, slice) in watched {
            self.observe(name, Some(slice), import, plan);
        }
    }

    /// Notes the slices that the watch shows in another version than the plan has.
    pub(super) fn compare(&mut self, watched: &Slices) {
        let own = watched.iter().filter(|(_, slice)| slice.origin == Origin::ThisInstallation);
        let unknown = own.map(|(name, _)| name).filter(|name| !self.versions.contains_key(*name));
        let changed = self
            .versions
            .iter()
            .filter(|(name, version)| watched.get(*name).is_none_or(|slice| slice.version != **version));
        self.doubtful.extend(unknown.chain(changed.map(|(name, _)| name)).cloned());
    }

    fn observe(&mut self, name: &str, slice: Option<&Slice>, import: &Import, plan: &mut Plan) {
        let is_own = |slice: &&Slice| slice.origin == Origin::ThisInstallation && slice.service == self.service.name;
        let Some(slice) = slice.filter(is_own) else { return self.forget(name, plan) };

        let group = Group { is_ipv6: slice.is_ipv6, port: slice.ports.first().map_or(0, |(_, number)| *number) };
        let is_current = slice.owner.as_ref() == Some(&import.owner)
            && slice.ports == import.ports(group.port)
            && slice.endpoints.iter().all(|endpoint| endpoint.is_ready);
        let ips = slice.endpoints.iter().map(|endpoint| endpoint.ip).collect();
        self.versions.insert(name.to_owned(), slice.version.clone());
        plan.set_slice(name, Some(Written { group, ips, pods: slice.pods.clone(), is_outdated: !is_current }));
    }

    fn forget(&mut self, name: &str, plan: &mut Plan) {
        self.versions.remove(name);
        plan.set_slice(name, None);
    }

    /// Makes the writes that the plan asks for, additions first. If an addition is refused, removals still proceed.
    pub(super) async fn write_all(&mut self, import: &Import, plan: &mut Plan) -> kube::Result<()> {
        while let Some(name) = self.doubtful.first().cloned() {
            let slice = self.term.request(&self.term.slice_requests, self.api.get_opt(&name)).await?;
            let slice = slice.map(|slice| Slice::new(&slice, &self.term.settings.installation));
            // The change may be a successor's, which this term must not undo.
            if slice.as_ref().map(|slice| &slice.version) != self.versions.get(&name) {
                Box::pin(self.term.confirm_leadership()).await.map_err(|error| kube::Error::Service(error.into()))?;
            }
            self.observe(&name, slice.as_ref(), import, plan);
            self.doubtful.remove(&name);
        }

        let mut additions = Ok(());
        while let Some(write) = plan.next_addition() {
            match self.write(write, import, plan).await {
                Ok(()) => {}
                Err(error) if is_stale(&error) => return Err(error),
                Err(error) => {
                    additions = Err(error);
                    break;
                }
            }
        }
        while let Some(write) = plan.next_removal() {
            self.write(write, import, plan).await?;
        }
        additions
    }

    async fn write(&mut self, write: Write, import: &Import, plan: &mut Plan) -> kube::Result<()> {
        let Write { name, group, ips, pods } = write;
        let version = name.as_ref().and_then(|name| self.versions.get(name)).cloned();
        // This remains if the write fails.
        self.doubtful.extend(name.clone());

        if let Some(name) = name.as_ref().filter(|_| ips.is_empty()) {
            self.delete(name, &version.unwrap_or_default()).await?;
            self.forget(name, plan);
            self.doubtful.remove(name);
            return Ok(());
        }

        let mut slice = slice::build(self.service, &self.term.settings.installation, import, group.port, &ips, &pods);
        slice.metadata.name = name.clone();
        slice.metadata.resource_version = version;
        let params = PostParams::default();
        let request = async {
            match &name {
                Some(name) => self.api.replace(name, &params, &slice).await,
                None => self.api.create(&params, &slice).await,
            }
        };
        let stored = self.term.request(&self.term.slice_requests, request).await?;
        self.term.metrics.kubernetes_writes.inc();

        // The plan gets what was sent. Otherwise, a webhook that alters slices would cause endless writes.
        let name = stored.name_any();
        plan.set_slice(&name, Some(Written { group, ips, pods, is_outdated: false }));
        self.doubtful.remove(&name);
        self.versions.insert(name, stored.resource_version().unwrap_or_default());
        Ok(())
    }

    /// Deletes a slice if it still has this version. It succeeds if the slice is gone.
    pub(super) async fn delete(&self, name: &str, version: &str) -> kube::Result<()> {
        let preconditions = Preconditions { resource_version: Some(version.to_owned()), uid: None };
        let params = DeleteParams { preconditions: Some(preconditions), ..Default::default() };
        match self.term.request(&self.term.slice_requests, self.api.delete(name, &params)).await {
            Ok(_) => self.term.metrics.kubernetes_writes.inc(),
            Err(kube::Error::Api(status)) if status.is_not_found() => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

//! Loads a machine's files, at its start and at each reload.
//!
//! A reload does not replace entries. It prepares an [`Edit`], and each entry stays in force until a member has accepted
//! its successor. So a mistake changes nothing.

use std::{collections::BTreeSet, rc::Rc, time::Duration};

use conclave_consul::for_agents::validate_node_meta;
use tokio::time::Instant;

use super::{Entry, Key, Machine, Mode, Options, Saved, Token, entry::wait_for_first_results};
use crate::{
    Definitions, Error, Kind,
    log::warn,
    spec::{Runnable, Spec, SpecError},
};

/// How long a reload waits for its new checks to run. This exceeds their default timeouts.
const FIRST_RESULT_TIMEOUT: Duration = Duration::from_secs(35);

/// The parts of the files that a member would reject.
#[derive(Default)]
pub struct Mistakes {
    pub reasons: Vec<String>,
    /// The entries that they were meant to define. The cluster keeps its copies of these.
    pub(super) keys: BTreeSet<Key>,
}

/// The changes of the last reload that the cluster does not have yet.
#[derive(Default)]
pub(super) struct Edit {
    pub(super) changed: Vec<Rc<Entry>>,
    /// These go only after all changes were accepted, because one of those may take their place.
    pub(super) removed: Vec<Key>,
}

impl Options {
    /// Parses the files' definitions. Fails if this machine cannot run one of their checks.
    pub fn parse(&self, files: &Definitions) -> Result<(Vec<Spec>, Mistakes), Error> {
        files.warnings.iter().for_each(warn);
        let scripts = self.allows_scripts || files.allows_scripts;
        let runnable = match self.mode {
            Mode::Agent => Runnable::All { scripts },
            Mode::Register => Runnable::Basic { scripts },
            Mode::Once => Runnable::None,
        };

        let mut specs = Vec::new();
        let mut mistakes = Mistakes::default();
        for (key, definition) in &files.entries {
            let labelled = |reason| format!("{}: {reason}", definition.label());
            match Spec::parse(definition.clone(), runnable) {
                Ok(spec) => specs.push(spec),
                Err(SpecError::CannotRun(reason)) => return Err(Error::Configuration(labelled(reason))),
                Err(SpecError::Rejected(reason)) => {
                    mistakes.reasons.push(labelled(reason));
                    mistakes.keys.insert(key.clone());
                }
            }
        }

        for (id, reason) in &files.mistyped_blocks {
            mistakes.reasons.push(reason.clone());
            mistakes.keys.extend([Kind::Service, Kind::Check].map(|kind| (kind, id.clone())));
        }
        mistakes
            .reasons
            .extend(validate_node_meta(&files.node_meta).err().map(|reason| format!("node_meta: {reason}")));
        Ok((specs, mistakes))
    }

    /// Describes each of an agent's checks whose service is neither in the files nor saved for a program.
    pub fn misplaced_checks(&self, specs: &[Spec]) -> Vec<String> {
        let mut separate: Vec<_> = specs.iter().filter(|spec| spec.owner().is_some()).collect();
        let Some(dir) = self.data_dir.as_ref().filter(|_| self.mode == Mode::Agent && !separate.is_empty()) else {
            return Vec::new();
        };
        let saved = Saved::read(dir).map_err(warn).unwrap_or_default();
        for service in saved.from_programs.iter().filter(|registration| registration.kind == Kind::Service) {
            separate.retain(|spec| spec.owner() != service.body["id"].as_str());
        }
        separate.into_iter().map(describe_misplaced).collect()
    }
}

fn describe_misplaced(spec: &Spec) -> String {
    format!("{}: this machine has no service with its service_id", spec.definition.label())
}

impl Machine {
    /// At the start there are no previous definitions to keep, so one mistake must not keep the others out of service.
    pub(super) fn load(&self, files: Definitions) -> Result<(), Error> {
        let (specs, mistakes) = self.options.parse(&files)?;
        mistakes.reasons.iter().for_each(warn);
        for invalid in mistakes.keys.iter().filter_map(|key| files.entries.get(key)) {
            let label = format!("{}: ", invalid.label());
            let reasons = mistakes.reasons.iter().filter_map(|reason| reason.strip_prefix(&label));
            reasons.for_each(|reason| self.refusals.report(invalid.refusal(reason)));
        }
        for spec in specs {
            self.insert(&self.start_file_entry(spec));
        }
        self.lost_keys(&files, &mistakes).iter().for_each(|key| self.remove_entry(key));
        self.use_settings(files, mistakes);
        Ok(())
    }

    /// Reads the files again, and returns once the cluster has their definitions.
    pub(crate) async fn reload(&self) -> Result<(), String> {
        let _reloading = self.reloading.lock().await;
        let unchanged = |reason: String| format!("{reason}; keeping the previous definitions");
        self.prepare_edit().await.map_err(unchanged)?;

        let refusals =
            self.synchronize().await.map_err(|error| format!("{error}; the files will be registered later"))?;
        if !self.edit.borrow().changed.is_empty() {
            return Err(unchanged(refusals.join("; ")));
        }
        match &self.mistakes.borrow().reasons[..] {
            [] => Ok(()),
            reasons => Err(format!("{}; the other definitions are in use", reasons.join("; "))),
        }
    }

    pub fn mistake_count(&self) -> usize {
        self.mistakes.borrow().reasons.len()
    }

    async fn prepare_edit(&self) -> Result<(), String> {
        let text_of = |error: Error| error.to_string();
        let files = Definitions::read(&self.options.paths, self.options.mode).map_err(text_of)?;
        let (mut specs, mistakes) = self.options.parse(&files).map_err(text_of)?;
        // A mistake can affect other definitions too, as when it separates a failing check from its service.
        if let Some(reason) = mistakes.reasons.iter().find(|reason| !self.mistakes.borrow().reasons.contains(reason)) {
            return Err(reason.clone());
        }
        self.test_agent_token(&files).await?;

        {
            // An earlier edit must not take effect after this one has been compared with the entries.
            let _turn = self.turn.lock().await;
            self.edit.take();
        }
        // An unchanged entry keeps its results and timers.
        specs.retain(|spec| {
            let former = self.entry(&spec.key());
            !former.is_some_and(|former| {
                former.spec.definition == spec.definition && former.checks().len() == spec.checks.len()
            })
        });
        if let Some(spec) = specs.iter().find(|spec| self.options.mode == Mode::Agent && self.lacks_owner(spec)) {
            return Err(describe_misplaced(spec));
        }

        let mut changed: Vec<_> = specs.into_iter().map(|spec| self.start_file_entry(spec)).collect();
        changed.sort_by_key(|entry| !entry.is_node_check());
        // Without a result, a new check would be critical and take a healthy instance out of service.
        wait_for_first_results(&changed, Instant::now() + FIRST_RESULT_TIMEOUT).await;

        let _turn = self.turn.lock().await;
        self.edit.replace(Edit { changed, removed: self.lost_keys(&files, &mistakes) });
        self.use_settings(files, mistakes);
        Ok(())
    }

    /// Fails if the files would give the agent a new token that may not write its node.
    async fn test_agent_token(&self, files: &Definitions) -> Result<(), String> {
        let Some(token) = self.link.next_own_token(&files.settings).filter(|_| self.has_claimed_node()) else {
            return Ok(());
        };
        match self.link.api.call_once(&self.heartbeat(&token)).await {
            Err(error) if error.has_status(403) => Err(format!("the new acl.tokens.agent does not work: {error}")),
            _ => Ok(()),
        }
    }

    fn start_file_entry(&self, spec: Spec) -> Rc<Entry> {
        let token = spec.definition.token.clone().filter(|_| self.options.mode == Mode::Agent);
        Entry::start(spec, token.map_or(Token::Own, Token::Given), &self.link)
    }

    /// The entries that the files no longer define.
    fn lost_keys(&self, files: &Definitions, mistakes: &Mistakes) -> Vec<Key> {
        let is_lost = |key: &&Key| {
            !files.entries.contains_key(key)
                && !mistakes.keys.contains(key)
                && self.entry(key).is_none_or(|entry| entry.is_from_file())
        };
        self.known.borrow().iter().filter(is_lost).cloned().collect()
    }

    fn use_settings(&self, files: Definitions, mistakes: Mistakes) {
        self.mistakes.replace(mistakes);
        self.track_lost_checks(&files);
        self.link.use_tokens_of(&files.settings);
        self.node.configured_name.replace(files.node_name);
        if validate_node_meta(&files.node_meta).is_ok() {
            self.node.meta.replace(files.node_meta);
        }
        self.settings.replace(files.settings);
    }
}

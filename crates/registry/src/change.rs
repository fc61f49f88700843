//! The state transitions of a managed instance, without I/O.
//!
//! A *managed* instance was registered through the registry. `Registry::plan` reads it from the store and calls
//! [`Change::apply`], and the writer commits the result. Changes come from clients, and from the leader's health
//! checks. The *endpoint record*, the key from which etcd clients learn the instance's address, is derived from the
//! result.
//!
//! A *TTL check* stays healthy while a client sends heartbeats. A *probe* is a check that the leader runs against an
//! address. An *alias check* copies the health of another instance or node. A *node* is the machine on which instances
//! run, as in Consul. Its own checks are stored in an [`Instance`] too.

use crate::{Alias, Check, CheckKind, Health, Instance, InstanceKey, RegistryError, error::invalid, probe::Probe};

/// The most checks that one instance or node may have.
pub const MAX_CHECKS: usize = 64;
/// Keeps the endpoint record, in which JSON escapes may double the text, within the 64 KiB that clients read.
pub(crate) const MAX_TEXT_BYTES: usize = 30 << 10;

/// A change to one instance.
#[derive(Clone, Debug)]
pub enum Change {
    /// Creates or replaces the instance. With `keep_other_checks`, it keeps the checks that `instance` does not list.
    Register {
        instance: Box<Instance>,
        keep_other_checks: bool,
    },
    Deregister,
    /// Enters maintenance with a reason, or leaves it.
    Maintenance(Option<Box<str>>),
    AddCheck(Check),
    RemoveCheck(Box<str>),
    /// A report for a TTL check. An empty `check` means the instance's only TTL check.
    Heartbeat {
        check: Box<str>,
        status: Health,
        output: Box<str>,
    },
    /// The leader's result for a probe. Ignored if the check has another target by now.
    Probed {
        check: Box<str>,
        probe: Probe,
        status: Health,
        output: Box<str>,
    },
    /// The leader's result for an alias check. Ignored if the check has another target by now.
    Aliased {
        check: Box<str>,
        alias: Box<Alias>,
        status: Health,
        output: Box<str>,
    },
    /// Marks a TTL check critical if it is still *overdue*: its heartbeat key has expired. That is read from the store
    /// anew with the instance, so a heartbeat that has restored the key since the leader's decision keeps its effect.
    Expire {
        check: Box<str>,
    },
    /// Updates the endpoint record after a change to the health of the instance's node, or after a client deleted it.
    UpdateRecord,
    /// Removes the instance because a check has been critical for too long. `transitions` is the check's count of
    /// status changes when the leader decided that. If the count differs by now, the instance stays.
    Reap {
        check: Box<str>,
        transitions: u32,
    },
}

impl Change {
    /// Returns the instance's next state, or `None` if it is removed.
    pub(crate) fn apply(
        &self,
        key: &InstanceKey,
        current: Option<&Instance>,
    ) -> Result<Option<Instance>, RegistryError> {
        let mut next = match (self, current) {
            (Self::Register { instance, .. }, _) => (**instance).clone(),
            (_, Some(current)) => current.clone(),
            (_, None) => return Err(RegistryError::NotFound(format!("instance {key} is not registered"))),
        };
        match self {
            Self::Register { keep_other_checks, .. } => {
                if let Some(current) = current {
                    inherit(&mut next, current, *keep_other_checks);
                }
            }
            Self::Deregister => return Ok(None),
            // Nothing to do here: `Registry::plan` records the node's health with every change.
            Self::UpdateRecord => {}
            Self::Maintenance(reason) => next.maintenance.clone_from(reason),
            Self::AddCheck(check) => match find_check(&mut next, &check.id) {
                Ok(former) => *former = with_status_of(check, former),
                Err(_) => next.checks = next.checks.iter().chain([check]).cloned().collect(),
            },
            Self::RemoveCheck(id) => {
                find_check(&mut next, id)?;
                next.checks = next.checks.iter().filter(|check| check.id != *id).cloned().collect();
            }
            Self::Heartbeat { check, status, output } => find_ttl_check(&mut next, check)?.set_status(*status, output),
            Self::Probed { check, probe, status, output } => {
                let check = find_check(&mut next, check)?;
                if check.target() == Some(probe) {
                    check.set_status(*status, output);
                }
            }
            Self::Aliased { check, alias, status, output } => {
                let check = find_check(&mut next, check)?;
                if matches!(&check.kind, CheckKind::Alias(current) if current == alias) {
                    check.set_status(*status, output);
                }
            }
            Self::Expire { check } => {
                let check = find_check(&mut next, check)?;
                if check.overdue {
                    check.set_status(Health::Critical, "TTL expired");
                }
            }
            Self::Reap { check, transitions } => {
                let check = find_check(&mut next, check)?;
                if check.status == Health::Critical && check.transitions == *transitions && next.may_be_reaped() {
                    return Ok(None);
                }
            }
        }

        next.check_size()?;
        Ok(Some(next))
    }

    /// Whether the change is the failure of a check.
    pub(crate) fn is_failure(&self) -> bool {
        match self {
            Self::Heartbeat { status, .. } | Self::Probed { status, .. } | Self::Aliased { status, .. } => {
                *status == Health::Critical
            }
            other => matches!(other, Self::Expire { .. }),
        }
    }

    /// The checks that the request defines.
    pub(crate) fn new_checks(&self) -> &[Check] {
        match self {
            Self::Register { instance, .. } => &instance.checks,
            Self::AddCheck(check) => std::slice::from_ref(check),
            _ => &[],
        }
    }

    /// Whether the change restarts the timer of a TTL check.
    pub(crate) fn renews(&self, id: &str) -> bool {
        match self {
            Self::Heartbeat { check, .. } => check.is_empty() || **check == *id,
            other => other.new_checks().iter().any(|check| *check.id == *id),
        }
    }
}

impl Instance {
    /// # Errors
    /// Fails if the instance is too large to be registered.
    pub fn check_size(&self) -> Result<(), RegistryError> {
        if self.checks.len() > MAX_CHECKS {
            let subject = if self.is_node() { "a node" } else { "an instance" };
            return Err(invalid(format!("{subject} may have at most {MAX_CHECKS} checks")));
        }
        if self.text_bytes() > MAX_TEXT_BYTES {
            return Err(invalid(format!("the tags, metadata and checks of an instance exceed {MAX_TEXT_BYTES} bytes")));
        }
        Ok(())
    }

    /// Whether a check that stays critical may remove the instance.
    ///
    /// An instance is `withdrawn` if a check failed while the store had no space to record which. All its checks then
    /// read as critical, including those that pass.
    pub(crate) fn may_be_reaped(&self) -> bool {
        self.health() != Health::Maintenance && !self.is_node() && !self.withdrawn
    }
}

/// Carries state over to a new registration, so that registering again does not interrupt traffic.
fn inherit(next: &mut Instance, current: &Instance, keep_other_checks: bool) {
    let listed = next.checks.iter().map(|check| with_status_of(check, current.check(&check.id).unwrap_or(check)));
    let others = current.checks.iter().filter(|check| keep_other_checks && next.check(&check.id).is_none());
    // An import from Consul copies each check with its last status, and the leader does not run the copies. Drop them
    // when the instance registers checks of its own, or a copy that was critical would keep it out of service.
    let has_own_checks = !next.is_node() && next.checks.iter().any(|check| !is_set_externally(check));
    let others = others.filter(|check| !has_own_checks || !is_set_externally(check));
    next.checks = listed.chain(others.cloned()).collect();
    next.maintenance = next.maintenance.take().or_else(|| current.maintenance.clone());
}

/// Whether another program sets the check's status, as for an imported one.
fn is_set_externally(check: &Check) -> bool {
    matches!(check.kind, CheckKind::Reported { .. })
}

/// Returns `check`, which replaces `former`, with the status that it starts in.
///
/// The new check normally takes over the status of `former`. It keeps the status from the request in three cases:
///
/// - Another program sets the new check's status.
/// - The new check probes another target, about which the former status says nothing. This case does not apply if
///   `former` was set externally, as an imported check is, because such a check has no target to compare.
/// - The new check is a TTL check that is registered as healthy. The registration then counts as a heartbeat.
///
/// A new target, or a new status in the last case, counts as a transition. A `Reap` that the leader decided on for
/// `former` then no longer matches, even if the new check is critical too.
fn with_status_of(check: &Check, former: &Check) -> Check {
    if is_set_externally(check) {
        return check.clone();
    }

    let claims_new_status = check.ttl_ms_if_healthy().is_some() && check.status != former.status;
    let has_new_target = check.target() != former.target() && !is_set_externally(former);
    if has_new_target || claims_new_status {
        return Check { transitions: former.transitions.wrapping_add(1), ..check.clone() };
    }
    Check { status: former.status, output: former.output.clone(), transitions: former.transitions, ..check.clone() }
}

fn find_check<'a>(instance: &'a mut Instance, id: &str) -> Result<&'a mut Check, RegistryError> {
    let Instance { service, suffix, checks, .. } = instance;
    let missing = || RegistryError::NotFound(format!("instance {service}/{suffix} has no check {id:?}"));
    checks.iter_mut().find(|check| *check.id == *id).ok_or_else(missing)
}

/// Finds the check that a heartbeat is for. An empty `id` means the instance's only TTL check.
fn find_ttl_check<'a>(instance: &'a mut Instance, id: &str) -> Result<&'a mut Check, RegistryError> {
    let is_ttl = |check: &&mut Check| matches!(check.kind, CheckKind::Ttl { .. });
    if !id.is_empty() {
        let check = find_check(instance, id)?;
        let takes_heartbeats = is_ttl(&check) || is_set_externally(check);
        return if takes_heartbeats { Ok(check) } else { Err(invalid(format!("check {id:?} has no TTL"))) };
    }

    let mut checks = instance.checks.iter_mut().filter(is_ttl);
    match (checks.next(), checks.next()) {
        (Some(only), None) => Ok(only),
        (Some(_), Some(_)) => Err(invalid("the instance has several TTL checks; give the ID of one")),
        (None, _) => Err(invalid("the instance has no TTL check")),
    }
}

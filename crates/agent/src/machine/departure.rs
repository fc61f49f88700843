//! Removes an agent's node when its machine is retired or renamed.

use std::time::Duration;

use conclave_registry::{Health, liveness};
use http::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{Machine, Token, listing::Listing, registration::carried_over, round::warn_if_refused};
use crate::{ApiError, api::Request, log::warn};

/// An outage of the cluster must not hold up a shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a renamed machine keeps its former node alive at most, and how often it renews it.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);
const HANDOVER_INTERVAL: Duration = Duration::from_secs(1);

impl Machine {
    /// The request that removes an agent's node with its instances and sessions.
    pub(crate) fn departure(&self, token: &Token) -> Request {
        self.link.request(
            Method::PUT,
            "catalog/deregister",
            token,
            json!({ "Node": self.link.node }).to_string().into(),
        )
    }

    /// Whether the node is gone or about to go, so that nothing may be registered on it.
    pub(crate) fn is_leaving(&self) -> bool {
        self.node.is_leaving.get()
    }

    /// Ends [`Self::run`], after a member has accepted the departure.
    pub(crate) fn mark_as_left(&self) {
        self.node.is_leaving.set(true);
        self.has_left.notify_one();
    }

    pub(super) async fn leave(&self) {
        self.node.is_leaving.set(true);
        let leaving = async {
            let _turn = self.turn.lock().await;
            // An unclaimed name may be another machine's.
            if !self.has_claimed_node() {
                return Ok(Value::Null);
            }
            self.link.api.call(&self.departure(&Token::Own)).await.map_err(|error| error.to_string())
        };
        if let Err(reason) =
            timeout(LEAVE_TIMEOUT, leaving).await.unwrap_or_else(|_| Err("no member answered".to_owned()))
        {
            warn(format_args!("cannot leave the catalog: {reason}; `consul force-leave` removes the node"));
        }
    }

    fn former_name(&self) -> Option<String> {
        self.node.identity.borrow().as_ref()?.former_name.clone()
    }

    /// Keeps the instances in service under the former name until they are registered under the new one. With many
    /// services or a slow cluster, that takes longer than a node lives without heartbeats.
    pub(super) async fn keep_former_name_alive(&self) {
        // Unlike a heartbeat, this report cannot revive a failed node.
        let path = format!("agent/check/update/{}?as-node", liveness::CHECK_ID);
        let body = json!({ "Status": Health::Passing }).to_string();
        while let Some(name) = self.former_name().filter(|_| self.started_at.elapsed() < HANDOVER_TIMEOUT) {
            if self.list_node(&name).await.is_ok_and(|former| self.is_this_machine(&former)) {
                let request = self.link.request(Method::PUT, &path, &Token::Own, body.clone().into());
                let _ = self.link.api.call_once(&Request { node: Some(name), ..request }).await;
            }
            sleep(HANDOVER_INTERVAL).await;
        }
    }

    /// At another address, the former node is the machine from which this one's disk was cloned.
    fn is_this_machine(&self, former: &Listing) -> bool {
        self.node.address.borrow().as_deref() == Some(former.address())
    }

    /// After a rename, lets the checks continue from their statuses under the former name.
    pub(super) async fn inherit_from_former_name(&self) -> Result<(), ApiError> {
        let Some(name) = self.former_name().filter(|_| self.has_claimed_node()) else { return Ok(()) };
        let former = match self.list_node(&name).await {
            Err(error) if error.has_status(403) => Listing::default(),
            outcome => outcome?,
        };
        if !self.is_this_machine(&former) {
            self.forget_former_name().await;
        } else if former.liveness() == Some(Health::Passing) {
            for entry in self.all_entries() {
                let was_healthy = former.is_healthy(entry.spec.subject.as_deref());
                for check in entry.checks() {
                    if let Some(health) = carried_over(&check, former.health_of(check.id()), was_healthy, &former) {
                        check.start_from(health);
                    }
                }
            }
        }
        Ok(())
    }

    /// Removes the former node's instances that have a successor, because their checks get no more reports.
    pub(super) async fn remove_former_instances(&self) -> Result<(), ApiError> {
        let Some(name) = self.former_name().filter(|_| self.has_claimed_node()) else { return Ok(()) };
        let former = self.list_node(&name).await?;
        for entry in self.all_entries() {
            if entry.is_service() && entry.registered.borrow().is_some() && former.services.contains_key(entry.id()) {
                let body = json!({ "Node": name, "ServiceID": entry.id() });
                let outcome = self.link.put("catalog/deregister", &Token::Own, &body).await;
                warn_if_refused(outcome, &format!("cannot remove {:?} from the former node {name:?}", entry.id()))?;
            }
        }
        Ok(())
    }

    pub(super) async fn remove_former_name(&self) -> Result<(), ApiError> {
        let Some(name) = self.former_name().filter(|_| self.has_claimed_node()) else { return Ok(()) };
        let outcome = self.link.put("catalog/deregister", &Token::Own, &json!({ "Node": name })).await;
        warn_if_refused(outcome, &format!("cannot remove the former node {name:?}"))?;
        self.forget_former_name().await;
        Ok(())
    }

    async fn forget_former_name(&self) {
        if let Some(identity) = &mut *self.node.identity.borrow_mut() {
            identity.former_name = None;
        }
        self.save().await.unwrap_or_else(warn);
    }
}

//! Registers a machine's node, and *claims* it by adding the check that `heartbeat` keeps alive.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    time::Duration,
};

use bytes::Bytes;
use conclave_consul::for_agents::liveness_notes;
use conclave_registry::{
    Health,
    liveness::{self, AGENT_CHECK_NAME, REGISTER_CHECK_PREFIX},
};
use http::Method;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use super::{
    Machine, Mode, Report, Token,
    check::send_report,
    heartbeat::LIVENESS_TTL,
    listing::{ListedKind, Listing},
    round::warn_if_refused,
    saved::Identity,
};
use crate::{ApiError, api::Request, encoded, log::warn, text};

const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Node {
    pub(super) configured_name: RefCell<Option<String>>,
    pub(super) meta: RefCell<Map<String, Value>>,
    /// An agent's address, once it is known.
    pub(super) address: RefCell<Option<String>>,
    /// The node whose check this process keeps alive.
    pub(super) claimed: RefCell<Option<String>>,
    /// Only an agent has one.
    pub(super) identity: RefCell<Option<Identity>>,
    /// Whether heartbeats must use the identity's secret.
    pub(super) is_token_denied: Cell<bool>,
    /// Whether the members have refused both the token and the secret, so that the claim protects nothing.
    pub(super) has_claim_lapsed: Cell<bool>,
    /// Whether the last member that answered has refused the node.
    pub(super) is_refused: Cell<bool>,
    pub(super) is_leaving: Cell<bool>,
    /// Whether the cluster is known to have authentication. It is asked only if the files enable ACLs.
    cluster_checks_tokens: Cell<bool>,
    /// Whether a running machine at another address has the node's name.
    is_taken: Cell<bool>,
    last_warning: RefCell<String>,
}

impl Node {
    pub(super) fn warn_once(&self, warning: &str) {
        if self.last_warning.replace(warning.to_owned()) != warning {
            warn(warning);
        }
    }
}

pub fn host_name() -> String {
    hostname::get().unwrap_or_default().to_string_lossy().into_owned()
}

impl Machine {
    pub(crate) fn is_name_taken(&self) -> bool {
        self.node.is_taken.get()
    }

    pub(super) fn has_claimed_node(&self) -> bool {
        self.node.claimed.borrow().is_some() && !self.node.has_claim_lapsed.get()
    }

    /// Whether the members' refusal, and not an outage, keeps the node from being claimed.
    pub(crate) fn is_node_refused(&self) -> bool {
        self.node.is_refused.get() || self.node.is_token_denied.get() || self.node.has_claim_lapsed.get()
    }

    pub(crate) fn cluster_checks_tokens(&self) -> bool {
        self.node.cluster_checks_tokens.get()
    }

    fn node_request(&self, node: Option<&str>, method: Method, path: &str, body: Bytes) -> Request {
        Request { node: node.map(str::to_owned), ..self.link.request(method, path, &Token::Own, body) }
    }

    async fn read_as<T: DeserializeOwned + Default>(&self, node: Option<&str>, path: &str) -> Result<T, ApiError> {
        self.link.api.call(&self.node_request(node, Method::GET, path, Bytes::new())).await
    }

    /// How a member sees this machine.
    async fn read_self(&self, node: Option<&str>) -> Result<Value, ApiError> {
        self.read_as(node, "agent/self").await
    }

    pub(super) async fn list_node(&self, name: &str) -> Result<Listing, ApiError> {
        let listing = self.read_as(None, &format!("catalog/node/{}", encoded(name))).await?;
        Ok(Listing { checks: self.read_as(Some(name), "agent/checks").await?, ..listing })
    }

    /// Registers and claims the node. Returns what an agent's node had before.
    pub(super) async fn register_node(&self) -> Result<Listing, ApiError> {
        let Some(name) = &self.link.node else {
            return self.register_node_at_address().await.map(|()| Listing::default());
        };
        let outcome = self.register_named_node(name).await;
        match &outcome {
            Ok(_) => self.node.is_token_denied.set(false),
            Err(error) if error.has_status(403) => {
                self.node.is_token_denied.set(true);
                self.node.cluster_checks_tokens.set(true);
            }
            Err(_) => {}
        }
        self.has_tried_node.send_replace(true);
        outcome
    }

    async fn register_named_node(&self, name: &str) -> Result<Listing, ApiError> {
        if self.settings.borrow().expect_tokens() {
            self.node.cluster_checks_tokens.set(self.read_self(None).await?["Member"]["Tags"]["acls"] == "1");
        }

        let known = self.node.address.borrow().clone();
        let address = match known {
            Some(address) => address,
            None => text(&self.read_self(None).await?["Member"], "Addr").to_owned(),
        };
        self.node.address.replace(Some(address.clone()));

        let listing = self.list_node(name).await?;
        if self.yields_name(name, &address, &listing) {
            return Ok(listing);
        }

        let mut meta = self.node.meta.borrow().clone();
        meta.insert("consul-network-segment".to_owned(), "".into());
        let tagged = tagged_addresses(&address);
        let listed = &listing.node;
        if listed["Address"] != address
            || listed["Meta"].as_object() != Some(&meta)
            || listed["TaggedAddresses"] != tagged
        {
            let node = json!({ "ID": node_id(listed), "Node": name, "Address": address, "NodeMeta": meta, "TaggedAddresses": tagged });
            self.link.put("catalog/register", &Token::Own, &node).await?;
            let found = self.read_self(Some(name)).await?;
            let found = text(&found["Config"], "NodeName");
            if !found.eq_ignore_ascii_case(name) {
                self.node
                    .warn_once(&format!("a member takes this machine for the node {found:?}; upgrade the members"));
            }
        }
        self.claim(name, AGENT_CHECK_NAME, &listing).await?;
        Ok(listing)
    }

    /// Registers the node that the members derive from this machine's address, for `consul register`.
    async fn register_node_at_address(&self) -> Result<(), ApiError> {
        // Read the node before its registrations, because the cluster may lose both between two requests. In the
        // opposite order, this could see the old services and then a node without a name, and take that to be in use.
        let caller = self.read_self(None).await?;
        let Listing { services, checks, .. } = Listing::read(&self.link, &Token::Own).await?;
        let address = text(&caller["Member"], "Addr");
        let current = text(&caller["Config"], "NodeName");
        // With IDs that all callers share, instances have no node, and the address may be a proxy's.
        let keeps_alive = self.options.mode == Mode::Register && caller["DebugConfig"]["SharedIDs"] != true;

        let host = host_name();
        let configured = self.node.configured_name.borrow().clone();
        let former_host =
            checks.get(liveness::CHECK_ID).and_then(|check| check.name.strip_prefix(REGISTER_CHECK_PREFIX));
        // A node in use keeps its name, because its registrations would stay behind. An unnamed one goes by its address.
        let is_unused = current == address && services.is_empty() && checks.is_empty();
        let is_other_machine =
            former_host.is_some_and(|former| former != host) || (current != address && configured.is_some());
        let may_name = is_unused || (keeps_alive && is_other_machine);
        let name = match &configured {
            Some(name) if may_name => name.as_str(),
            Some(name) if name != current => {
                self.node
                    .warn_once(&format!("ignoring node_name {name:?}: this machine is already the node {current:?}"));
                current
            }
            None if may_name && keeps_alive && self.is_free_name(&host, address).await? => host.as_str(),
            _ => current,
        };

        let listing = self.list_node(name).await?;
        if name != current && self.yields_name(name, address, &listing) {
            return Ok(());
        }
        let meta = self.node.meta.borrow().clone();
        let listed = &listing.node;
        if name != current || meta.iter().any(|(key, value)| listed["Meta"][key] != *value) {
            let node = json!({ "ID": node_id(listed), "Node": name, "Address": address, "NodeMeta": meta });
            self.link.put("catalog/register", &Token::Own, &node).await?;
        }
        if keeps_alive {
            self.claim(name, &format!("{REGISTER_CHECK_PREFIX}{host}"), &listing).await?;
            if name != current && former_host.is_some() && listed.is_null() {
                // Until its check expired, the former machine's instances would pass the leader's probes of this one.
                let path = format!("agent/check/fail/{}?note=Another+machine+has+this+address", liveness::CHECK_ID);
                self.link
                    .api
                    .call::<Value>(&self.node_request(Some(current), Method::PUT, &path, Bytes::new()))
                    .await?;
            }
        }
        Ok(())
    }

    async fn is_free_name(&self, host: &str, address: &str) -> Result<bool, ApiError> {
        if host.is_empty() || host.starts_with("localhost") {
            return Ok(false);
        }
        let listing = self.list_node(host).await?;
        let check = listing.checks.get(liveness::CHECK_ID);
        let has_agent = check.is_some_and(|check| check.name == AGENT_CHECK_NAME && check.status == Health::Passing);
        Ok(!has_agent && !listing.is_alive_elsewhere(address))
    }

    /// Two machines with one name would replace each other's registrations, so the later one waits.
    fn yields_name(&self, name: &str, address: &str, listing: &Listing) -> bool {
        let is_taken = listing.is_alive_elsewhere(address);
        self.node.is_taken.set(is_taken);
        if is_taken {
            self.node.claimed.take();
            let other = listing.address();
            self.node.warn_once(&format!("the node {name:?} is running at {other}; waiting until it stops"));
        }
        is_taken
    }

    async fn claim(&self, name: &str, check_name: &str, listing: &Listing) -> Result<(), ApiError> {
        let is_claimed = self.node.claimed.borrow().as_deref() == Some(name);
        match listing.liveness() {
            Some(_) if is_claimed && !self.node.has_claim_lapsed.get() => return Ok(()),
            Some(Health::Critical) => self.discard_old_health(listing).await?,
            _ => {}
        }

        let notes = self.node.identity.borrow().as_ref().map(|identity| liveness_notes(identity.secret.as_bytes()));
        let ttl = format!("{}s", LIVENESS_TTL.as_secs());
        let check =
            json!({ "ID": liveness::CHECK_ID, "Name": check_name, "TTL": ttl, "Status": "passing", "Notes": notes });
        let request = self.node_request(Some(name), Method::PUT, "agent/check/register", check.to_string().into());
        self.link.api.call::<Value>(&request).await?;
        self.node.claimed.replace(Some(name.to_owned()));
        self.node.has_claim_lapsed.set(false);
        self.link.api.call::<Value>(&self.heartbeat(&Token::Own)).await.map(drop)
    }

    /// Prepares the return of a node that has failed, as in a reboot. The reports from before may not have expired yet.
    async fn discard_old_health(&self, listing: &Listing) -> Result<(), ApiError> {
        let mut outdated = Vec::new();
        for check in self.all_checks().iter().filter(|check| check.spec.local().is_some()) {
            outdated.push(check.id().to_owned());
        }
        if self.options.mode == Mode::Agent {
            self.remove_dropped_services(listing).await?;
            // An edit may have given the checks other IDs.
            let unknown = listing.checks.iter().filter(|(id, check)| {
                check.kind == ListedKind::Ttl
                    && !listing.is_foreign(&check.service_id)
                    && self.checks_named(id).is_empty()
            });
            outdated.extend(unknown.map(|(id, _)| id.clone()));
        }

        let failure = Report::now(Health::Critical, "the machine has restarted");
        let token = (self.options.mode != Mode::Agent).then_some(&Token::Own);
        for id in outdated.iter().filter(|id| listing.health_of(id) != Some(Health::Critical)) {
            let outcome = send_report(&self.link, id, &failure, token).await;
            if !outcome.as_ref().is_err_and(|error| error.has_status(404)) {
                warn_if_refused(outcome, id)?;
            }
        }
        Ok(())
    }

    /// Replaces the node's check with one that does not expire. Programs that share the node keep working without
    /// `consul register`, and the check's name still tells this machine from the next one at its address.
    pub(super) async fn suspend_liveness(&self) {
        let Some(name) = self.node.claimed.take() else { return };
        let check_name = format!("{REGISTER_CHECK_PREFIX}{}", host_name());
        let check = json!({ "CheckID": liveness::CHECK_ID, "Name": check_name, "Status": "passing" });
        let body = json!({ "Node": name, "SkipNodeUpdate": true, "Check": check });
        let outcome = timeout(STOP_TIMEOUT, self.link.put("catalog/register", &Token::Own, &body)).await;
        if !matches!(outcome, Ok(Ok(()))) {
            warn(format_args!(
                "cannot suspend {}; the node {name:?} fails until this command runs again",
                liveness::CHECK_ID
            ));
        }
    }
}

fn tagged_addresses(address: &str) -> Value {
    let by_family: &[&str] = match address.parse() {
        Ok(IpAddr::V4(_)) => &["lan_ipv4", "wan_ipv4"],
        Ok(IpAddr::V6(_)) => &["lan_ipv6", "wan_ipv6"],
        Err(_) => &[],
    };
    ["lan", "wan"].iter().chain(by_family).map(|tag| (*tag, address)).collect()
}

/// Returns the ID of a listed node, or a random UUID. Members assign an address only to a node that has one.
fn node_id(listed: &Value) -> String {
    let hex = format!("{:032x}", rand::random::<u128>());
    match text(listed, "ID") {
        "" => [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"),
        known => known.to_owned(),
    }
}

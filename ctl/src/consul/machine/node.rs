//! Registers a machine's node, and keeps its `serfHealth` check alive.
//!
//! That is a TTL check, so a heartbeat only renews a lease and writes nothing to the log. A new leader restarts the TTL,
//! so time without a quorum does not count.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    time::Duration,
};

use bytes::Bytes;
use http::Method;
use serde_json::{Map, Value, json};
use tokio::time::{Instant, sleep_until, timeout};

use super::{Machine, Mode, Token};
use crate::{
    consul::{ApiError, api::Request, encoded, text},
    print::warn,
};

pub(crate) const LIVENESS_CHECK: &str = "serfHealth";
/// Consul's name for the check. The members recognize an agent's node by it.
const AGENT_CHECK_NAME: &str = "Serf Health Status";
/// Followed by the host name, which tells a new machine from the former one at its address.
const REGISTER_CHECK_NAME: &str = "Registration from ";
/// Outlasts a restart, or two silent members in a row.
const LIVENESS_TTL: &str = "11s";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);
const HEARTBEAT_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct Node {
    pub(super) configured_name: RefCell<Option<String>>,
    pub(super) meta: RefCell<Map<String, Value>>,
    /// An agent's address, once it is known.
    pub(super) address: RefCell<Option<String>>,
    /// The node whose check this process keeps alive.
    claimed: RefCell<Option<String>>,
    /// Whether a running machine at another address has the node's name.
    pub(super) is_taken: Cell<bool>,
    last_warning: RefCell<String>,
}

impl Node {
    pub(super) fn warn_once(&self, warning: &str) {
        if self.last_warning.replace(warning.to_owned()) != warning {
            warn(warning);
        }
    }
}

/// What the cluster has under a node's name.
#[derive(Default)]
pub(super) struct NodeListing {
    /// The reply to `catalog/node`.
    pub(super) catalog: Value,
    /// The reply to `agent/checks`.
    pub(super) checks: Value,
}

impl NodeListing {
    fn is_alive_elsewhere(&self, address: &str) -> bool {
        let check = &self.checks[LIVENESS_CHECK];
        let listed = text(&self.catalog["Node"], "Address");
        check["Type"] == "ttl" && check["Status"] == "passing" && !listed.is_empty() && listed != address
    }
}

pub(crate) fn host_name() -> String {
    hostname::get().unwrap_or_default().to_string_lossy().into_owned()
}

impl Machine {
    fn node_request(&self, node: Option<&str>, method: Method, path: &str, body: Bytes) -> Request {
        Request { node: node.map(str::to_owned), ..self.link.request(method, path, &Token::Own, body) }
    }

    async fn read_as(&self, node: Option<&str>, path: &str) -> Result<Value, ApiError> {
        self.link.api.call(&self.node_request(node, Method::GET, path, Bytes::new())).await
    }

    async fn list_node(&self, name: &str) -> Result<NodeListing, ApiError> {
        Ok(NodeListing {
            catalog: self.read_as(None, &format!("catalog/node/{}", encoded(name))).await?,
            checks: self.read_as(Some(name), "agent/checks").await?,
        })
    }

    /// Registers an agent's node. Returns what the node had before.
    pub(super) async fn register_named_node(&self, name: &str) -> Result<NodeListing, ApiError> {
        let known = self.node.address.borrow().clone();
        let address = match known {
            Some(address) => address,
            None => text(&self.read_as(None, "agent/self").await?["Member"], "Addr").to_owned(),
        };
        self.node.address.replace(Some(address.clone()));

        let listing = self.list_node(name).await?;
        if self.yields_name(name, &address, &listing) {
            return Ok(listing);
        }

        let mut meta = self.node.meta.borrow().clone();
        meta.insert("consul-network-segment".to_owned(), "".into());
        let tagged = tagged_addresses(&address);
        let listed = &listing.catalog["Node"];
        if listed["Address"] != address
            || listed["Meta"].as_object() != Some(&meta)
            || listed["TaggedAddresses"] != tagged
        {
            let node = json!({ "ID": node_id(listed), "Node": name, "Address": address, "NodeMeta": meta, "TaggedAddresses": tagged });
            self.link.put("catalog/register", &Token::Own, &node).await?;
            let found = self.read_as(Some(name), "agent/self").await?;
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
    pub(super) async fn register_node_at_address(&self) -> Result<(), ApiError> {
        // Read the node before its registrations, because the cluster may lose both between two requests. In the
        // opposite order, this could see the old services and then a node without a name, and take that to be in use.
        let caller = self.read_as(None, "agent/self").await?;
        let services = self.read_as(None, "agent/services").await?;
        let checks = self.read_as(None, "agent/checks").await?;
        let address = text(&caller["Member"], "Addr");
        let current = text(&caller["Config"], "NodeName");
        // With IDs that all callers share, instances have no node, and the address may be a proxy's.
        let keeps_alive = self.options.mode == Mode::Register && caller["DebugConfig"]["SharedIDs"] != true;

        let host = host_name();
        let configured = self.node.configured_name.borrow().clone();
        let former_host = text(&checks[LIVENESS_CHECK], "Name").strip_prefix(REGISTER_CHECK_NAME);
        // A node in use keeps its name, because its registrations would stay behind. An unnamed one goes by its address.
        let is_unused = current == address && services == json!({}) && checks == json!({});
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
        let listed = &listing.catalog["Node"];
        if name != current || meta.iter().any(|(key, value)| listed["Meta"][key] != *value) {
            let node = json!({ "ID": node_id(listed), "Node": name, "Address": address, "NodeMeta": meta });
            self.link.put("catalog/register", &Token::Own, &node).await?;
        }
        if keeps_alive {
            self.claim(name, &format!("{REGISTER_CHECK_NAME}{host}"), &listing).await?;
            if name != current && former_host.is_some() && listed.is_null() {
                // Until its check expired, the former machine's instances would pass the leader's probes of this one.
                let path = format!("agent/check/fail/{LIVENESS_CHECK}?note=Another+machine+has+this+address");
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
        let check = &listing.checks[LIVENESS_CHECK];
        let has_agent = check["Name"] == AGENT_CHECK_NAME && check["Status"] == "passing";
        Ok(!has_agent && !listing.is_alive_elsewhere(address))
    }

    /// Two machines with one name would replace each other's registrations, so the later one waits.
    fn yields_name(&self, name: &str, address: &str, listing: &NodeListing) -> bool {
        let is_taken = listing.is_alive_elsewhere(address);
        self.node.is_taken.set(is_taken);
        if is_taken {
            self.node.claimed.take();
            let other = text(&listing.catalog["Node"], "Address");
            self.node.warn_once(&format!("the node {name:?} is running at {other}; waiting until it stops"));
        }
        is_taken
    }

    async fn claim(&self, name: &str, check_name: &str, listing: &NodeListing) -> Result<(), ApiError> {
        let listed = &listing.checks[LIVENESS_CHECK];
        let is_claimed = self.node.claimed.borrow().as_deref() == Some(name);
        if is_claimed && listed["Type"] == "ttl" {
            return Ok(());
        }

        let check = json!({ "ID": LIVENESS_CHECK, "Name": check_name, "TTL": LIVENESS_TTL, "Status": "passing" });
        let request = self.node_request(Some(name), Method::PUT, "agent/check/register", check.to_string().into());
        self.link.api.call::<Value>(&request).await?;
        self.node.claimed.replace(Some(name.to_owned()));
        self.link.api.call::<Value>(&self.heartbeat(&Token::Own)).await.map(drop)
    }

    /// Replaces the node's check with one that does not expire. Programs that share the node keep working without
    /// `consul register`, and the check's name still tells this machine from the next one at its address.
    pub(super) async fn suspend_liveness(&self) {
        let Some(name) = self.node.claimed.take() else { return };
        let check_name = format!("{REGISTER_CHECK_NAME}{}", host_name());
        let check = json!({ "CheckID": LIVENESS_CHECK, "Name": check_name, "Status": "passing" });
        let body = json!({ "Node": name, "SkipNodeUpdate": true, "Check": check });
        let outcome = timeout(STOP_TIMEOUT, self.link.put("catalog/register", &Token::Own, &body)).await;
        if !matches!(outcome, Ok(Ok(()))) {
            warn(format_args!(
                "cannot suspend {LIVENESS_CHECK}; the node {name:?} fails until this command runs again"
            ));
        }
    }

    /// The request that removes an agent's node with its instances and sessions.
    pub(crate) fn departure(&self, token: &Token) -> Request {
        self.link.request(
            Method::PUT,
            "catalog/deregister",
            token,
            json!({ "Node": self.link.node }).to_string().into(),
        )
    }

    /// The request that shows the machine to be alive. It needs write permission on the node.
    pub(crate) fn heartbeat(&self, token: &Token) -> Request {
        let path = format!("agent/check/pass/{LIVENESS_CHECK}?note=Agent+alive+and+reachable");
        let request = self.link.request(Method::PUT, &path, token, Bytes::new());
        Request { node: self.link.node.clone().or_else(|| self.node.claimed.borrow().clone()), ..request }
    }

    /// Sends heartbeats, which also find out whether the current member works. Never completes.
    pub(super) async fn stay_alive(&self) {
        let mut was_cut_off = false;
        loop {
            let started = Instant::now();
            let is_claimed = self.node.claimed.borrow().is_some();
            let request = if is_claimed {
                self.heartbeat(&Token::Own)
            } else {
                self.link.request(Method::GET, "health/checks/consul", &Token::Own, Bytes::new())
            };
            let outcome = self.link.api.test_contact(&request).await;

            let is_cut_off = outcome.as_ref().is_err_and(ApiError::is_transient);
            match outcome {
                Err(error) if is_cut_off && !was_cut_off => warn(format_args!("{error}; trying the next member")),
                // In both cases, the cluster may have lost registrations.
                Err(ApiError::Refused { status: 404, .. }) => self.round_due.notify_one(),
                _ if was_cut_off && !is_cut_off => self.round_due.notify_one(),
                Err(ApiError::Refused { status: 403, body, .. }) if is_claimed => {
                    self.node.warn_once(&format!("cannot keep this machine's node alive: {body}"));
                }
                _ => {}
            }
            was_cut_off = is_cut_off;
            sleep_until(started + if is_cut_off { HEARTBEAT_RETRY_INTERVAL } else { HEARTBEAT_INTERVAL }).await;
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

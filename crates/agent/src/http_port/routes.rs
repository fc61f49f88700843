//! The routes whose effect the agent must remember, or whose reply it completes.
//!
//! A member decides about each request first. If none can, a deregistration, a report or a repeated registration still
//! counts when it has the token of the registration, and reaches the cluster in a later round. Any other registration
//! waits for a member's decision (`machine::waiting`).

use std::{
    rc::Rc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use conclave_consul::for_agents::{NODE_MAINTENANCE, OUTAGE_HEADER};
use conclave_net::value::boolean;
use conclave_registry::{Health, liveness};
use http::{Method, Response, StatusCode};
use percent_encoding::percent_decode_str;
use serde_json::{Map, Value};
use tokio::{task::spawn_local, time::timeout};

use super::{Refusal, Reply};
use crate::{
    Definition, Kind,
    api::{NO_LEADER, Request, says_no_leader},
    definitions::normalized_fields,
    machine::{Key, Machine, Maintenance, NO_LIVENESS, Report, Services, Token, Waiting, maintenance_id},
    spec::{Runnable, Spec, SpecError, is_script},
    text,
};

/// How long a change waits for earlier ones, and for a round.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);

enum Change {
    Register(Kind),
    Deregister(Key),
    /// Holds the ID of the check that shows the maintenance.
    Maintenance(String),
}

pub(super) struct Call {
    pub(super) machine: Rc<Machine>,
    pub(super) request: Request,
    token: Token,
}

pub(super) async fn dispatch(machine: Rc<Machine>, request: Request, token: Token) -> Reply {
    let route = request.route().to_owned();
    let call = Call { machine, request, token };
    if call.request.method == Method::GET && route == "agent/checks" {
        return call.list_checks().await;
    }
    if call.request.method == Method::GET
        && let Some((field @ ("id" | "name"), value)) =
            route.strip_prefix("agent/health/service/").and_then(|rest| rest.split_once('/'))
    {
        return call.health(field == "id", &decoded(value)).await;
    }
    if call.request.method != Method::PUT {
        return call.forward().await;
    }
    if call.machine.is_name_taken() && (route.starts_with("agent/") || route == "session/create") {
        return Err(Refusal::internal("another running machine has this agent's node name; set node_name or --node"));
    }
    if route == "session/create" && call.machine.session_would_outlive_machine(&call.request.body) {
        return Err(Refusal::internal(NO_LIVENESS));
    }

    let segments: Vec<_> = route.splitn(4, '/').collect();
    let change = match segments[..] {
        ["agent", "service", "register"] => Change::Register(Kind::Service),
        ["agent", "check", "register"] => Change::Register(Kind::Check),
        ["agent", "service", "deregister", id] => Change::Deregister((Kind::Service, decoded(id))),
        ["agent", "check", "deregister", id @ liveness::CHECK_ID] => {
            return Err(Refusal::invalid(format!("{id} is the agent's own check")));
        }
        ["agent", "check", "deregister", id] => Change::Deregister((Kind::Check, decoded(id))),
        ["agent", "service", "maintenance", id] => Change::Maintenance(maintenance_id(&decoded(id))),
        ["agent", "maintenance"] => Change::Maintenance(NODE_MAINTENANCE.to_owned()),
        ["agent", "check", verb, id] => return to_the_end(call.report(verb.to_owned(), decoded(id))).await,
        ["agent", "leave"] => return to_the_end(call.leave()).await,
        ["agent", "reload"] => return to_the_end(call.reload()).await,
        _ => return call.forward().await,
    };
    to_the_end(call.change(change)).await
}

fn decoded(segment: &str) -> String {
    percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

/// Continues even if the client disconnects, because the agent must learn what the member did.
async fn to_the_end(work: impl Future<Output = Reply> + 'static) -> Reply {
    spawn_local(work).await.map_err(|error| Refusal::internal(error.to_string()))?
}

fn is_accepted(reply: &Reply) -> bool {
    reply.as_ref().is_ok_and(|response| response.status() == StatusCode::OK)
}

/// Whether the cluster is unavailable, or has lost the registration.
pub(super) fn is_undecided(reply: &Reply) -> bool {
    reply.as_ref().ok().is_none_or(|response| matches!(response.status().as_u16(), 404 | 500))
}

impl Call {
    pub(super) async fn forward(&self) -> Reply {
        let response = self.send(self.request.clone()).await?;
        let token = self.machine.link.secret(&self.token);
        if response.status() != StatusCode::FORBIDDEN || token == self.request.token {
            return Ok(response);
        }

        // The default token was rotated while this query was blocked.
        let mut request = Request { token, ..self.request.clone() };
        request.stop_blocking();
        self.send(request).await
    }

    async fn send(&self, request: Request) -> Reply {
        Ok(self.machine.link.api.forward(request).await?)
    }

    fn json_body(&self) -> Result<Value, Refusal> {
        serde_json::from_slice(&self.request.body)
            .map_err(|error| Refusal::invalid(format!("Request decode failed: {error}")))
    }

    async fn change(self, change: Change) -> Reply {
        let turn = timeout(TURN_TIMEOUT, self.machine.turn.lock()).await;
        let _turn = turn.map_err(|_| Refusal::internal("earlier registrations are still waiting for the cluster"))?;
        if self.machine.is_leaving() {
            return Err(Refusal::internal("the agent is leaving the cluster"));
        }
        let reply = match change {
            Change::Register(kind) => self.register(kind).await,
            Change::Deregister(key) => self.deregister(&key).await,
            Change::Maintenance(id) => self.set_maintenance(id).await,
        };
        if is_accepted(&reply) {
            self.machine.save().await.map_err(Refusal::internal)?;
        }
        reply
    }

    async fn register(&self, kind: Kind) -> Reply {
        let definition = Definition::from_request(kind, self.json_body()?).map_err(Refusal::invalid)?;
        if definition.checks().iter().any(is_script) {
            return Err(Refusal::internal(
                "Scripts are disabled on this agent from remote calls; define the check in a file",
            ));
        }
        let spec = Spec::parse(definition, Runnable::FOR_PROGRAMS).map_err(|error| match error {
            SpecError::CannotRun(reason) => Refusal::invalid(format!("Invalid check: {reason}")),
            SpecError::Rejected(reason) => Refusal::invalid(reason),
        })?;
        if let Some(id) = self.machine.contested_id(&spec, &self.token) {
            let reason = format!("Permission denied: another token has registered the ID {id:?}; deregister it first");
            return Err(Refusal(StatusCode::FORBIDDEN, reason));
        }

        let replaces_checks =
            self.request.parameter("replace-existing-checks").is_some_and(|value| boolean(&value) != Some(false));
        let lacks_node = self.machine.would_outlive_machine(&spec);
        let reply = if lacks_node {
            Err(Refusal::internal(NO_LIVENESS))
        } else {
            self.send(Request { body: spec.first_body().to_string().into(), ..self.request.clone() }).await
        };
        let services = if is_accepted(&reply) {
            self.list(Kind::Service, &self.token).await.ok()
        } else if is_undecided(&reply) && self.machine.was_accepted(&spec, &self.token) {
            self.machine.round_due.notify_one();
            None
        } else if self.must_wait(&spec, &reply) && !(lacks_node && self.machine.is_node_refused()) {
            return self.wait_for_member(spec, replaces_checks);
        } else {
            return reply;
        };

        self.machine.remove_superseded(&spec, &self.token);
        self.machine.adopt(spec, self.token.clone(), replaces_checks, services.as_ref());
        Ok(Response::default())
    }

    /// Whether no member could decide about a registration.
    fn must_wait(&self, spec: &Spec, reply: &Reply) -> bool {
        let Ok(response) = reply else { return true };
        // A member of 0.7 sends no such header.
        let is_outage = response.headers().contains_key(OUTAGE_HEADER) || says_no_leader(response.body());
        // The cluster is back, but no round has sent the check's service yet.
        let is_early = response.status() == StatusCode::NOT_FOUND && self.machine.has_waiting_owner(spec, &self.token);
        is_outage || is_early
    }

    fn wait_for_member(&self, spec: Spec, replaces_checks: bool) -> Reply {
        let waiting = Waiting::new(spec, self.token.clone(), replaces_checks, Some(Instant::now()));
        let added = self.machine.add_waiting(waiting);
        added.map_err(|reason| Refusal::internal(format!("{NO_LEADER} answered, and {reason}")))?;
        Ok(Response::default())
    }

    /// The node's services or checks by ID. There are none if the token is no longer valid.
    async fn list(&self, kind: Kind, token: &Token) -> Result<Services, Refusal> {
        let path = format!("agent/{}s", kind.name());
        let response = self.send(self.machine.link.request(Method::GET, &path, token, Bytes::new())).await?;
        if response.status().is_server_error() {
            return Err(Refusal::internal(String::from_utf8_lossy(response.body())));
        }
        Ok(serde_json::from_slice(response.body()).unwrap_or_default())
    }

    pub(super) fn has_token(&self, token: &Token) -> bool {
        self.machine.link.is_same(token, &self.token)
    }

    async fn deregister(&self, key: &Key) -> Reply {
        let was_waiting = self.machine.remove_waiting(key, &self.token);
        if was_waiting {
            self.machine.save().await.map_err(Refusal::internal)?;
        }

        let reply = self.forward().await;
        let (kind, id) = key;
        let (own, others): (Vec<_>, Vec<_>) =
            self.machine.holders(key).into_iter().partition(|token| self.has_token(token));
        if is_accepted(&reply) {
            // Of several entries with one ID, the member has removed only those that the caller may write.
            for token in &others {
                if self.list(*kind, token).await?.contains_key(id) {
                    return reply;
                }
            }
            self.machine.mark_deregistered(key);
        } else if was_waiting && own.is_empty() {
            return Ok(Response::default());
        } else if own.is_empty() || !others.is_empty() || !is_undecided(&reply) {
            return reply;
        }
        self.machine.remove(key);
        Ok(Response::default())
    }

    async fn set_maintenance(&self, id: String) -> Reply {
        let reply = self.forward().await;
        if is_accepted(&reply) {
            let mut all = self.machine.maintenance.borrow_mut();
            if self.request.parameter("enable").and_then(|value| boolean(&value)) == Some(true) {
                all.insert(id, Maintenance { path: self.request.path.clone(), token: self.token.clone() });
            } else {
                all.remove(&id);
            }
        }
        reply
    }

    /// The status and output of a report, or `None` if it is invalid.
    fn reported(&self, verb: &str) -> Option<(Health, String)> {
        let status = match verb {
            "pass" => Health::Passing,
            "warn" => Health::Warning,
            "fail" => Health::Critical,
            "update" => {
                let fields = normalized_fields(self.json_body().ok()?, "a report").ok()?;
                let status = [Health::Passing, Health::Warning, Health::Critical]
                    .into_iter()
                    .find(|status| fields["status"] == status.as_str())?;
                return Some((status, text(&fields, "output").to_owned()));
            }
            _ => return None,
        };
        Some((status, self.request.parameter("note").unwrap_or_default()))
    }

    async fn report(self, verb: String, id: String) -> Reply {
        let checks = self.machine.checks_named(&id);
        if id == liveness::CHECK_ID || checks.iter().any(|check| check.spec.local().is_some()) {
            return Err(Refusal::internal(format!("CheckID {id:?} does not have associated TTL")));
        }

        let (checks, others): (Vec<_>, Vec<_>) =
            checks.into_iter().partition(|check| self.has_token(&check.token.borrow()));
        let _pending: Vec<_> = checks.iter().map(|check| check.begin_report()).collect();
        let at = Instant::now();
        let reply = self.forward().await;

        // If several services have the check, the member may have applied the report to only some of them.
        if is_accepted(&reply) {
            others.iter().for_each(|check| check.forget_health());
        }
        let counts = !checks.is_empty() && (is_accepted(&reply) || is_undecided(&reply));
        let Some((health, output)) = self.reported(&verb).filter(|_| counts) else { return reply };
        for check in &checks {
            check.record(Report { health, output: output.clone(), at });
        }
        if !is_accepted(&reply) {
            self.machine.round_due.notify_one();
        }
        Ok(Response::default())
    }

    async fn reload(self) -> Reply {
        // A heartbeat changes nothing, and tells whether the caller may write the node.
        let reply = self.send(self.machine.heartbeat(&self.token)).await;
        if is_accepted(&reply) {
            self.machine.reload().await.map_err(Refusal::internal)?;
        }
        reply
    }

    async fn leave(self) -> Reply {
        let _turn = self.machine.turn.lock().await;
        let reply = self.send(self.machine.departure(&self.token)).await;
        if is_accepted(&reply) {
            self.machine.mark_as_left();
        }
        reply
    }

    /// The members know every check that runs here as a TTL check.
    async fn list_checks(&self) -> Reply {
        let response = self.forward().await?;
        let Ok(mut listed) = serde_json::from_slice::<Map<String, Value>>(response.body()) else { return Ok(response) };
        listed.remove(liveness::CHECK_ID);
        for (id, fields) in &mut listed {
            let kind = self.machine.checks_named(id).iter().find_map(|check| Some(check.spec.local()?.kind()));
            if let Some((field, kind)) = fields.get_mut("Type").zip(kind) {
                *field = kind.into();
            }
        }
        Ok(response.map(|_| Value::Object(listed).to_string().into()))
    }
}

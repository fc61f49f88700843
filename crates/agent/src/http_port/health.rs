//! `agent/health`, which load balancers poll. They would take the loss of all members for the failure of every
//! instance, and a member without a leader does not learn of failures. So the machine's own knowledge counts too.

use std::time::Duration;

use bytes::Bytes;
use conclave_registry::Health;
use http::{Response, StatusCode};
use serde_json::{Value, json};
use tokio::time::timeout;

use super::{
    Reply,
    routes::{Call, is_undecided},
};
use crate::machine::LocalHealth;

/// A member without a leader answers after one second.
const MEMBER_TIMEOUT: Duration = Duration::from_millis(1_500);

fn status_code(health: Health) -> StatusCode {
    match health {
        Health::Passing => StatusCode::OK,
        Health::Warning => StatusCode::TOO_MANY_REQUESTS,
        Health::Critical | Health::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
    }
}

impl Call {
    pub(super) async fn health(&self, is_by_id: bool, wanted: &str) -> Reply {
        let local = self.machine.local_health(|spec| {
            if is_by_id { spec.definition.id == wanted } else { spec.name.eq_ignore_ascii_case(wanted) }
        });
        let Some(worst) = local.iter().map(|service| service.health).max() else { return self.forward().await };

        // Without a member's decision, only the token of the registration may learn its health.
        let can_answer_alone = local.iter().all(|service| service.is_complete && self.has_token(&service.token));
        let reply = if can_answer_alone {
            timeout(MEMBER_TIMEOUT, self.forward()).await.ok().filter(|reply| !is_undecided(reply))
        } else {
            Some(self.forward().await)
        };

        let mut response = match reply.transpose()? {
            Some(response) => {
                let listed = Health::ALL.into_iter().find(|health| status_code(*health) == response.status());
                if listed.is_none_or(|listed| listed >= worst) {
                    return Ok(response);
                }
                response.map(|body| worsened(&body, &local, worst))
            }
            None => {
                let summary = json!({ "AggregatedStatus": worst });
                Response::new(if is_by_id { summary } else { json!([summary]) }.to_string().into())
            }
        };
        if self.request.parameter("format").as_deref() == Some("text") {
            *response.body_mut() = worst.as_str().into();
        }
        *response.status_mut() = status_code(worst);
        Ok(response)
    }
}

/// Corrects the summaries of those services in a member's reply that have the `worst` status here.
fn worsened(body: &[u8], local: &[LocalHealth], worst: Health) -> Bytes {
    let mut body: Value = serde_json::from_slice(body).unwrap_or_default();
    let summaries = match &mut body {
        Value::Array(summaries) => &mut summaries[..],
        single => std::slice::from_mut(single),
    };
    for summary in summaries {
        if local.iter().any(|service| service.health == worst && summary["Service"]["ID"] == service.id) {
            summary["AggregatedStatus"] = worst.as_str().into();
        }
    }
    body.to_string().into()
}

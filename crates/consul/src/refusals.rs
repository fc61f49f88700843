//! Tells the member which registrations it has refused, and which its agents have.
//!
//! A request can fail before its body is read, as with a wrong token, and only the body names the service. So the start
//! of the body is copied while the route reads it, or read afterwards.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use conclave_api::{Origin, Refusal, RefusalCause, Registration, RegistrationKind};
use conclave_state::memory::Backlog;
use http::request::Parts;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;

use crate::{
    Frontend,
    fields::Fields,
    reply::{Error, Reply},
    route::{self, Route},
    write::WriteRoute,
};

/// Twice the largest instance. The service of a longer request stays unnamed.
const MAX_COPIED_BYTES: usize = 64 << 10;
/// How long a refusal waits for the rest of the body.
const BODY_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether this route registers something, or reports that an agent has refused to.
pub(crate) fn is_tracked(route: Route) -> bool {
    matches!(
        route,
        Route::AgentRefusal | Route::Write(WriteRoute::Register | WriteRoute::AddCheck | WriteRoute::CatalogRegister)
    )
}

/// Returns the registration in a body, as far as it can be read. The node is empty unless the body names one. Returns `None`
/// if the route registers nothing.
pub(crate) fn registration_in(route: Route, body: &[u8]) -> Option<Registration> {
    let Route::Write(route) = route else { return None };
    let parse = || Fields::parse(body).unwrap_or_default();
    // Returns the first of these fields that is set.
    let text = |fields: &mut Fields, names: &[&str]| {
        names
            .iter()
            .filter_map(|name| fields.take::<String>(name).ok())
            .find(|text| !text.is_empty())
            .unwrap_or_default()
    };
    let instance = |fields: &mut Fields, name_field: &str, node: String| {
        let (service, id) = (text(fields, &[name_field]), text(fields, &["ID"]));
        let id = if id.is_empty() { service.clone() } else { id };
        Registration { kind: RegistrationKind::Instance, service, id, node }
    };

    Some(match route {
        WriteRoute::Register => instance(&mut parse(), "Name", String::new()),
        WriteRoute::AddCheck => {
            let mut fields = parse();
            let (service, id) = (text(&mut fields, &["ServiceID"]), text(&mut fields, &["ID", "CheckID", "Name"]));
            Registration { kind: RegistrationKind::Check, service, id, node: String::new() }
        }
        WriteRoute::CatalogRegister => {
            let mut fields = parse();
            let node = text(&mut fields, &["Node"]);
            match fields.take::<Fields>("Service").unwrap_or_default() {
                service if service.is_blank() => {
                    Registration { kind: RegistrationKind::Node, service: String::new(), id: String::new(), node }
                }
                mut service => instance(&mut service, "Service", node),
            }
        }
        _ => return None,
    })
}

impl Frontend {
    /// Serves a route for which [`is_tracked`] holds.
    pub(crate) async fn serve_tracked(
        &self,
        found: route::Match,
        parts: &mut Parts,
        body: impl Body<Data = Bytes> + Unpin,
        backlog: &Backlog,
    ) -> Reply {
        let route = found.route;
        let origin = Origin::of(parts);
        let source = self.own_addresses.source(origin.map(|origin| origin.ip()), &parts.headers, &self.options).await;
        let caller = source.caller(&self.options);
        let on_callers_node = |mut registration: Registration| {
            if registration.node.is_empty() {
                caller.node().clone_into(&mut registration.node);
            }
            registration
        };

        let mut body = CopiedBody { body, copy: Vec::new(), has_ended: false };
        let reply = self.serve(found, parts, &mut body, backlog).await;
        match &reply {
            Ok(_) if route == Route::AgentRefusal => {
                let refusal: Refusal = serde_json::from_slice(&body.copy)
                    .map_err(|error| Error::invalid(format!("Request decode failed: {error}")))?;
                let registration = on_callers_node(refusal.registration);
                self.gate.record_refusal(Refusal { registration, ..refusal }, origin);
            }
            Ok(_) if self.gate.refusals().is_empty() => {}
            Ok(_) => {
                if let Some(accepted) = registration_in(route, &body.copy) {
                    self.gate.refusals().forget(on_callers_node(accepted));
                }
            }
            // An agent repeats these by itself.
            Err(error)
                if error.cause() == RefusalCause::Outage
                    && caller.is_named
                    && route != Route::Write(WriteRoute::CatalogRegister) => {}
            Err(error) => {
                let _ = tokio::time::timeout(BODY_TIMEOUT, body.complete_copy()).await;
                if let Some(refused) = registration_in(route, &body.copy) {
                    self.gate
                        .record_refusal(Refusal::new(on_callers_node(refused), error.cause(), &error.text), origin);
                }
            }
        }
        reply
    }
}

/// A body that keeps its first [`MAX_COPIED_BYTES`].
struct CopiedBody<B> {
    body: B,
    copy: Vec<u8>,
    has_ended: bool,
}

impl<B: Body<Data = Bytes> + Unpin> CopiedBody<B> {
    async fn complete_copy(&mut self) {
        while !self.has_ended && self.copy.len() < MAX_COPIED_BYTES {
            self.frame().await;
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CopiedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let next = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        match &next {
            Some(Ok(frame)) => {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                let free_bytes = MAX_COPIED_BYTES - self.copy.len();
                self.copy.extend_from_slice(&data[..data.len().min(free_bytes)]);
            }
            Some(Err(_)) | None => self.has_ended = true,
        }
        Poll::Ready(next)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

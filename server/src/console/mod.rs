//! Serves the web console at `/ui/`: its embedded files, and `POST /ui/api/NAME` for the [`methods`] that it calls.
//!
//! # Invariants
//!
//! - The console has no identity of its own. Calls take the JSON gateway's path with the user's token, so permissions, limits and the
//!   audit log apply as usual. Cookies and client certificates, which browsers send unasked, identify nobody.
//! - Every request passes the host check, and every call passes the same-origin check (`guard`).
//! - Stored data leaves only as JSON, never as a document.
//!
//! The pages are in `console/src`, and `docs/console.md` is the manual.

mod files;
mod guard;
pub mod methods;

use std::{rc::Rc, sync::Arc};

use conclave_api::{Api, Readers, Status};
use conclave_node::handle::Handle;
use conclave_state::{error::Code, members, memory::Budget};
use http::{HeaderValue, Method, Response, StatusCode, header, request::Parts};

use crate::{
    config::{Config, ConsoleMode},
    gateway::{Gateway, Routes, reject},
    http::{Access, not_allowed, plain, reply},
    transport::{Body, Incoming},
};

/// The console's settings, shared by all runtimes.
pub struct ConsoleSettings {
    read_only: bool,
    serves_zookeeper: bool,
    access: Access,
    routes: Arc<Routes>,
}

impl ConsoleSettings {
    /// Returns `None` if the console is turned off.
    #[must_use]
    pub fn new(config: &Config) -> Option<Self> {
        let (read_only, writes) = match config.http.console {
            ConsoleMode::On => (false, methods::WRITES),
            ConsoleMode::ReadOnly => (true, &[][..]),
            ConsoleMode::Off => return None,
        };
        Some(Self {
            read_only,
            serves_zookeeper: !config.zookeeper.listen.is_empty(),
            access: Access::new(config),
            routes: Arc::new(Routes::of(&[methods::READS, writes].concat())),
        })
    }
}

/// The console of one tokio runtime. Each thread that serves clients has its own.
pub struct Console {
    settings: Arc<ConsoleSettings>,
    gateway: Gateway,
    handle: Handle,
}

/// Returns whether `path` belongs to the console. The root path, which redirects to it, does not.
#[must_use]
pub fn is_path(path: &str) -> bool {
    path.starts_with("/ui/") || path == "/ui"
}

/// Adapts a call's response to a reverse proxy between the browser and this member.
fn adapt_to_proxies(mut response: Response<Body>) -> Response<Body> {
    // Otherwise nginx holds back the events of a watch until its buffer is full.
    response.headers_mut().insert("x-accel-buffering", HeaderValue::from_static("no"));

    // After status 401, a browser forgets its password for the proxy, and some proxies start a new login.
    if response.status() == StatusCode::UNAUTHORIZED {
        *response.status_mut() = StatusCode::FORBIDDEN;
        response.headers_mut().remove(header::WWW_AUTHENTICATE);
    }
    response
}

impl Console {
    #[must_use]
    pub fn new(settings: Arc<ConsoleSettings>, api: Rc<Api>, handle: Handle, readers: Arc<Readers>) -> Self {
        Self { gateway: Gateway::new(api, Arc::clone(&settings.routes), readers), settings, handle }
    }

    #[must_use]
    pub fn memory(&self) -> &Budget {
        self.gateway.memory()
    }

    pub async fn serve(&self, parts: &Parts, body: Incoming) -> Response<Body> {
        let path = parts.uri.path();
        let mut response = if let Some(refusal) = self.settings.access.refuse_console_host(parts) {
            refusal.map(Body::full)
        } else if let Some(name) = path.strip_prefix("/ui/api/") {
            self.call(name, parts, body).await
        } else if !matches!(parts.method, Method::GET | Method::HEAD) {
            not_allowed(&Method::GET).map(Body::full)
        } else if let Some(name) = path.strip_prefix("/ui/") {
            files::serve(name, &parts.headers).map(Body::full)
        } else {
            let mut redirect = plain(StatusCode::FOUND, "The web console is at /ui/\n");
            // A relative address keeps a proxy's path prefix, from both `/` and `/ui`.
            redirect.headers_mut().insert(header::LOCATION, HeaderValue::from_static("ui/"));
            redirect.map(Body::full)
        };
        guard::add_security_headers(response.headers_mut());
        response
    }

    async fn call(&self, name: &str, parts: &Parts, body: Incoming) -> Response<Body> {
        let streamed = false;
        let forbidden = |reason| reject(&Status::new(Code::PermissionDenied, reason), streamed);
        if let Err(reason) = guard::check_same_origin(parts) {
            forbidden(reason)
        } else if name == "Info" {
            reply(StatusCode::OK, "application/json", self.info()).map(Body::full)
        } else if self.settings.read_only && methods::WRITES.iter().any(|(write, _)| *write == name) {
            forbidden("conclave: the console is read-only (--console=read-only)")
        } else {
            adapt_to_proxies(self.gateway.call_route(name, parts, body).await)
        }
    }

    /// Describes the member to a page that has not logged in. `/metrics` shows the same facts about the cluster.
    fn info(&self) -> String {
        let status = self.handle.status();
        let store = self.handle.read_view();
        let member = |member: members::Member| {
            let connected = member.id == status.member || self.handle.connected_for(member.id).is_some();
            serde_json::json!({ "id": member.id.0.to_string(), "connected": connected })
        };
        let info = serde_json::json!({
            // Whether authentication is enabled.
            "auth": store.is_auth_enabled,
            "read_only": self.settings.read_only,
            "serves_zookeeper": self.settings.serves_zookeeper,
            "has_leader": status.leader.is_some(),
            "members": members::all(&store.view).into_iter().map(member).collect::<Vec<_>>(),
        });
        info.to_string()
    }
}

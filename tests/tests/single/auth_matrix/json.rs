//! Makes the same calls through the JSON gateway.

use std::{collections::BTreeMap, fs, net::SocketAddr};

use anyhow::{Context, Result};
use bytes::Bytes;
use conclave_api::Method;
use conclave_tests::{http1::post, process::root};
use conclave_wire::DESCRIPTORS;
use prost_reflect::{DescriptorPool, DynamicMessage};

use super::wire::{CallResult, watch_rejection};

pub(crate) struct Gateway {
    address: SocketAddr,
    pool: DescriptorPool,
    /// Gateway paths by full method name.
    paths: BTreeMap<String, String>,
}

impl Gateway {
    pub(crate) fn new(address: SocketAddr) -> Result<Self> {
        let routes = fs::read_to_string(root().join("server/src/gateway/golden/routes"))?;
        // If a method has two paths, either will do.
        let path = |line: &str| line.split_once(' ').map(|(path, method)| (method.to_owned(), path.to_owned()));
        Ok(Self {
            address,
            pool: DescriptorPool::decode(DESCRIPTORS)?,
            paths: routes.lines().filter_map(path).collect(),
        })
    }

    pub(crate) fn has(&self, method: Method) -> bool {
        self.paths.contains_key(&format!("{}.{}", method.service(), method.name()))
    }

    /// Sends one message and reads one, for unary and streaming methods alike.
    pub(crate) fn call(&self, method: Method, message: Bytes, token: Option<&str>) -> Result<CallResult> {
        let path = &self.paths[&format!("{}.{}", method.service(), method.name())];
        let service = self.pool.get_service_by_name(method.service()).context("unknown service")?;
        let described =
            service.methods().find(|described| described.name() == method.name()).context("unknown method")?;
        let body = serde_json::to_string(&DynamicMessage::decode(described.input(), message)?)?;
        let headers: Vec<_> = token.iter().map(|token| ("Authorization", *token)).collect();
        let line =
            post(self.address, path, &headers, &body)?.line()?.with_context(|| format!("nothing from {path}"))?;
        let rejected = line["message"].as_str().or(line["error"]["message"].as_str()).map(str::to_owned);
        let reason = line["result"]["cancel_reason"].as_str().and_then(watch_rejection);
        Ok(CallResult { message: None, rejection: rejected.or(reason) })
    }
}

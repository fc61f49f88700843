//! A client for the keys and sessions of the Consul API.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::{
    client::TIMEOUT,
    cluster::Cluster,
    consul::{Connection, Reply},
    process::free_ports,
};

#[derive(Clone, Debug)]
pub struct KeyClient {
    pub address: SocketAddr,
    /// Empty for none.
    pub token: String,
    pub timeout: Duration,
}

impl KeyClient {
    /// Gives member `n` a Consul port from its next start on, and returns a client for it.
    pub fn plan(cluster: &mut Cluster, n: usize) -> Result<Self> {
        let (address, _) = free_ports()?;
        cluster.members[n].flags.push(format!("--listen-consul-urls=http://{address}"));
        Ok(Self { address, token: String::new(), timeout: TIMEOUT })
    }

    #[must_use]
    pub fn with_token(&self, token: &str) -> Self {
        Self { token: token.trim().to_owned(), ..self.clone() }
    }

    /// Sends a request for a path below `/v1/`, without waiting for the reply.
    pub fn send(&self, method: &str, path: &str, body: &str) -> Result<Connection> {
        let separator = if path.contains('?') { '&' } else { '?' };
        let mut connection = Connection::with_timeout(self.address, self.timeout)?;
        connection.send(method, &format!("{path}{separator}token={}", self.token), body)?;
        Ok(connection)
    }

    pub fn call(&self, method: &str, path: &str, body: &str) -> Result<Reply> {
        self.send(method, path, body)?.receive()
    }

    /// Fails unless the status is 200.
    pub fn json(&self, method: &str, path: &str, body: &str) -> Result<Value> {
        self.call(method, path, body)?.ok().with_context(|| format!("{method} {path}"))?.json()
    }

    /// Returns whether the write took effect. `key` may be followed by a query.
    pub fn put(&self, key: &str, value: &str) -> Result<bool> {
        self.json("PUT", &format!("kv/{key}"), value)?.as_bool().context("the reply is not a boolean")
    }

    pub fn delete(&self, key: &str) -> Result<bool> {
        self.json("DELETE", &format!("kv/{key}"), "")?.as_bool().context("the reply is not a boolean")
    }

    /// Returns null for a missing key.
    pub fn entry(&self, key: &str) -> Result<Value> {
        let reply = self.call("GET", &format!("kv/{key}"), "")?;
        if reply.status == 404 { Ok(Value::Null) } else { Ok(reply.ok()?.json()?[0].take()) }
    }

    pub fn create_session(&self, settings: &str) -> Result<String> {
        Ok(self.json("PUT", "session/create", settings)?["ID"].as_str().context("no session ID")?.to_owned())
    }

    /// Returns whether the session exists.
    pub fn renew(&self, session: &str) -> Result<bool> {
        let reply = self.call("PUT", &format!("session/renew/{session}"), "")?;
        if reply.status == 404 { Ok(false) } else { reply.ok().map(|_| true) }
    }

    pub fn destroy(&self, session: &str) -> Result<()> {
        self.json("PUT", &format!("session/destroy/{session}"), "").map(drop)
    }

    pub fn acquire(&self, key: &str, session: &str) -> Result<bool> {
        self.put(&format!("{key}?acquire={session}"), "")
    }

    pub fn release(&self, key: &str, session: &str) -> Result<bool> {
        self.put(&format!("{key}?release={session}"), "")
    }

    /// Runs key operations as a transaction. Returns its entries, or `None` if it was rolled back.
    pub fn txn(&self, operations: &[Value]) -> Result<Option<Vec<Value>>> {
        let body: Value = operations.iter().map(|operation| json!({ "KV": operation })).collect();
        let reply = self.call("PUT", "txn", &body.to_string())?;
        if reply.status == 409 {
            return Ok(None);
        }
        let reply = reply.ok()?.json()?;
        Ok(Some(reply["Results"].as_array().context("no results")?.iter().map(|result| result["KV"].clone()).collect()))
    }

    /// Changes a key beside the lock if the session holds the lock, and returns the revision.
    pub fn fenced_write(&self, lock: &str, session: &str) -> Result<Option<u64>> {
        let results = self.txn(&[
            json!({ "Verb": "check-session", "Key": lock, "Session": session }),
            json!({ "Verb": "set", "Key": format!("{lock}-data"), "Flags": rand::random::<u64>() }),
        ])?;
        results.map(|results| results[1]["ModifyIndex"].as_u64().context("no index")).transpose()
    }
}

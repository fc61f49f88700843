//! The settings in a Consul agent's files that say where it listens, what it stores, and which tokens it has.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use serde_json::Value;

use super::{definitions::normalized_name, hcl::as_list};
use crate::print::warn;

const DEFAULT_PORT: u16 = 8500;

/// An empty text means that no file has the setting.
#[derive(Debug, Default)]
pub(crate) struct Settings {
    pub(super) agent_token: String,
    pub(super) default_token: String,
    data_dir: String,
    advertise_addr: String,
    bind_addr: String,
    client_addr: String,
    http_addr: String,
    http_port: String,
}

impl Settings {
    /// Reads a setting or a block. Adds the dotted names of those without effect to `ignored`.
    pub(super) fn add(&mut self, name: &str, value: Value, ignored: &mut Vec<String>) -> Result<(), String> {
        let field = match normalized_name(name).as_str() {
            "acl" | "acl.tokens" | "addresses" | "ports" => {
                for block in as_list(value) {
                    let Value::Object(fields) = block else { return Err(format!("{name} must be an object")) };
                    for (inner, value) in fields {
                        self.add(&format!("{name}.{inner}"), value, ignored)?;
                    }
                }
                return Ok(());
            }
            "acl.tokens.agent" | "aclagenttoken" => &mut self.agent_token,
            "acl.tokens.default" | "acltoken" => &mut self.default_token,
            "datadir" => &mut self.data_dir,
            "advertiseaddr" => &mut self.advertise_addr,
            "bindaddr" => &mut self.bind_addr,
            "clientaddr" => &mut self.client_addr,
            "addresses.http" => &mut self.http_addr,
            "ports.http" => &mut self.http_port,
            _ => {
                ignored.push(name.to_owned());
                return Ok(());
            }
        };
        match value {
            Value::Null => {}
            Value::String(text) => text.trim().clone_into(field),
            Value::Number(number) => number.to_string().trim_end_matches(".0").clone_into(field),
            _ => return Err(format!("{name} must be a string or a number")),
        }
        Ok(())
    }

    pub(crate) fn data_dir(&self) -> Option<PathBuf> {
        (!self.data_dir.is_empty()).then(|| PathBuf::from(&self.data_dir))
    }

    /// The node's address, or `None` if the files leave it open.
    pub(crate) fn advertised(&self) -> Result<Option<IpAddr>, String> {
        let given = [("advertise_addr", &self.advertise_addr), ("bind_addr", &self.bind_addr)];
        let Some((name, text)) = given.into_iter().find(|(_, text)| !text.is_empty()) else { return Ok(None) };
        // The usual template asks for the machine's address on the site's network, which is the default.
        if text.trim_matches(['{', '}', ' ']) == "GetPrivateIP" {
            return Ok(None);
        }
        // Consul's agent reaches its servers from `bind_addr`, so the members most likely see that address.
        if name == "bind_addr" && text.starts_with("{{") {
            warn("ignoring the template in bind_addr; the node has the address that the members see, or --advertise");
            return Ok(None);
        }
        let ip = parse_ip(text).ok_or_else(|| format!("{name} {text:?} is not an IP address; set --advertise"))?;
        Ok((!ip.is_unspecified()).then_some(ip))
    }

    pub(crate) fn listen_addresses(&self) -> Result<Vec<SocketAddr>, String> {
        let port = match self.http_port.as_str() {
            "" => DEFAULT_PORT,
            text => text.parse().map_err(|_| format!("ports.http {text:?} is not a port; set --listen"))?,
        };
        let given = [("addresses.http", &self.http_addr), ("client_addr", &self.client_addr)];
        let Some((name, list)) = given.into_iter().find(|(_, list)| !list.is_empty()) else {
            return Ok(vec![(Ipv4Addr::LOCALHOST, port).into()]);
        };
        let addresses = list.split_whitespace().map(|text| Some(SocketAddr::new(parse_ip(text)?, port)));
        addresses
            .collect::<Option<_>>()
            .ok_or_else(|| format!("{name} {list:?} is not a list of IP addresses; set --listen"))
    }
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    text.trim_matches(['[', ']']).parse().ok()
}

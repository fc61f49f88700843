//! The settings in a Consul agent's files that say where it listens, whom it serves, what it stores, and which tokens it has.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::PathBuf,
};

use conclave_net::{network::Network, value::boolean};
use rustix::process::Signal;
use serde_json::Value;

use crate::{definitions::normalized_name, hcl::as_list, interfaces::evaluate_templates, log::warn};

const DEFAULT_HTTP_PORT: u16 = 8500;
const DEFAULT_DNS_PORT: u16 = 8600;

/// An empty text means that no file has the setting.
#[derive(Debug, Default)]
pub struct Settings {
    pub(crate) agent_token: String,
    pub(crate) default_token: String,
    data_dir: String,
    advertise_addr: String,
    bind_addr: String,
    client_addr: String,
    http_addr: String,
    http_port: String,
    dns_addr: String,
    dns_port: String,
    leaves_on_terminate: bool,
    leaves_on_interrupt: bool,

    /// The networks that may send writes. If there are none, all may.
    pub(crate) writers: Vec<Network>,
    /// The prefixes of the paths that are refused.
    pub(crate) blocked_endpoints: Vec<String>,
    pub(crate) max_connections_per_client: Option<usize>,
    acl_enabled: Option<bool>,
    acl_default_policy: String,
    verifies_clients: bool,
    /// An ignored setting that may be a mistyped or misplaced restriction.
    unknown_http_setting: Option<String>,
}

impl Settings {
    /// Reads a setting or a block. Adds the dotted names of those without effect to `ignored`.
    pub(crate) fn add(&mut self, name: &str, value: Value, ignored: &mut Vec<String>) -> Result<(), String> {
        let text = || scalar(&value).ok_or_else(|| format!("{name} must be a string or a number"));
        let switch = || {
            value.as_bool().or_else(|| boolean(&scalar(&value)?)).ok_or_else(|| format!("{name} must be true or false"))
        };
        let list = || {
            let items: Option<Vec<_>> = as_list(value.clone()).iter().map(scalar).collect();
            items.ok_or_else(|| format!("{name} must be a list of strings"))
        };

        match normalized_name(name).as_str() {
            _ if value.is_null() => {}
            "acl" | "acl.tokens" | "addresses" | "ports" | "httpconfig" | "limits" | "tls" | "tls.defaults"
            | "tls.https" => {
                for block in as_list(value) {
                    let Value::Object(fields) = block else { return Err(format!("{name} must be an object")) };
                    for (inner, value) in fields {
                        self.add(&format!("{name}.{inner}"), value, ignored)?;
                    }
                }
            }
            "acl.tokens.agent" | "aclagenttoken" => self.agent_token = text()?,
            "acl.tokens.default" | "acltoken" => self.default_token = text()?,
            "datadir" => self.data_dir = text()?,
            "advertiseaddr" => self.advertise_addr = text()?,
            "bindaddr" => self.bind_addr = text()?,
            "clientaddr" => self.client_addr = text()?,
            "addresses.http" => self.http_addr = text()?,
            "addresses.dns" => self.dns_addr = text()?,
            "ports.http" => self.http_port = text()?,
            "ports.dns" => self.dns_port = text()?,
            "leaveonterminate" => self.leaves_on_terminate = switch()?,
            "skipleaveoninterrupt" => self.leaves_on_interrupt = !switch()?,

            "httpconfig.allowwritehttpfrom" => {
                for network in list()? {
                    self.writers.push(network.parse().map_err(|error| format!("{name}: {error}"))?);
                }
            }
            "httpconfig.blockendpoints" => self.blocked_endpoints.extend(list()?),
            "limits.httpmaxconnsperclient" => {
                let limit: i64 = text()?.parse().map_err(|_| format!("{name} must be a whole number"))?;
                self.max_connections_per_client = usize::try_from(limit).ok().filter(|limit| *limit > 0);
            }
            "acl.enabled" => self.acl_enabled = Some(switch()?),
            "acl.defaultpolicy" | "acldefaultpolicy" => self.acl_default_policy = text()?,
            "verifyincoming" | "verifyincominghttps" | "tls.defaults.verifyincoming" | "tls.https.verifyincoming" => {
                self.verifies_clients |= switch()?;
                ignored.push(name.to_owned());
            }
            other => {
                if may_be_restriction(other, &value) {
                    self.unknown_http_setting = Some(name.to_owned());
                }
                ignored.push(name.to_owned());
            }
        }
        Ok(())
    }

    /// Whether the files rely on tokens to keep callers out. Without a policy here, Consul's servers may have had one.
    pub(crate) fn expect_tokens(&self) -> bool {
        self.acl_enabled.unwrap_or(self.acl_default_policy == "deny") && self.acl_default_policy != "allow"
    }

    /// Describes a protection of the HTTP port that the files ask for, and that is not in effect.
    pub(crate) fn missing_protection(&self, cluster_checks_tokens: bool) -> Option<String> {
        // Consul asks for certificates only on its HTTPS port, so they protect nothing if its HTTP port is as open.
        let has_public_http =
            || self.listen_addresses().is_ok_and(|all| all.iter().any(|address| !address.ip().is_loopback()));
        if self.verifies_clients && !has_public_http() {
            return Some("the files set verify_incoming, but this port has no TLS".to_owned());
        }
        if self.expect_tokens() && !cluster_checks_tokens {
            return Some("the files enable ACLs, but the cluster is not known to have authentication".to_owned());
        }
        self.unknown_http_setting.as_ref().map(|name| format!("the files have the unknown setting {name}"))
    }

    /// Whether the agent removes its node when this signal stops it.
    pub(crate) fn leave_on(&self, signal: Signal) -> bool {
        signal == Signal::USR2
            || (signal == Signal::TERM && self.leaves_on_terminate)
            || (signal == Signal::INT && self.leaves_on_interrupt)
    }

    pub fn data_dir(&self) -> Option<PathBuf> {
        (!self.data_dir.is_empty()).then(|| PathBuf::from(&self.data_dir))
    }

    /// The node's address, or `None` if the files leave it open.
    pub fn advertised(&self) -> Result<Option<IpAddr>, String> {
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
        let evaluated = evaluate_templates(text).map_err(|reason| format!("{name}: {reason}; set --advertise"))?;
        let ip =
            parse_ip(&evaluated).ok_or_else(|| format!("{name} {text:?} is not an IP address; set --advertise"))?;
        Ok((!ip.is_unspecified()).then_some(ip))
    }

    pub fn listen_addresses(&self) -> Result<Vec<SocketAddr>, String> {
        let port = match self.http_port.as_str() {
            "" => DEFAULT_HTTP_PORT,
            text => text.parse().map_err(|_| format!("ports.http {text:?} is not a port; set --listen"))?,
        };
        let given = [("addresses.http", &*self.http_addr), ("client_addr", &*self.client_addr)];
        socket_addresses(given, port).map_err(|reason| format!("{reason}; set --listen"))
    }

    /// `--listen` replaces `client_addr`, so that does not apply to DNS either.
    pub fn dns_addresses(&self, uses_client_addr: bool) -> Result<Vec<SocketAddr>, String> {
        let port = match self.dns_port.as_str() {
            "" => DEFAULT_DNS_PORT,
            text if text.parse().is_ok_and(|port: i64| port <= 0) => return Ok(Vec::new()),
            text => text.parse().map_err(|_| format!("ports.dns {text:?} is not a port"))?,
        };
        let client_addr = if uses_client_addr { &*self.client_addr } else { "" };
        socket_addresses([("addresses.dns", &*self.dns_addr), ("client_addr", client_addr)], port)
    }
}

/// Reads the first of the named lists that is set. The default is the loopback address.
fn socket_addresses(given: [(&str, &str); 2], port: u16) -> Result<Vec<SocketAddr>, String> {
    let Some((name, list)) = given.into_iter().find(|(_, list)| !list.is_empty()) else {
        return Ok(vec![(Ipv4Addr::LOCALHOST, port).into()]);
    };
    let evaluated = evaluate_templates(list).map_err(|reason| format!("{name}: {reason}"))?;
    let addresses = evaluated.split_whitespace().map(|text| Some(SocketAddr::new(parse_ip(text)?, port)));
    addresses.collect::<Option<_>>().ok_or_else(|| format!("{name} {list:?} is not a list of IP addresses"))
}

fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.trim().to_owned()),
        Value::Number(number) => Some(number.to_string().trim_end_matches(".0").to_owned()),
        _ => None,
    }
}

fn parse_ip(text: &str) -> Option<IpAddr> {
    text.trim_matches(['[', ']']).parse().ok()
}

/// Whether an ignored setting, with this normalized name, may have been meant to keep callers out.
fn may_be_restriction(name: &str, value: &Value) -> bool {
    match name.rsplit_once('.').unwrap_or(("", name)) {
        ("httpconfig", field) => {
            !(matches!(field, "responseheaders" | "usecache" | "maxheaderbytes") || field.ends_with("timeout"))
        }
        ("addresses", field) => !matches!(field, "https" | "grpc" | "grpctls" | "rpc"),
        (_, "allowwritehttpfrom" | "blockendpoints") => true,
        _ => {
            let blocks = as_list(value.clone());
            let mut fields = blocks.iter().filter_map(Value::as_object).flatten();
            fields.any(|(field, value)| may_be_restriction(&normalized_name(field), value))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hcl;

    #[test]
    fn a_protection_that_is_not_in_effect_is_named() -> Result<(), String> {
        for (source, cluster_checks_tokens, is_missing) in [
            ("acl { enabled = true }", false, true),
            ("acl { enabled = true }", true, false),
            ("acl_default_policy = \"deny\"", false, true),
            ("acl { enabled = true, default_policy = \"allow\" }", false, false),
            ("tls { https { verify_incoming = true } } ports { http = -1 }", true, true),
            ("verify_incoming = true, client_addr = \"0.0.0.0\"", true, false),
            ("http_config { allow_write_http_form = [] }", true, true),
            ("http_config { use_cache = true }", false, false),
            ("block_endpoints = [\"/v1/kv\"]", true, true),
            ("limits { http_config { allow_write_http_from = [] } }", true, true),
            ("http_confg { allow_write_http_from = [] }", true, true),
            ("addresses { htp = \"127.0.0.1\" }", true, true),
            ("addresses { grpc = \"127.0.0.1\" } telemetry { disable_hostname = true }", true, false),
        ] {
            let mut settings = Settings::default();
            for (name, value) in hcl::parse(source)?.as_object().into_iter().flatten() {
                settings.add(name, value.clone(), &mut Vec::new())?;
            }
            assert_eq!(settings.missing_protection(cluster_checks_tokens).is_some(), is_missing, "{source}");
        }
        Ok(())
    }
}

//! Query parameters.

use std::time::Duration;

use conclave_net::value;

use crate::{listing::Criteria, reply::Error};

const DEFAULT_WAIT: Duration = Duration::from_secs(300);
const MAX_WAIT: Duration = Duration::from_secs(600);
const MAX_TAGS: usize = 64;

/// The parameters of all routes. Like Consul, a route ignores those that it does not use.
#[derive(Default)]
pub(crate) struct Params {
    pub(crate) token: String,
    /// Block until the result's index exceeds this one. 0 does not block.
    pub(crate) index: i64,
    pub(crate) wait: Duration,
    pub(crate) stale: bool,
    /// Selects the instances to list, by health, tags and node metadata.
    pub(crate) criteria: Criteria,
    /// The oldest data that a stale read accepts.
    pub(crate) max_stale: Option<Duration>,
    /// `?filter`. It is parsed only for a caller that was admitted.
    pub(crate) expression: String,
    /// Block while the result has this hash.
    pub(crate) hash: String,
    /// Whether to start or to end maintenance.
    pub(crate) enable: Option<bool>,
    /// The output of a check, or the reason for maintenance.
    pub(crate) note: String,
    pub(crate) replace_checks: bool,
    /// Report a service's check with the right to its node.
    pub(crate) as_node: bool,
    pub(crate) as_text: bool,
}

impl Params {
    pub(crate) fn parse(query: &str, datacenter: &str) -> Result<Self, Error> {
        let mut params = Self::default();
        let mut consistent = false;
        // The parameter to name in the error about a conflict with `?consistent`.
        let mut stale_name = "stale";
        for (name, text) in form_urlencoded::parse(query.as_bytes()) {
            let boolean = || value::boolean(&text).ok_or_else(|| Error::invalid(format!("Invalid value for ?{name}")));
            match &*name {
                "stale" => params.stale = true,
                "cached" => {
                    params.stale = true;
                    stale_name = "cached";
                }
                "as-node" => params.as_node = true,
                "consistent" => consistent = true,
                "passing" => params.criteria.passing = text.is_empty() || boolean()?,
                "replace-existing-checks" => params.replace_checks = text.is_empty() || boolean()?,
                // The switches above need no value. Any other parameter is ignored without one.
                _ if text.is_empty() => {}
                "index" => {
                    let index: u64 = text.parse().map_err(|_| Error::invalid("Invalid index"))?;
                    params.index = index.try_into().unwrap_or(i64::MAX);
                }
                "wait" => params.wait = value::duration(&text).ok_or_else(|| Error::invalid("Invalid wait time"))?,
                "max_stale" => {
                    let limit = value::duration(&text)
                        .ok_or_else(|| Error::invalid(format!("Invalid max_stale value {text:?}")))?;
                    params.max_stale = Some(limit).filter(|limit| !limit.is_zero());
                    params.stale |= !limit.is_zero();
                }
                "tag" | "node-meta" if params.criteria.tags.len() + params.criteria.node_meta.len() == MAX_TAGS => {
                    return Err(Error::invalid(format!("?{name} may be given at most {MAX_TAGS} times")));
                }
                "tag" => params.criteria.tags.push(text.into_owned()),
                "node-meta" => params.criteria.node_meta.push(text.into_owned()),
                "token" => params.token = text.into_owned(),
                "enable" => {
                    params.enable =
                        Some(boolean().map_err(|_| Error::invalid(format!("Invalid value for enable: {text:?}")))?)
                }
                "note" | "reason" => params.note = text.into_owned(),
                "format" => params.as_text = text == "text",
                "dc" => check_datacenter(&text, datacenter)?,
                "ns" | "partition" if text == "default" => {}
                "filter" => params.expression = text.into_owned(),
                "hash" => params.hash = text.into_owned(),
                "ns" | "partition" | "peer" | "sameness-group" => {
                    return Err(Error::invalid(format!("Conclave does not support ?{name}")));
                }
                _ => {}
            }
        }
        if consistent && params.stale {
            return Err(Error::invalid(format!(
                "Cannot specify ?{stale_name} with ?consistent, conflicting semantics."
            )));
        }
        params.wait = if params.wait.is_zero() { DEFAULT_WAIT } else { params.wait.min(MAX_WAIT) };
        Ok(params)
    }
}

pub(crate) fn check_datacenter(requested: &str, own: &str) -> Result<(), Error> {
    if requested.is_empty() || requested.eq_ignore_ascii_case(own) {
        return Ok(());
    }
    Err(Error::internal(format!("No path to datacenter {requested:?}: this cluster has --datacenter={own}")))
}

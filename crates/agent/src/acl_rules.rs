//! Translates the rules of Consul's ACL policies into permissions. A rule without an equivalent is left out, and
//! reported. That never widens a right.
//!
//! A permission grants access to a range of keys, and cannot deny any. Consul's keys are stored under `KEY_PREFIX`.
//! Members check the names of services, nodes and sessions against ranges below `RULES_ROOT`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_state::state::prefix_end;
use conclave_wire::authpb::{Permission, permission::Type};
use serde_json::Value;

use crate::{hcl, json};

const KEY_PREFIX: &str = "/consul/kv/";
const RULES_ROOT: &str = "/consul/~state/acl/";
const ALL_SERVICES: &str = "*";
const ALL_NODES: &str = "_nodes";

/// The access that one rule gives, from its `policy` field. The variants are ordered by precedence, not by how much
/// they allow: among rules for the same name, `Deny` wins over `Write`, and `Write` over `Read`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Policy {
    Read,
    Write,
    Deny,
}

impl Policy {
    /// The access that both policies allow.
    fn intersect(self, other: Self) -> Self {
        if self == Self::Deny || other == Self::Deny { Self::Deny } else { self.min(other) }
    }

    fn permission(self, key: Bytes, range_end: Bytes) -> Option<Permission> {
        let perm_type = match self {
            Self::Read => Type::Read,
            Self::Write => Type::Readwrite,
            Self::Deny => return None,
        };
        Some(Permission { perm_type: perm_type.into(), key, range_end })
    }
}

/// The rules for one kind of resource.
#[derive(Debug, Default)]
struct Resource {
    names: BTreeMap<String, Policy>,
    prefixes: BTreeMap<String, Policy>,
}

impl Resource {
    /// Splits the names into ranges in which one rule applies: that for the exact name, or else for the longest prefix.
    ///
    /// For example, `write` on the prefix `a` with `deny` on the prefix `am` has the bounds `a`, `am`, `an` and `b`. It
    /// gives write permissions on `a..am` and `an..b`, and none on `am..an`.
    fn permissions(&self, root: &str) -> Vec<Permission> {
        let stored = |name: &str| Bytes::from(format!("{root}{name}"));
        let prefixes = self.prefixes.iter().map(|(name, policy)| (stored(name)..prefix_end(&stored(name)), *policy));
        // `NAME\0` is the first key after `NAME`.
        let names = self.names.iter().map(|(name, policy)| (stored(name)..stored(&format!("{name}\0")), *policy));
        // A prefix sorts before its extensions, and exact names follow. So the last rule that covers a name decides.
        let rules: Vec<_> = prefixes.chain(names).collect();

        // No rule starts or ends between two neighbouring bounds, so the first key decides for that whole range.
        let bounds: BTreeSet<&Bytes> = rules.iter().flat_map(|(range, _)| [&range.start, &range.end]).collect();
        let permission = |(&from, &to): (&&Bytes, &&Bytes)| {
            let (_, policy) = rules.iter().rfind(|(range, _)| range.contains(from))?;
            policy.permission(from.clone(), to.clone())
        };
        bounds.iter().zip(bounds.iter().skip(1)).filter_map(permission).collect()
    }

    fn access_to_every_name(&self) -> Policy {
        let default = self.prefixes.get("").copied().unwrap_or(Policy::Deny);
        self.names.values().chain(self.prefixes.values()).copied().fold(default, Policy::intersect)
    }
}

/// The merged rules of a token's policies.
#[derive(Debug, Default)]
pub struct Rules {
    keys: Resource,
    services: Resource,
    nodes: Resource,
    sessions: Resource,
    /// Describes the rules that have no equivalent.
    pub left_out: BTreeSet<String>,
}

impl Rules {
    /// Adds the rules of a policy document in HCL or JSON.
    pub fn add(&mut self, source: &str) -> Result<(), String> {
        let document: Value =
            if source.trim_start().starts_with('{') { json::parse(source)? } else { hcl::parse(source)? };

        for (resource, blocks) in document.as_object().into_iter().flatten() {
            let rules = match resource.to_ascii_lowercase().as_str() {
                "key" => &mut self.keys.names,
                "key_prefix" => &mut self.keys.prefixes,
                "service" => &mut self.services.names,
                "service_prefix" => &mut self.services.prefixes,
                "node" => &mut self.nodes.names,
                "node_prefix" => &mut self.nodes.prefixes,
                "session" => &mut self.sessions.names,
                "session_prefix" => &mut self.sessions.prefixes,
                // Leaving out such a block could drop a `deny`.
                "namespace" | "namespace_prefix" | "partition" | "partition_prefix" => {
                    return Err(format!("{resource} blocks are not supported; move their rules to the top level"));
                }
                _ => {
                    self.left_out.insert(format!("the rules for {resource:?}"));
                    continue;
                }
            };
            for block in hcl::as_list(blocks.clone()) {
                let named = block.as_object().ok_or_else(|| format!("{resource} must be a block with a name"))?;
                for (name, settings) in named {
                    let mut policy = policy_of(settings)
                        .ok_or_else(|| format!("{resource} {name:?} needs a policy of read, list, write or deny"))?;
                    if has_field(settings, "intentions") {
                        self.left_out.insert(format!("the intentions of {resource} {name:?}"));
                    }
                    if policy == Policy::Write && has_field(settings, "sentinel") {
                        self.left_out.insert(format!("write access to {resource} {name:?}, which depends on Sentinel"));
                        policy = Policy::Read;
                    }
                    rules.entry(name.clone()).and_modify(|earlier| *earlier = policy.max(*earlier)).or_insert(policy);
                }
            }
        }
        Ok(())
    }

    /// Returns the permissions in the order in which to grant them.
    pub fn permissions(&self) -> Vec<Permission> {
        let mut permissions = self.keys.permissions(KEY_PREFIX);
        for (name, resource) in [("service", &self.services), ("node", &self.nodes), ("session", &self.sessions)] {
            permissions.extend(resource.permissions(&format!("{RULES_ROOT}{name}/")));
        }
        permissions.extend(self.service_prefix_permissions());
        // This one tells members to apply the rules. It comes last, so that a token in use never has only some of them.
        permissions.extend(Policy::Read.permission(RULES_ROOT.into(), Bytes::new()));
        permissions
    }

    /// Repeats rules as permissions on `NAME/`, `*/` and `_nodes/`, as far as those allow no more. Client libraries
    /// need these, because they read the keys below `NAME/` themselves.
    fn service_prefix_permissions(&self) -> impl Iterator<Item = Permission> {
        let on_all_nodes = self.nodes.access_to_every_name();
        // The permission on all services includes the nodes.
        let on_all_services = self.services.access_to_every_name().intersect(on_all_nodes);

        // For other names, `NAME/` could cover more than the service, such as the registry's records in `conclave/`.
        let named = self.services.names.iter().map(|(name, policy)| (name.as_str(), *policy)).filter(|(name, _)| {
            name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && !name.contains(['/', '%'])
                && *name != "conclave"
        });
        named.chain([(ALL_SERVICES, on_all_services), (ALL_NODES, on_all_nodes)]).filter_map(|(name, policy)| {
            let prefix = Bytes::from(format!("{name}/"));
            policy.permission(prefix.clone(), prefix_end(&prefix))
        })
    }
}

fn has_field(settings: &Value, name: &str) -> bool {
    let blocks = hcl::as_list(settings.clone());
    blocks.iter().filter_map(Value::as_object).flatten().any(|(field, _)| field.eq_ignore_ascii_case(name))
}

/// Returns a rule's policy, or `None` if it is missing or invalid. If the rule is repeated, precedence decides.
fn policy_of(settings: &Value) -> Option<Policy> {
    let parse = |settings: Value| {
        let (_, policy) = settings.as_object()?.iter().find(|(field, _)| field.eq_ignore_ascii_case("policy"))?;
        match policy.as_str()?.to_ascii_lowercase().as_str() {
            "read" | "list" => Some(Policy::Read),
            "write" => Some(Policy::Write),
            "deny" => Some(Policy::Deny),
            _ => None,
        }
    };
    hcl::as_list(settings.clone()).into_iter().map(parse).collect::<Option<Vec<_>>>()?.into_iter().max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(rules: &Rules, key: &str) -> Option<Type> {
        let covers =
            |permission: &Permission| (&permission.key[..]..&permission.range_end[..]).contains(&key.as_bytes());
        rules.permissions().into_iter().find(covers).map(|permission| permission.perm_type())
    }

    #[test]
    fn the_most_specific_rule_decides_and_deny_wins_a_tie() -> Result<(), String> {
        let mut rules = Rules::default();
        rules.add("key_prefix \"\" { policy = \"read\" }\r\nkey_prefix \"a/\" { policy = \"write\" }")?;
        rules.add(r#"key_prefix "a/s" { policy = "deny" } key "a/s" { policy = "read" } operator = "read""#)?;
        rules.add(r#"{"key_prefix": {"a/s": {"policy": "write"}}}"#)?;

        let [read, write] = [Type::Read, Type::Readwrite].map(Some);
        for (key, expected) in
            [("", read), ("a", read), ("a/", write), ("a/s", read), ("a/s1", None), ("a/t", write), ("b", read)]
        {
            assert_eq!(access(&rules, &format!("{KEY_PREFIX}{key}")), expected, "{key}");
        }
        assert_eq!(access(&rules, "/consul/~state/"), None);
        assert_eq!(Vec::from_iter(rules.left_out), [r#"the rules for "operator""#]);
        Ok(())
    }

    #[test]
    fn a_condition_without_an_equivalent_is_reported_and_gives_no_right() -> Result<(), String> {
        let mut rules = Rules::default();
        rules.add(r#"key "a" { policy = "write" sentinel { code = "main = false" } }"#)?;
        rules.add(r#"service "web" { policy = "read" intentions = "write" }"#)?;
        assert_eq!((access(&rules, "/consul/kv/a"), rules.left_out.len()), (Some(Type::Read), 2));
        assert!(rules.add(r#"namespace "default" { key "a" { policy = "deny" } }"#).is_err());
        Ok(())
    }

    #[test]
    fn a_repeated_name_in_json_keeps_its_deny() -> Result<(), String> {
        for source in [
            r#"{"key_prefix": {"a": {"policy": "deny"}}, "key_prefix": {"": {"policy": "write"}}}"#,
            r#"{"key_prefix": [{"a": {"policy": "deny"}, "a": {"policy": "read"}, "": {"policy": "write"}}]}"#,
        ] {
            let mut rules = Rules::default();
            rules.add(source)?;
            let found = ["/consul/kv/a", "/consul/kv/b"].map(|key| access(&rules, key));
            assert_eq!(found, [None, Some(Type::Readwrite)], "{source}");
        }
        Ok(())
    }

    #[test]
    fn the_permissions_for_older_members_allow_no_more_than_the_rules() -> Result<(), String> {
        let [read, write] = [Type::Read, Type::Readwrite].map(Some);
        let mut rules = Rules::default();
        // Each row adds to the rules of the rows above.
        for (source, expected) in [
            (r#"service_prefix "" { policy = "write" } service "*" { policy = "write" }"#, [None, None, None]),
            (r#"node_prefix "" { policy = "Write" }"#, [write, write, None]),
            (r#"service "web" { policy = "read" }"#, [read, write, read]),
            (r#"node_prefix "c" { policy = "deny" }"#, [None, None, read]),
        ] {
            rules.add(source)?;
            assert_eq!(["*/", "_nodes/", "web/"].map(|key| access(&rules, key)), expected, "{source}");
        }
        Ok(())
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for source in [r#"key "a" { policy = "all" }"#, r#"key "a" {}"#, r#"key = "read""#, "key {", "{"] {
            assert!(Rules::default().add(source).is_err(), "{source}");
        }
    }
}

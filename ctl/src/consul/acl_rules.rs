//! Translates the rules of Consul's ACL policies into permissions. A rule without an equivalent is left out, and reported.
//! Access widens in one case: a permission on all services also covers the nodes.
//!
//! A permission grants access to a range of keys, and cannot deny any. Consul's keys are stored under `KEY_PREFIX`.
//! Access to a service is a permission on the prefix `NAME/`, where two reserved names stand for all services and all
//! nodes.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use conclave_state::state::prefix_end;
use conclave_wire::authpb::{Permission, permission::Type};
use serde_json::Value;

use super::{hcl, json};

const KEY_PREFIX: &str = "/consul/kv/";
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
    fn allows_more_than(self, other: Self) -> bool {
        matches!((self, other), (Self::Write, Self::Read | Self::Deny) | (Self::Read, Self::Deny))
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

/// The merged rules of a token's policies.
#[derive(Debug, Default)]
pub(crate) struct Rules {
    keys: BTreeMap<String, Policy>,
    key_prefixes: BTreeMap<String, Policy>,
    services: BTreeMap<String, Policy>,
    service_prefixes: BTreeMap<String, Policy>,
    nodes: BTreeMap<String, Policy>,
    node_prefixes: BTreeMap<String, Policy>,
    /// Describes the rules that have no equivalent.
    pub(crate) left_out: BTreeSet<String>,
}

impl Rules {
    /// Adds the rules of a policy document in HCL or JSON.
    pub(crate) fn add(&mut self, source: &str) -> Result<(), String> {
        // Skip a byte order mark.
        let source = source.trim_start_matches('\u{feff}');
        let document: Value =
            if source.trim_start().starts_with('{') { json::parse(source)? } else { hcl::parse(source)? };

        for (resource, blocks) in document.as_object().into_iter().flatten() {
            let rules = match resource.to_ascii_lowercase().as_str() {
                "key" => &mut self.keys,
                "key_prefix" => &mut self.key_prefixes,
                "service" => &mut self.services,
                "service_prefix" => &mut self.service_prefixes,
                "node" => &mut self.nodes,
                "node_prefix" => &mut self.node_prefixes,
                // The right to use sessions follows from the right to write keys.
                "session" | "session_prefix" => continue,
                _ => {
                    self.left_out.insert(format!("the rules for {resource:?}"));
                    continue;
                }
            };
            for block in hcl::as_list(blocks.clone()) {
                let named = block.as_object().ok_or_else(|| format!("{resource} must be a block with a name"))?;
                for (name, settings) in named {
                    let policy = policy_of(settings)
                        .ok_or_else(|| format!("{resource} {name:?} needs a policy of read, list, write or deny"))?;
                    rules.entry(name.clone()).and_modify(|earlier| *earlier = policy.max(*earlier)).or_insert(policy);
                }
            }
        }
        Ok(())
    }

    /// Returns the permissions for the rules so far, and adds the rules that they cannot express to `left_out`.
    pub(crate) fn permissions(&mut self) -> Vec<Permission> {
        [self.key_permissions(), self.catalog_permissions()].concat()
    }

    /// Splits the keys into ranges in which one rule applies: that for the exact key, or else for the longest prefix.
    ///
    /// For example, `write` on the prefix `a` with `deny` on the prefix `am` has the bounds `a`, `am`, `an` and `b`. It
    /// gives write permissions on `a..am` and `an..b`, and none on `am..an`.
    fn key_permissions(&self) -> Vec<Permission> {
        let stored = |name: &str| Bytes::from(format!("{KEY_PREFIX}{name}"));
        let prefixes =
            self.key_prefixes.iter().map(|(name, policy)| (stored(name)..prefix_end(&stored(name)), *policy));
        // `NAME\0` is the first key after `NAME`.
        let keys = self.keys.iter().map(|(name, policy)| (stored(name)..stored(&format!("{name}\0")), *policy));
        // A prefix sorts before its extensions, and exact keys follow. So the last rule that covers a key decides.
        let rules: Vec<_> = prefixes.chain(keys).collect();

        // No rule starts or ends between two neighbouring bounds, so the first key decides for that whole range.
        let bounds: BTreeSet<&Bytes> = rules.iter().flat_map(|(range, _)| [&range.start, &range.end]).collect();
        let permission = |(&from, &to): (&&Bytes, &&Bytes)| {
            let (_, policy) = rules.iter().rfind(|(range, _)| range.contains(from))?;
            policy.permission(from.clone(), to.clone())
        };
        bounds.iter().zip(bounds.iter().skip(1)).filter_map(permission).collect()
    }

    /// Returns the permissions on services and nodes, and adds the rules that they cannot express to `left_out`.
    ///
    /// A permission can cover all services, all nodes or one named service. A rule for a prefix or for one node
    /// therefore takes effect only as far as `common_policy` grants the same access to every name.
    fn catalog_permissions(&mut self) -> Vec<Permission> {
        let on_all_services = common_policy(&self.services, &self.service_prefixes);
        let on_all_nodes = common_policy(&self.nodes, &self.node_prefixes);

        for (resource, rules, common, reason) in [
            ("service_prefix", &self.service_prefixes, on_all_services, "a permission covers one service or all"),
            ("node_prefix", &self.node_prefixes, on_all_nodes, "a permission covers all nodes"),
            ("node", &self.nodes, on_all_nodes, "a permission covers all nodes"),
        ] {
            let unmet = rules.iter().filter(|(_, policy)| policy.allows_more_than(common));
            self.left_out.extend(unmet.map(|(name, _)| format!("{resource} {name:?}: {reason}")));
        }

        // The permission on all services also covers the nodes, so it can override a stricter rule for a node. That
        // rule is then the one that is left out.
        let mut node_rules = self.nodes.values().chain(self.node_prefixes.values());
        if node_rules.any(|policy| on_all_services.allows_more_than(*policy)) {
            self.left_out.insert("the limits on nodes: the permission on all services includes them".to_owned());
        }

        let mut granted = vec![(ALL_SERVICES, on_all_services), (ALL_NODES, on_all_nodes)];
        for (name, policy) in self.services.iter().filter(|(_, policy)| **policy != Policy::Deny) {
            // For some names, `NAME/` could cover more than the service. For example, `*/` means all services, and the
            // registry keeps its own records under `conclave/`.
            let is_safe_name = name.starts_with(|first: char| first.is_ascii_alphanumeric())
                && !name.contains(['/', '%'])
                && name != "conclave";
            if is_safe_name {
                granted.push((name.as_str(), *policy));
            } else {
                self.left_out.insert(format!("service {name:?}"));
            }
        }

        let permission = |(name, policy): (&str, Policy)| {
            let prefix = Bytes::from(format!("{name}/"));
            policy.permission(prefix.clone(), prefix_end(&prefix))
        };
        granted.into_iter().filter_map(permission).collect()
    }
}

/// Returns the access that the rules allow for every name, or `Deny` if some name gets none.
///
/// Only a rule for the empty prefix covers every name, and the strictest rule then limits it.
fn common_policy(names: &BTreeMap<String, Policy>, prefixes: &BTreeMap<String, Policy>) -> Policy {
    let occurs = |policy: Policy| names.values().chain(prefixes.values()).any(|other| *other == policy);
    if !prefixes.contains_key("") || occurs(Policy::Deny) {
        Policy::Deny
    } else if occurs(Policy::Read) {
        Policy::Read
    } else {
        Policy::Write
    }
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

    fn access(rules: &mut Rules, key: &str) -> Option<Type> {
        let covers =
            |permission: &Permission| (&permission.key[..]..&permission.range_end[..]).contains(&key.as_bytes());
        rules.permissions().into_iter().find(covers).map(|permission| permission.perm_type())
    }

    #[test]
    fn the_most_specific_rule_decides_and_deny_wins_a_tie() -> Result<(), String> {
        let mut rules = Rules::default();
        rules.add("\u{feff}key_prefix \"\" { policy = \"read\" }\r\nkey_prefix \"a/\" { policy = \"write\" }")?;
        rules.add(r#"key_prefix "a/s" { policy = "deny" } key "a/s" { policy = "read" } operator = "read""#)?;
        rules.add(r#"{"key_prefix": {"a/s": {"policy": "write"}}}"#)?;

        let [read, write] = [Type::Read, Type::Readwrite].map(Some);
        for (key, expected) in
            [("", read), ("a", read), ("a/", write), ("a/s", read), ("a/s1", None), ("a/t", write), ("b", read)]
        {
            assert_eq!(access(&mut rules, &format!("{KEY_PREFIX}{key}")), expected, "{key}");
        }
        assert_eq!(access(&mut rules, "/consul/~state/"), None);
        assert_eq!(Vec::from_iter(rules.left_out), [r#"the rules for "operator""#]);
        Ok(())
    }

    #[test]
    fn a_rule_for_all_services_is_left_out_if_it_has_an_exception() -> Result<(), String> {
        let mut rules = Rules::default();
        rules.add(r#"service_prefix "" { policy = "read" } service "web" { policy = "write" }"#)?;
        assert_eq!(["*/", "web/"].map(|key| access(&mut rules, key)), [Some(Type::Read), Some(Type::Readwrite)]);

        rules.add(r#"service "vault" { policy = "deny" } service "" { policy = "write" }"#)?;
        assert_eq!(["*/", "/registry"].map(|key| access(&mut rules, key)), [None, None]);
        assert_eq!(rules.left_out.len(), 2);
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
            let found = ["/consul/kv/a", "/consul/kv/b"].map(|key| access(&mut rules, key));
            assert_eq!(found, [None, Some(Type::Readwrite)], "{source}");
        }
        Ok(())
    }

    #[test]
    fn all_nodes_get_the_access_that_every_rule_allows() -> Result<(), String> {
        let mut rules = Rules::default();
        // Each row adds to the rules of the rows above. It gives the access to all nodes, and how many rules are left
        // out.
        for (source, expected, left_out) in [
            (r#"node "a" { policy = "write" }"#, None, 1),
            (r#"node_prefix "" { policy = "Write" }"#, Some(Type::Readwrite), 0),
            (r#"node "b" { policy = "read" }"#, Some(Type::Read), 2),
            (r#"node_prefix "c" { policy = "deny" }"#, None, 3),
            (r#"service_prefix "" { policy = "read" }"#, None, 4),
        ] {
            rules.left_out.clear();
            rules.add(source)?;
            assert_eq!((access(&mut rules, "_nodes/"), rules.left_out.len()), (expected, left_out), "{source}");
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

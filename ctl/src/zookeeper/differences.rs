//! Finds the parts of a tree whose clients may be treated differently after an import.
//!
//! Conclave behaves like ZooKeeper 3.9. The files of an ensemble do not name its version, so each warning says which
//! versions differ.

use std::{
    collections::{BTreeMap, HashMap},
    iter::successors,
};

use conclave_state::znode::{Acl, Identity, Record, permits, perms, split_path};

use super::SourceTree;

/// Further warnings of one kind are only counted.
const MAX_PER_KIND: usize = 10;
/// A sequence counter from here on has less than a tenth of its range left.
const HIGH_COUNTER: i32 = 2_000_000_000;

pub(crate) fn warnings(tree: &SourceTree) -> Vec<String> {
    let nodes = || tree.nodes.values();
    [
        unmatchable_entries(tree),
        limit(unreadable_ancestors(tree)),
        limit(nodes().filter_map(unreadable_to_its_user)),
        limit(nodes().filter_map(ending_sequence)),
    ]
    .concat()
}

fn limit(mut warnings: impl Iterator<Item = String>) -> Vec<String> {
    let mut shown: Vec<_> = warnings.by_ref().take(MAX_PER_KIND).collect();
    let omitted = warnings.count();
    if omitted > 0 {
        shown.push(format!("{omitted} more znodes have the same problem"));
    }
    shown
}

/// Warns once about each kind of ACL entry that clients cannot match as they did in ZooKeeper.
fn unmatchable_entries(tree: &SourceTree) -> Vec<String> {
    /// The length of a SHA-1 hash in base64.
    const HASH_LENGTH: usize = 28;

    let mut first_paths = BTreeMap::new();
    for (node, entry) in tree.nodes.values().flat_map(|node| node.acl.iter().map(move |entry| (node, entry))) {
        let problem = match entry.scheme.as_str() {
            "sasl" if entry.id.contains(['@', '/']) => "name Kerberos principals, but Kerberos is not supported",
            "sasl" => "match only users in --zookeeper-sasl-users-file, and none that log in with Kerberos",
            "digest" if entry.id.rsplit(':').next().is_some_and(|hash| hash.len() != HASH_LENGTH) => {
                "have a hash other than SHA-1, so no client can match them"
            }
            "world" | "digest" | "ip" | "x509" => continue,
            _ => "are kept, but no client can match them",
        };
        first_paths.entry((&entry.scheme, problem)).or_insert(&node.path);
    }
    first_paths
        .into_iter()
        .map(|((scheme, problem), path)| {
            format!("ACL entries of the scheme {scheme:?} {problem}; the first is on {path:?}")
        })
        .collect()
}

/// An empty ACL stands for the one that permits everything.
fn is_public(node: &Record) -> bool {
    node.acl.is_empty() || permits(&node.acl, perms::READ, &[])
}

/// Returns whether someone has a permission on `used`, but may lack the read permission on `private`.
fn locks_out(private: &Record, used: &Record) -> bool {
    let may_read = |user: &Acl| {
        // An entry for a network is no identity, but it equals itself.
        let is_same = |entry: &Acl| entry.scheme == user.scheme && entry.id == user.id;
        private.acl.iter().any(|entry| entry.perms & perms::READ != 0 && is_same(entry))
            || permits(&private.acl, perms::READ, &[Identity { scheme: user.scheme.clone(), id: user.id.clone() }])
    };
    used.acl.is_empty() || used.acl.iter().any(|user| user.perms != 0 && !may_read(user))
}

/// Curator calls `exists` on each ancestor of a path that it creates.
fn unreadable_ancestors(tree: &SourceTree) -> impl Iterator<Item = String> {
    fn parent(path: &str) -> Option<&str> {
        split_path(path).filter(|_| path != "/").map(|(parent, _)| parent)
    }

    let private = tree.nodes.values().filter(|node| !is_public(node));
    let private: HashMap<_, _> = private.map(|node| (node.path.as_str(), node)).collect();
    // The server's own znodes are open even below a private root, and belong to no application.
    let is_servers_own = |node: &Record| node.path.split('/').nth(1) == Some("zookeeper");

    let mut first_descendants = BTreeMap::new();
    for node in tree.nodes.values().filter(|node| !is_servers_own(node)) {
        for ancestor in successors(parent(&node.path), |path| parent(path)) {
            if private.get(ancestor).is_some_and(|ancestor| locks_out(ancestor, node)) {
                first_descendants.entry(ancestor).or_insert(&node.path);
            }
        }
    }
    first_descendants.into_iter().map(|(ancestor, path)| {
        format!(
            "some clients may use {path:?} but not read {ancestor:?}. Unlike in ZooKeeper before 3.8.4 and 3.9.2, \
             `exists` then fails there, which can stop Curator and Flink; grant them the read permission on {ancestor:?}"
        )
    })
}

fn unreadable_to_its_user(node: &Record) -> Option<String> {
    (!is_public(node) && locks_out(node, node)).then(|| {
        format!(
            "some clients may change {:?} but not read it. Unlike in ZooKeeper before 3.8.4 and 3.9.2, they get no \
             watch events for it, and `exists` fails. `getACL` needs the read or admin permission too; grant them the \
             read permission",
            node.path
        )
    })
}

fn ending_sequence(node: &Record) -> Option<String> {
    let problem = match node.children_created {
        ..0 => "has wrapped, so new names do not sort after old ones",
        HIGH_COUNTER.. => "will stay at 2147483647, where ZooKeeper before 3.6 wraps. Sequential names then repeat",
        _ => return None,
    };
    Some(format!(
        "the sequence counter of {:?} is {} and {problem}; if it has sequential children, recreate that znode",
        node.path, node.children_created
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each entry has permissions and an address, or `anyone`.
    fn node(path: &str, entries: &[(i32, &str)]) -> Record {
        let acl = entries.iter().map(|&(perms, id)| {
            let scheme = if id == "anyone" { "world" } else { "ip" };
            Acl { perms, scheme: scheme.to_owned(), id: id.to_owned() }
        });
        Record { path: path.to_owned(), acl: acl.collect(), ..Record::default() }
    }

    fn warnings_for(nodes: impl IntoIterator<Item = Record>) -> Vec<String> {
        let nodes = nodes.into_iter().map(|node| (node.path.clone(), node)).collect();
        warnings(&SourceTree { nodes, ..SourceTree::default() })
    }

    #[test]
    fn each_ancestor_that_a_user_cannot_read_is_named() {
        let owners = [(perms::ALL, "10.0.0.0/8")];
        for (user, is_locked_out) in [("anyone", true), ("192.0.2.1", true), ("10.0.0.1", false), ("10.0.0.0/8", false)]
        {
            let used = node("/a/b", &[(perms::ALL, user)]);
            let found = warnings_for([node("/", &owners), node("/zookeeper", &[]), node("/a", &owners), used]);
            let ancestors: Vec<_> = found.iter().filter_map(|warning| warning.rsplit(' ').next()).collect();
            assert_eq!(ancestors, if is_locked_out { vec!["\"/\"", "\"/a\""] } else { Vec::new() }, "{user}");
        }
    }

    #[test]
    fn a_user_who_may_only_write_is_reported() {
        assert!(warnings_for([node("/a", &[(perms::WRITE, "10.0.0.1"), (perms::READ, "anyone")])]).is_empty());
        let found = warnings_for([node("/a", &[(perms::ALL, "10.0.0.1"), (perms::CREATE, "anyone")])]);
        assert!(matches!(&found[..], [warning] if warning.contains("may change \"/a\"")), "{found:?}");
    }

    #[test]
    fn high_and_wrapped_counters_are_reported_up_to_a_limit() {
        let counters = [0, HIGH_COUNTER - 1, -1].into_iter().chain([i32::MAX; MAX_PER_KIND + 2]);
        let parents = counters
            .zip('a'..)
            .map(|(children_created, name)| Record { children_created, ..node(&format!("/{name}"), &[]) });
        let found = warnings_for(parents);
        assert!(found[0].contains("\"/c\" is -1 and has wrapped") && found[1].contains("will stay"), "{found:?}");
        assert_eq!(found[MAX_PER_KIND..], ["3 more znodes have the same problem"]);
    }
}

//! The syntax of znode paths.

pub(super) const ROOT: &str = "/";
pub(super) const QUOTAS: &str = "/zookeeper/quota";
/// The znode in which ZooKeeper lists its servers. It stays empty, so that clients keep their connect string.
pub const CONFIG: &str = "/zookeeper/config";
/// The znodes that every tree has and that cannot be deleted, each after its parent.
pub const BUILT_IN: [&str; 4] = [ROOT, "/zookeeper", CONFIG, QUOTAS];

/// Returns whether a znode may have this path.
#[must_use]
pub fn is_valid_path(path: &str) -> bool {
    let is_forbidden = |c: char| c.is_control() || matches!(c, '\u{e000}'..='\u{f8ff}' | '\u{fff0}'..);
    let is_name = |name: &str| !matches!(name, "" | "." | "..") && !name.contains(is_forbidden);
    path == ROOT || path.strip_prefix('/').is_some_and(|names| names.split('/').all(is_name))
}

/// Returns the parent's path and the last name, or `None` without a slash. The root is its own parent and has no name.
#[must_use]
pub fn split_path(path: &str) -> Option<(&str, &str)> {
    path.rsplit_once('/').map(|(parent, name)| (if parent.is_empty() { ROOT } else { parent }, name))
}

/// Returns the path of a child.
#[must_use]
pub fn child_path(parent: &str, name: &str) -> String {
    [stem(parent), "/", name].concat()
}

/// Returns the text before the last slash in the paths of a znode's children.
pub(super) fn stem(path: &str) -> &str {
    if path == ROOT { "" } else { path }
}

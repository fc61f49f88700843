//! `tree`: shows keys as a hierarchy.
//!
//! Keys arrive sorted, so each branch's keys are contiguous, and only displayed branches are kept in memory.

use std::ffi::OsString;

use base64::{Engine, engine::general_purpose::STANDARD};
use serde_json::json;

use crate::{
    arguments::{Span, bytes},
    cli::{Globals, Tree},
    failure::Failure,
    invocation::Invocation,
    pages::Pages,
    print::{Format, Paint, Palette, Progress, display, emit, humanize},
    znodes,
};

/// Bounds the depth, because a key can have a million components.
const MAX_DEPTH: usize = 64;

pub(super) async fn run(globals: &Globals, args: Tree) -> Result<(), Failure> {
    let mut words = args.args.into_iter();
    let (prefix, None) = (words.next().unwrap_or_default(), words.next()) else {
        return Err(Failure::bad_args("tree takes at most one argument: the key prefix"));
    };
    let separator = bytes(args.separator);
    if separator.is_empty() {
        return Err(Failure::bad_args("--separator must not be empty"));
    }
    let invocation = Invocation::new(globals)?;
    let format = invocation.printer.format;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(format.not_supported());
    }

    let depth = if args.depth == 0 { MAX_DEPTH } else { args.depth.min(MAX_DEPTH) };
    let mut builder = TreeBuilder::new(depth, args.limit);
    let keys_only = !args.sizes;
    // Copies of the client then share one connection and login.
    let mut client = invocation.client();
    client.connected(client.deadline()).await?;
    let mut pages =
        Pages::new(client.clone(), Span::Prefix.range(prefix.clone(), None::<OsString>)?, args.rev.max(0), keys_only);
    let prefix = bytes(prefix);
    let mut progress = Progress::new();
    let mut keys_read = 0_u64;
    while let Some(kv) = pages.next().await? {
        builder.add(&kv.key[prefix.len()..], &separator, kv.value.len() as u64);
        keys_read += 1;
        progress.report(|| format!("{keys_read} keys read"));
    }
    progress.end();
    if keys_read == 0 && znodes::could_be_meant_by(&prefix) {
        znodes::note_if_present(&client, "ZooKeeper's znodes are not keys, so they are not in this tree.").await;
    }

    if format == Format::Json {
        let mut tree = json(&builder.root, args.sizes);
        tree["name"] = STANDARD.encode(&prefix).into();
        tree["revision"] = pages.revision().into();
        return emit(format!("{tree}\n").as_bytes());
    }
    let style = Style { palette: Palette::new(), hex: invocation.printer.hex, sizes: args.sizes };
    let name = if prefix.is_empty() { "all keys".to_owned() } else { display(&prefix, style.hex) };
    emit(style.draw(&name, &builder.root).as_bytes())?;
    if builder.is_truncated {
        eprintln!(
            "Truncated at {} lines. Narrow the output with --depth or a longer PREFIX, or raise --limit.",
            args.limit
        );
    }
    Ok(())
}

/// A key component and everything under it.
#[derive(Debug, Default)]
struct Branch {
    /// With the separator at its end, if something follows.
    name: Vec<u8>,
    keys: u64,
    /// Total size of the values.
    bytes: u64,
    branches: Vec<Branch>,
    /// Keys omitted because of the line limit.
    unlisted: u64,
    /// Whether this is a key's last component, which has no branches.
    is_key: bool,
}

/// Builds the tree from sorted keys, within the limits on depth and lines.
struct TreeBuilder {
    root: Branch,
    depth: usize,
    lines_left: usize,
    is_truncated: bool,
}

impl TreeBuilder {
    fn new(depth: usize, limit: usize) -> Self {
        Self { root: Branch::default(), depth, lines_left: limit, is_truncated: false }
    }

    /// Adds the next key, and counts it in each branch on its path. `path` excludes the common prefix.
    ///
    /// For example, `a/b/c` becomes the branches `a/` and `b/` and the leaf `c`. The key `a/` becomes the branch `a/`
    /// and a leaf with an empty name.
    fn add(&mut self, path: &[u8], separator: &[u8], bytes: u64) {
        let mut branch = &mut self.root;
        branch.keys += 1;
        branch.bytes += bytes;

        let mut rest = Some(path);
        for _ in 0..self.depth {
            let Some(path) = rest else { break };
            let separator_at = path.windows(separator.len()).position(|window| window == separator);
            let (name, tail) = path.split_at(separator_at.map_or(path.len(), |at| at + separator.len()));
            let is_key = separator_at.is_none();
            rest = if is_key { None } else { Some(tail) };

            // Keys are sorted, so only the last branch can match.
            let needs_new_branch = branch.branches.last().is_none_or(|last| last.name != name || last.is_key);
            if needs_new_branch {
                if self.lines_left == 0 {
                    branch.unlisted += 1;
                    self.is_truncated = true;
                    return;
                }
                self.lines_left -= 1;
                branch.branches.push(Branch { name: name.to_owned(), is_key, ..Branch::default() });
            }
            branch = branch.branches.last_mut().expect("the node was inserted above");
            branch.keys += 1;
            branch.bytes += bytes;
        }
    }
}

fn json(branch: &Branch, sizes: bool) -> serde_json::Value {
    let mut object = json!({ "name": STANDARD.encode(&branch.name), "keys": branch.keys });
    if sizes {
        object["bytes"] = branch.bytes.into();
    }
    if branch.unlisted > 0 {
        object["unlisted"] = branch.unlisted.into();
    }
    if !branch.branches.is_empty() {
        object["branches"] = branch.branches.iter().map(|branch| json(branch, sizes)).collect();
    }
    object
}

struct Style {
    palette: Palette,
    hex: bool,
    sizes: bool,
}

impl Style {
    fn draw(&self, name: &str, root: &Branch) -> String {
        let mut out = format!("{}{}\n", self.palette.paint(Paint::Strong, name), self.totals(root));
        self.draw_children(root, "", &mut out);
        out
    }

    fn draw_children(&self, branch: &Branch, indent: &str, out: &mut String) {
        for (n, inner) in branch.branches.iter().enumerate() {
            let is_last = n + 1 == branch.branches.len() && branch.unlisted == 0;
            let (corner, line) = if is_last { ("└── ", "    ") } else { ("├── ", "│   ") };
            let name = if inner.name.is_empty() { "(itself)".to_owned() } else { display(&inner.name, self.hex) };
            let name = if inner.is_key { name } else { self.palette.paint(Paint::Strong, &name) };
            *out += &format!("{indent}{corner}{name}{}\n", self.totals(inner));
            self.draw_children(inner, &format!("{indent}{line}"), out);
        }
        if branch.unlisted > 0 {
            *out += &format!("{indent}└── … {} more\n", count(branch.unlisted));
        }
    }

    fn totals(&self, branch: &Branch) -> String {
        let keys = (!branch.is_key).then(|| count(branch.keys));
        let size = self.sizes.then(|| humanize(branch.bytes));
        let words: Vec<String> = keys.into_iter().chain(size).collect();
        if words.is_empty() {
            String::new()
        } else {
            self.palette.paint(Paint::Faint, &format!("  {}", words.join(", ")))
        }
    }
}

fn count(keys: u64) -> String {
    if keys == 1 { "1 key".to_owned() } else { format!("{keys} keys") }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tree(keys: &[&str], depth: usize, limit: usize) -> (String, bool) {
        let mut grown = TreeBuilder::new(depth, limit);
        keys.iter().for_each(|key| grown.add(key.as_bytes(), b"/", 10));
        let style = Style { palette: Palette::none(), hex: false, sizes: true };
        (style.draw("all", &grown.root), grown.is_truncated)
    }

    const KEYS: &[&str] = &["a", "a-b", "a/", "a/b/c", "a/b/d", "b"];

    #[test]
    fn branches_group_keys_by_prefix() {
        let expected = "\
all  6 keys, 60 B
├── a  10 B
├── a-b  10 B
├── a/  3 keys, 30 B
│   ├── (itself)  10 B
│   └── b/  2 keys, 20 B
│       ├── c  10 B
│       └── d  10 B
└── b  10 B
";
        assert_eq!(tree(KEYS, MAX_DEPTH, 1_000), (expected.to_owned(), false));
    }

    #[test]
    fn omitted_keys_are_counted() {
        let shallow = "all  6 keys, 60 B\n├── a  10 B\n├── a-b  10 B\n├── a/  3 keys, 30 B\n└── b  10 B\n";
        assert_eq!(tree(KEYS, 1, 1_000), (shallow.to_owned(), false));
        let expected = "\
all  6 keys, 60 B
├── a  10 B
├── a-b  10 B
├── a/  3 keys, 30 B
│   ├── (itself)  10 B
│   └── … 2 keys more
└── … 1 key more
";
        assert_eq!(tree(KEYS, MAX_DEPTH, 4), (expected.to_owned(), true));
    }

    #[test]
    fn depth_is_bounded_for_a_key_of_separators() {
        let (drawn, _) = tree(&["/".repeat(100_000).as_str()], MAX_DEPTH, 1_000);
        assert_eq!(drawn.lines().count(), 1 + MAX_DEPTH);
    }
}

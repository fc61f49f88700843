//! Flattens a YAML or JSON file into dotted paths and values, resolving aliases and merge keys.

use std::{collections::BTreeMap, rc::Rc};

use saphyr_parser::{Event, Parser, ScalarStyle, Span, StrInput};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// An empty value, or `null`.
    Nothing,
    Scalar(String),
    List(Vec<String>),
    /// A list that holds more than scalars. No setting takes one.
    NestedList,
}

/// A value with its path, such as `client-transport-security.cert-file`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) path: String,
    pub(super) value: Value,
    pub(super) line: usize,
}

const MAX_DEPTH: usize = 32;
const MAX_ANCHORS: usize = 256;
/// YAML has a similar bound for plain keys.
const MAX_KEY_BYTES: usize = 1024;
/// Bounds the flattened size, which aliases can make exponential in the size of the file.
const MAX_EXPANDED_BYTES: usize = 4 << 20;

enum Node {
    Null,
    Scalar(String),
    Sequence(Vec<Rc<Node>>),
    /// Key, line and value.
    Mapping(Vec<(String, usize, Rc<Node>)>),
}

/// Returns the values of the first document in order, or an error with its line.
pub(super) fn entries(text: &str) -> Result<Vec<Entry>, String> {
    let mut reader = Reader { parser: Parser::new_from_str(text), anchors: BTreeMap::new() };
    let mut flat = Flattened { entries: Vec::new(), bytes: 0 };
    if let Some((root, line)) = reader.node(0)? {
        if !matches!(*root, Node::Null | Node::Mapping(_)) {
            return Err(format!("line {line}: the file must be made of lines like \"name: value\""));
        }
        flat.add("", line, &root, 0)?;
    }
    Ok(flat.entries)
}

struct Reader<'input> {
    parser: Parser<'input, StrInput<'input>>,
    /// The complete nodes that have an anchor (`&name`), by the parser's ID for it.
    anchors: BTreeMap<usize, Rc<Node>>,
}

impl Reader<'_> {
    /// Reads the next node and its line. `None` ends the enclosing collection.
    fn node(&mut self, depth: usize) -> Result<Option<(Rc<Node>, usize)>, String> {
        let (event, line) = match self.parser.next_event() {
            Some(Ok((event, Span { start, .. }))) => (event, start.line()),
            Some(Err(error)) => return Err(format!("line {}: {}", error.marker().line(), error.info())),
            None => return Ok(None),
        };
        if depth > MAX_DEPTH || self.anchors.len() > MAX_ANCHORS {
            return Err(format!("line {line}: the file has too many nested sections or anchors"));
        }

        let (node, anchor) = match event {
            Event::StreamStart | Event::DocumentStart(_) => return self.node(depth),
            Event::Alias(anchor) => {
                // A node is stored only once it is complete, so a missing one encloses this alias.
                let node =
                    self.anchors.get(&anchor).ok_or_else(|| format!("line {line}: an alias refers to itself"))?;
                return Ok(Some((Rc::clone(node), line)));
            }
            Event::Scalar(text, ScalarStyle::Plain, anchor, _)
                if matches!(&*text, "" | "~" | "null" | "Null" | "NULL") =>
            {
                (Node::Null, anchor)
            }
            Event::Scalar(text, _, anchor, _) => (Node::Scalar(text.into_owned()), anchor),
            Event::SequenceStart(anchor, ..) => {
                let mut items = Vec::new();
                while let Some((item, _)) = self.node(depth + 1)? {
                    items.push(item);
                }
                (Node::Sequence(items), anchor)
            }
            Event::MappingStart(anchor, ..) => {
                let mut pairs = Vec::new();
                while let Some((key, line)) = self.node(depth + 1)? {
                    match (&*key, self.node(depth + 1)?) {
                        (Node::Scalar(key), Some((value, _))) if key.len() <= MAX_KEY_BYTES => {
                            pairs.push((key.clone(), line, value))
                        }
                        _ => return Err(format!("line {line}: expected a key and a value")),
                    }
                }
                (Node::Mapping(pairs), anchor)
            }
            // The end of a sequence, mapping, document or stream.
            _ => return Ok(None),
        };

        let node = Rc::new(node);
        // The parser gives ID 0 to a node without an anchor.
        if anchor != 0 {
            self.anchors.insert(anchor, Rc::clone(&node));
        }
        Ok(Some((node, line)))
    }
}

struct Flattened {
    entries: Vec<Entry>,
    /// The size so far, as counted against [`MAX_EXPANDED_BYTES`].
    bytes: usize,
}

impl Flattened {
    fn add(&mut self, path: &str, line: usize, node: &Node, depth: usize) -> Result<(), String> {
        self.charge(path, line, depth)?;
        let value = match node {
            Node::Null => Value::Nothing,
            Node::Scalar(text) => {
                self.charge(text, line, depth)?;
                Value::Scalar(text.clone())
            }
            Node::Sequence(items) => {
                let mut texts = Vec::new();
                for item in items {
                    let text = if let Node::Scalar(text) = &**item { text.as_str() } else { "" };
                    self.charge(text, line, depth)?;
                    texts.push(text.to_owned());
                }
                let is_flat = items.iter().all(|item| matches!(**item, Node::Scalar(_) | Node::Null));
                if is_flat { Value::List(texts) } else { Value::NestedList }
            }
            Node::Mapping(pairs) => {
                for (key, line, value) in pairs {
                    self.add_pair(path, key, *line, value, depth + 1)?;
                }
                return Ok(());
            }
        };
        self.entries.push(Entry { path: path.to_owned(), value, line });
        Ok(())
    }

    /// Adds one key of the mapping at `path`. The merge key `<<` adds the keys of other mappings to that mapping.
    fn add_pair(&mut self, path: &str, key: &str, line: usize, value: &Node, depth: usize) -> Result<(), String> {
        match (key, value) {
            // Of several merged mappings the first takes precedence. It is added last, because the caller of `entries`
            // lets a later entry replace an earlier one with the same path.
            ("<<", Node::Sequence(mappings)) => {
                mappings.iter().rev().try_for_each(|mapping| self.add(path, line, mapping, depth))
            }
            ("<<", _) => self.add(path, line, value, depth),
            _ if path.is_empty() => self.add(key, line, value, depth),
            _ => self.add(&format!("{path}.{key}"), line, value, depth),
        }
    }

    /// Counts `text` against the size limit. Also checks the depth, which aliases can raise above that of the file.
    fn charge(&mut self, text: &str, line: usize, depth: usize) -> Result<(), String> {
        self.bytes += size_of::<Entry>() + text.len();
        if self.bytes > MAX_EXPANDED_BYTES || depth > MAX_DEPTH {
            return Err(format!("line {line}: the file is too large once its aliases are expanded"));
        }
        Ok(())
    }
}

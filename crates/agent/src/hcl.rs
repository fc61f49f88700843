//! Reads version 1 of HCL, HashiCorp's configuration language, as JSON. A repeated block becomes a list.
//!
//! Consul never moved to version 2, whose parsers reject common files: `connect { sidecar_service {} }` on one line,
//! commas between attributes, quoted attribute names, and blocks inside lists.

use serde_json::{Map, Value, json};
use winnow::{
    ModalResult, Parser,
    ascii::{multispace1, till_line_ending},
    combinator::{alt, cut_err, delimited, eof, fail, opt, repeat, terminated},
    error::{StrContext, StrContextValue},
    token::{any, none_of, take_until, take_while},
};

const MAX_DEPTH: usize = 32;
/// A *label* is a name between a block's type and its brace, such as `"web"` in `service "web" { … }`.
const MAX_LABELS: usize = 4;

/// # Errors
/// Returns what was expected, with the line and column.
pub(crate) fn parse(source: &str) -> Result<Value, String> {
    let source = source.replace("\r\n", "\n").replace('\r', "\n");
    file.parse(source.as_str()).map_err(|error| {
        let before = &source[..error.offset()];
        let line = before.split('\n').count();
        let column = before.chars().rev().take_while(|previous| *previous != '\n').count() + 1;
        format!("{} at line {line} column {column}", error.inner())
    })
}

fn expected(description: &'static str) -> StrContext {
    StrContext::Expected(StrContextValue::Description(description))
}

fn file(input: &mut &str) -> ModalResult<Value> {
    let fields = body(input, 0)?;
    eof.context(expected("a name")).map(|_| fields.clone()).parse_next(input)
}

/// Skips white space and comments.
fn gap(input: &mut &str) -> ModalResult<()> {
    let line_comment = (alt(("#", "//")), till_line_ending).void();
    let block_comment = ("/*", take_until(0.., "*/"), "*/").void();
    repeat(0.., alt((multispace1.void(), line_comment, block_comment))).parse_next(input)
}

/// Consumes `symbol` and the gap after it, if it is next.
fn skip(input: &mut &str, symbol: char) -> ModalResult<bool> {
    opt((symbol, gap)).map(|found| found.is_some()).parse_next(input)
}

fn require(input: &mut &str, symbol: char, description: &'static str) -> ModalResult<()> {
    cut_err((symbol, gap)).void().context(expected(description)).parse_next(input)
}

/// Reads the attributes and blocks of a file, or those between a pair of braces.
fn body(input: &mut &str, depth: usize) -> ModalResult<Value> {
    let mut fields = Map::new();
    gap(input)?;
    while let Some(field) = opt(name).parse_next(input)? {
        let labels: Vec<String> = repeat(0..=MAX_LABELS, name).parse_next(input)?;
        // Unless a block follows, this is an attribute. Only a block has labels, so after labels the missing `{` is
        // reported.
        if !input.starts_with('{') {
            let required = if labels.is_empty() { '=' } else { '{' };
            require(input, required, "`NAME =` or `NAME {`")?;
        }
        // `service "web" { … }` means `service = { web = { … } }`.
        let given = labels.into_iter().rfold(value(input, depth + 1)?, |inner, label| json!({ label: inner }));
        add_field(&mut fields, field, given);
        skip(input, ',')?;
    }
    Ok(fields.into())
}

/// A block or list joins an earlier one of its name. Any other value is replaced.
pub(crate) fn add_field(fields: &mut Map<String, Value>, field: String, given: Value) {
    let combined = match fields.remove(&field) {
        Some(earlier @ (Value::Array(_) | Value::Object(_))) => {
            as_list(earlier).into_iter().chain(as_list(given)).collect()
        }
        _ => given,
    };
    fields.insert(field, combined);
}

/// Returns the items of a list, or the value of a block that was not repeated.
pub(crate) fn as_list(value: Value) -> Vec<Value> {
    match value {
        Value::Null => Vec::new(),
        Value::Array(items) => items,
        single => vec![single],
    }
}

fn value(input: &mut &str, depth: usize) -> ModalResult<Value> {
    if depth > MAX_DEPTH {
        return fail.context(expected("less nesting")).parse_next(input);
    }
    if skip(input, '{')? {
        let fields = body(input, depth)?;
        return require(input, '}', "a name or `}`").map(|()| fields);
    }
    if skip(input, '[')? {
        let mut items = Vec::new();
        while !skip(input, ']')? {
            items.push(value(input, depth + 1)?);
            if !input.starts_with(']') {
                require(input, ',', "`,` or `]`")?;
            }
        }
        return Ok(items.into());
    }
    let number_or_boolean = word.verify_map(|word: &str| word.parse::<Value>().ok());
    let scalar = alt((string.map(Value::String), heredoc.map(Value::String), number_or_boolean));
    terminated(scalar, gap).context(expected("a quoted string, a number or a boolean")).parse_next(input)
}

fn name(input: &mut &str) -> ModalResult<String> {
    terminated(alt((string, word.map(str::to_owned))), gap).parse_next(input)
}

fn word<'a>(input: &mut &'a str) -> ModalResult<&'a str> {
    take_while(1.., |next: char| next.is_alphanumeric() || "_-.+".contains(next)).parse_next(input)
}

fn string(input: &mut &str) -> ModalResult<String> {
    // Consul does not interpolate, but quotes and backslashes inside `${…}` are still literal.
    let interpolation = ("${", take_while(0.., |next: char| !"}\n$".contains(next)), '}').take().map(str::to_owned);
    let plain = none_of(['"', '\\', '\n']).map(|next: char| next.to_string());
    let parts = repeat(0.., alt((interpolation, escape, plain))).map(|parts: Vec<String>| parts.concat());
    delimited('"', parts, '"').parse_next(input)
}

/// Reads a backslash escape, and decodes it by the rules of JSON.
fn escape(input: &mut &str) -> ModalResult<String> {
    let code_point = ('u', take_while(4, |next: char| next.is_ascii_hexdigit())).void();
    ('\\', alt((code_point, any.void())))
        .take()
        .verify_map(|escape: &str| serde_json::from_str::<String>(&format!("\"{escape}\"")).ok())
        .parse_next(input)
}

/// Reads the lines between `<<END` and `END`. With `<<-END`, each loses the indentation of the closing line.
fn heredoc(input: &mut &str) -> ModalResult<String> {
    let marker = delimited("<<", word, '\n').parse_next(input)?;
    let mut lines = Vec::new();
    let last = loop {
        let line = rest_of_line(input)?;
        if line.trim() == marker.trim_start_matches('-') {
            break line;
        }
        lines.push(line);
    };
    let indent = if marker.starts_with('-') { &last[..last.len() - last.trim_start().len()] } else { "" };
    Ok(lines.into_iter().map(|line| line.strip_prefix(indent).unwrap_or(line)).collect())
}

fn rest_of_line<'a>(input: &mut &'a str) -> ModalResult<&'a str> {
    (till_line_ending, opt('\n')).take().verify(|line: &str| !line.is_empty()).parse_next(input)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_syntax_of_version_1_is_read() {
        let source = r#"
            # One
            service { name = "a\t\u00e9\"", port = 80 connect { sidecar_service {} } } // Two
            service = { /* Three */
              "tags" = ["${f("x")}", "$#",]
              checks = [{ header { X-Y = ["z"] } }]
              tagged_addresses "lan" { on = true }
              notes = <<-END
               text
              END
            }"#;
        let expected = json!({ "service": [
            { "name": "a\té\"", "port": 80, "connect": { "sidecar_service": {} } },
            { "tags": ["${f(\"x\")}", "$#"], "checks": [{ "header": { "X-Y": ["z"] } }],
              "tagged_addresses": { "lan": { "on": true } }, "notes": " text\n" },
        ] });
        assert_eq!(parse(source).as_ref(), Ok(&expected));
        assert_eq!(parse(&source.replace('\n', "\r\n")), Ok(expected));
    }

    #[test]
    fn errors_give_the_position() {
        for (source, cause) in [
            ("a {\n  b = web\n}", "line 2 column 7"),
            ("a {", "`}` at line 1 column 4"),
            ("a = [1 2]", "`,` or `]`"),
            ("a: 1", "`NAME =`"),
            ("a = <<END\nb", "a quoted string"),
            ("}", "a name"),
            (&"a {".repeat(10_000), "less nesting"),
        ] {
            let error = parse(source).expect_err(source);
            assert!(error.contains(cause), "{error}");
        }
    }
}

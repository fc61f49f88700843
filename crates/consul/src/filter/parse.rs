//! The grammar of filter expressions.
//!
//! ```text
//! any        = all {"or" all}
//! all        = operand {"and" operand}
//! operand    = "not" operand | "(" any ")" | comparison
//! comparison = selector ("==" | "!=" | ["not"] "contains" | ["not"] "matches") value
//!            | selector "is" ["not"] "empty" | value ["not"] "in" selector
//! selector   = word {"." word | "[" string "]"}
//! ```

use regex::{Regex, RegexBuilder};

use super::{
    Expression, FilterError,
    comparison::{Comparison, Operator},
};

const MAX_BYTES: usize = 16 << 10;
/// Limits the nesting of operands.
const MAX_DEPTH: usize = 32;
const MAX_SELECTOR_NAMES: usize = 32;
const MAX_COMPARISONS: usize = 256;
const MAX_PATTERNS: usize = 8;
/// Limits the size of a compiled regular expression, and separately that of its cache.
const MAX_PATTERN_BYTES: usize = 64 << 10;

pub(super) fn expression(text: &str) -> Result<Expression, FilterError> {
    check_limit(text.len(), MAX_BYTES, "bytes")?;
    let mut parser = Parser { text, rest: text.trim_start(), comparisons: 0, patterns: 0 };
    let expression = parser.any(0)?;
    if parser.rest.is_empty() { Ok(expression) } else { Err(parser.expected(r#""and", "or" or EOF"#)) }
}

struct Parser<'a> {
    text: &'a str,
    /// The unparsed end of `text`. Never starts with white space.
    rest: &'a str,
    comparisons: usize,
    patterns: usize,
}

impl Parser<'_> {
    fn any(&mut self, depth: usize) -> Result<Expression, FilterError> {
        let mut operands = vec![self.all(depth)?];
        while self.eat_keyword("or") {
            operands.push(self.all(depth)?);
        }
        Ok(Expression::Any(operands))
    }

    fn all(&mut self, depth: usize) -> Result<Expression, FilterError> {
        let mut operands = vec![self.operand(depth)?];
        while self.eat_keyword("and") {
            operands.push(self.operand(depth)?);
        }
        Ok(Expression::All(operands))
    }

    fn operand(&mut self, depth: usize) -> Result<Expression, FilterError> {
        check_limit(depth, MAX_DEPTH, "levels")?;
        if self.eat_keyword("not") {
            Ok(Expression::Not(Box::new(self.operand(depth + 1)?)))
        } else if self.eat_symbol("(") {
            let inner = self.any(depth + 1)?;
            if self.eat_symbol(")") { Ok(inner) } else { Err(self.expected(r#"")""#)) }
        } else {
            self.comparisons += 1;
            check_limit(self.comparisons, MAX_COMPARISONS, "comparisons")?;
            self.comparison().map(Expression::Comparison)
        }
    }

    fn comparison(&mut self) -> Result<Comparison, FilterError> {
        // Only the `in` form starts with a value, so try it first.
        let start = self.rest;
        let value = self.value()?;
        let is_negated = self.eat_keyword("not");
        if self.eat_keyword("in") {
            return Ok(Comparison { selector: self.selector()?, operator: Operator::Contains(value), is_negated });
        }

        // Backtrack: every other form starts with a selector.
        self.rest = start;
        let selector = self.selector()?;
        let is_negated = self.eat_symbol("!=");
        if is_negated || self.eat_symbol("==") {
            return Ok(Comparison { selector, operator: Operator::Equal(self.value()?), is_negated });
        }

        let follows_is = self.eat_keyword("is");
        let is_negated = self.eat_keyword("not");
        let operator = match follows_is {
            true if self.eat_keyword("empty") => Operator::IsEmpty,
            true => return Err(self.expected(r#""empty""#)),
            false if self.eat_keyword("contains") => Operator::Contains(self.value()?),
            false if self.eat_keyword("matches") => Operator::Matches(self.pattern()?),
            false => return Err(self.expected(r#""!=", "==", "contains", "in", "is", "matches" or "not""#)),
        };
        Ok(Comparison { selector, operator, is_negated })
    }

    fn pattern(&mut self) -> Result<Regex, FilterError> {
        self.patterns += 1;
        check_limit(self.patterns, MAX_PATTERNS, "regular expressions")?;
        let pattern = self.value()?;
        RegexBuilder::new(&with_ascii_classes(&pattern))
            .size_limit(MAX_PATTERN_BYTES)
            .dfa_size_limit(MAX_PATTERN_BYTES)
            .build()
            .map_err(|error| FilterError(format!("Failed to compile regular expression {pattern:?}: {error}")))
    }

    /// Reads a string, or unquoted text such as `passing` or `1.5`.
    fn value(&mut self) -> Result<String, FilterError> {
        if self.rest.starts_with(['"', '`']) { self.string() } else { Ok(self.selector()?.join(".")) }
    }

    fn selector(&mut self) -> Result<Vec<String>, FilterError> {
        let mut names = vec![self.word()?];
        loop {
            check_limit(names.len(), MAX_SELECTOR_NAMES, "names in a selector")?;
            if self.eat_symbol(".") {
                names.push(self.word()?);
            } else if self.eat_symbol("[") {
                names.push(self.string()?);
                if !self.eat_symbol("]") {
                    return Err(self.expected(r#""]""#));
                }
            } else {
                return Ok(names);
            }
        }
    }

    /// Reads a raw string in backticks, or a JSON string.
    fn string(&mut self) -> Result<String, FilterError> {
        if let Some((raw, rest)) = self.rest.strip_prefix('`').and_then(|rest| rest.split_once('`')) {
            self.rest = rest.trim_start();
            return Ok(raw.to_owned());
        }
        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let string = strings.next().and_then(Result::ok).ok_or_else(|| self.expected("a valid string literal"))?;
        self.skip(strings.byte_offset());
        Ok(string)
    }

    fn word(&mut self) -> Result<String, FilterError> {
        let word = self.peek_word().to_owned();
        self.skip(word.len());
        if word.is_empty() { Err(self.expected("a selector or a value")) } else { Ok(word) }
    }

    fn peek_word(&self) -> &str {
        self.rest.split(|next: char| !next.is_ascii_alphanumeric() && !"_-/".contains(next)).next().unwrap_or_default()
    }

    fn eat_keyword(&mut self, keyword: &str) -> bool {
        let is_next = self.peek_word() == keyword;
        if is_next {
            self.skip(keyword.len());
        }
        is_next
    }

    /// Consumes `symbol` if it comes next, and returns whether it did.
    fn eat_symbol(&mut self, symbol: &str) -> bool {
        let is_next = self.rest.starts_with(symbol);
        if is_next {
            self.skip(symbol.len());
        }
        is_next
    }

    fn skip(&mut self, bytes: usize) {
        self.rest = self.rest[bytes..].trim_start();
    }

    fn expected(&self, wanted: &str) -> FilterError {
        let offset = self.text.len() - self.rest.len();
        let before = &self.text[..offset];
        let line = before.split('\n').count();
        let column = before.chars().rev().take_while(|previous| *previous != '\n').count() + 1;
        FilterError(format!("{line}:{column} ({offset}): no match found, expected: {wanted}"))
    }
}

/// In Go, `\w` and `\d` are ASCII classes. Their Unicode forms would also exceed the size limit.
fn with_ascii_classes(pattern: &str) -> String {
    const CLASSES: [(&str, &str); 4] =
        [(r"\w", "[[:word:]]"), (r"\W", "[[:^word:]]"), (r"\d", "[[:digit:]]"), (r"\D", "[[:^digit:]]")];
    let replace = |part: &str| CLASSES.iter().fold(part.to_owned(), |part, (short, ascii)| part.replace(short, ascii));
    // Split at escaped backslashes, so that `\\w` is not taken for a class.
    pattern.split(r"\\").map(replace).collect::<Vec<_>>().join(r"\\")
}

fn check_limit(count: usize, limit: usize, unit: &str) -> Result<(), FilterError> {
    if count > limit { Err(FilterError(format!("the expression has more than {limit} {unit}"))) } else { Ok(()) }
}

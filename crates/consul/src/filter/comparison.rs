//! Applies one operator to the values that a selector names.
//!
//! A *selector* is a path into an entry's JSON, such as `Service.Meta.version` in `Service.Meta.version == "2"`.

use conclave_net::value::boolean;
use regex::Regex;
use serde_json::Value;

use super::FilterError;

/// Suffixes of the fields whose keys users choose.
const MAPS: [&str; 3] = ["Meta", "TaggedAddresses", "Header"];

/// Suffixes of the fields that a reply leaves out, or leaves empty, while they have their zero value.
const OMITTED: [&str; 11] = [
    "Kind",
    "Proxy",
    "Connect",
    "Definition",
    "Meta",
    "TaggedAddresses",
    "Locality",
    "SocketPath",
    "PeerName",
    "Namespace",
    "Partition",
];

#[derive(Clone, Debug)]
pub(super) enum Operator {
    Equal(String),
    Contains(String),
    Matches(Regex),
    IsEmpty,
}

#[derive(Clone, Debug)]
pub(super) struct Comparison {
    pub(super) selector: Vec<String>,
    pub(super) operator: Operator,
    pub(super) is_negated: bool,
}

impl Comparison {
    pub(super) fn holds(&self, entry: &Value) -> Result<bool, FilterError> {
        self.holds_below(entry, 0)
    }

    /// `value` is what the first `depth` names of the selector lead to.
    fn holds_below(&self, value: &Value, depth: usize) -> Result<bool, FilterError> {
        let Some(name) = self.selector.get(depth) else {
            return Ok(self.apply(value)? != self.is_negated);
        };
        if let Value::Array(items) = value {
            // A selector that passes through an array holds if it does for any element.
            return items.iter().try_fold(false, |any, item| Ok(any || self.holds_below(item, depth)?));
        }
        if let Some(field) = value.get(name) {
            return self.holds_below(field, depth + 1);
        }

        // The field is absent. There are three cases:
        // - A key of a map, as in `Service.Meta.version`: only `is empty` holds, before any negation.
        // - An omitted field or a part of one, as in `Service.Kind`: it is compared as a zero value.
        // - Any other name is misspelt, which is an error.
        let path = &self.selector[..=depth];
        let has_fields = value.is_object() || value.is_null();
        let is_map_key = depth > 0 && has_suffix(&path[depth - 1], &MAPS);
        if has_fields && is_map_key {
            // An absent key differs even from the empty string.
            let holds = matches!(self.operator, Operator::IsEmpty);
            Ok(holds != self.is_negated)
        } else if has_fields && path.iter().any(|name| has_suffix(name, &OMITTED)) {
            self.holds_below(&Value::Null, depth + 1)
        } else {
            Err(FilterError(format!("Selector {:?} is not valid", path.join("."))))
        }
    }

    /// Null stands for the zero value of any type.
    fn apply(&self, value: &Value) -> Result<bool, FilterError> {
        Ok(match (&self.operator, value) {
            (Operator::Equal(given), Value::Null) => given.is_empty() || boolean(given) == Some(false),
            (Operator::Equal(given), Value::String(text)) => given == text,
            (Operator::Equal(given), Value::Bool(set)) => {
                boolean(given).ok_or_else(|| self.wrong_type(given, "ParseBool"))? == *set
            }
            (Operator::Equal(given), Value::Number(number)) => {
                number.as_i128() == Some(given.parse().map_err(|_| self.wrong_type(given, "ParseInt"))?)
            }
            (Operator::Contains(_), Value::Null) => false,
            (Operator::Contains(given), Value::String(text)) => text.contains(given.as_str()),
            (Operator::Contains(given), Value::Array(items)) => items.iter().any(|item| item == given),
            (Operator::Contains(given), Value::Object(fields)) => fields.contains_key(given),
            (Operator::Matches(pattern), Value::Null) => pattern.is_match(""),
            (Operator::Matches(pattern), Value::String(text)) => pattern.is_match(text),
            (Operator::IsEmpty, Value::Null) => true,
            (Operator::IsEmpty, Value::String(text)) => text.is_empty(),
            (Operator::IsEmpty, Value::Array(items)) => items.is_empty(),
            (Operator::IsEmpty, Value::Object(fields)) => fields.is_empty(),
            _ => return Err(self.wrong_operator()),
        })
    }

    /// The error for a literal of the wrong type. Like Consul's, it names the Go function that would parse the literal.
    fn wrong_type(&self, given: &str, go_function: &str) -> FilterError {
        FilterError(format!(
            "Failed to coerce value {given:?} for selector {:?}: strconv.{go_function}: parsing {given:?}: invalid syntax",
            self.selector.join(".")
        ))
    }

    fn wrong_operator(&self) -> FilterError {
        let not = if self.is_negated { "Not " } else { "" };
        let name = match self.operator {
            Operator::Equal(_) => format!("{not}Equal"),
            Operator::Contains(_) => format!("{not}In"),
            Operator::Matches(_) => format!("{not}Matches"),
            Operator::IsEmpty => format!("Is {not}Empty"),
        };
        FilterError(format!("Invalid match operator {name:?} for selector {:?}", self.selector.join(".")))
    }
}

fn has_suffix(name: &str, suffixes: &[&str]) -> bool {
    suffixes.iter().any(|suffix| name.ends_with(suffix))
}

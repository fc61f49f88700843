//! Evaluates Consul's `?filter` expressions over the JSON of a reply.
//!
//! # Invariants
//!
//! - An expression's length, depth, number of comparisons and regular expressions are bounded, so its cost is linear
//!   in the size of the reply.
//! - A selector that passes through a list holds if it holds for any element. That includes negated operators:
//!   `Checks.Status != passing` means that some check is not passing.
//! - A misspelt field is an error, not an empty result. Replies have no schema, so it takes one entry to detect that.

mod comparison;
mod parse;
#[cfg(test)]
mod tests;

use comparison::Comparison;
use serde_json::Value;

/// An expression that cannot be parsed, or that does not fit the reply.
#[derive(Debug, thiserror::Error)]
#[error("Failed to create boolean expression evaluator: {0}")]
pub(crate) struct FilterError(String);

#[derive(Clone, Debug)]
pub(crate) struct Filter(Expression);

#[derive(Clone, Debug)]
enum Expression {
    All(Vec<Expression>),
    Any(Vec<Expression>),
    Not(Box<Expression>),
    Comparison(Comparison),
}

impl Filter {
    /// Parses an expression. The empty one matches everything.
    pub(crate) fn parse(text: &str) -> Result<Self, FilterError> {
        if text.is_empty() { Ok(Self(Expression::All(Vec::new()))) } else { parse::expression(text).map(Self) }
    }

    pub(crate) fn matches(&self, entry: &Value) -> Result<bool, FilterError> {
        self.0.holds(entry)
    }
}

impl Expression {
    /// Evaluates every operand, so that an error in one does not depend on the value of another.
    fn holds(&self, entry: &Value) -> Result<bool, FilterError> {
        match self {
            Self::All(operands) => operands.iter().try_fold(true, |all, operand| Ok(operand.holds(entry)? && all)),
            Self::Any(operands) => operands.iter().try_fold(false, |any, operand| Ok(operand.holds(entry)? || any)),
            Self::Not(operand) => Ok(!operand.holds(entry)?),
            Self::Comparison(comparison) => comparison.holds(entry),
        }
    }
}

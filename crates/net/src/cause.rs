//! Explains a failed request. The outer errors of an HTTP client name only the step that failed.

/// Describes the root cause of an error.
pub fn innermost(error: &(dyn std::error::Error + 'static)) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}

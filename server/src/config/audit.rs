//! Audit log settings: the output, the calls to log, and the rate limit.

use conclave_api::AuditOptions;

use super::{LogOutput, Rotation, Values, logs};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditConfig {
    pub output: LogOutput,
    /// Applies only to file output.
    pub rotation: Rotation,
    pub options: AuditOptions,
}

pub(super) fn check(values: &Values<'_>) -> Result<Option<AuditConfig>, String> {
    let output = values.text("audit-log");
    let rotation = values.text("audit-log-rotation");
    let rotation = logs::parse_rotation(&rotation).map_err(|reason| format!("--audit-log-rotation: {reason}"))?;
    if output.is_empty() {
        return Ok(None);
    }
    let rate = Some(values.number("audit-log-rate")).filter(|rate| *rate != 0);
    let reads = values.text("audit-log-calls") == "all";
    Ok(Some(AuditConfig { output: logs::output(&output), rotation, options: AuditOptions { reads, rate } }))
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::config::{Invocation, read};

    fn audit(flags: &[&str]) -> Result<Option<AuditConfig>, String> {
        match read(flags.iter().map(|flag| (*flag).to_owned()), []) {
            Ok(Invocation::Serve(config)) => Ok(config.log.audit),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.text),
        }
    }

    #[test]
    fn audit_flags_are_parsed() {
        assert_eq!(audit(&[]), Ok(None));
        assert_eq!(audit(&["--audit-log-calls=all"]), Ok(None), "nowhere to write it");
        let file = LogOutput::File(PathBuf::from("/a/audit.log"));
        let rotation = Rotation { maxsize: 100, maxbackups: 10, ..Rotation::default() };
        let default = AuditConfig { output: file, rotation, options: AuditOptions { reads: false, rate: Some(1000) } };
        assert_eq!(audit(&["--audit-log=/a/audit.log"]), Ok(Some(default)));
        let all = ["--audit-log=stdout", "--audit-log-calls=all", "--audit-log-rate=0", "--audit-log-rotation={}"];
        let all = audit(&all).expect("they fit together").expect("there is one");
        let expected = AuditConfig {
            output: LogOutput::Stdout,
            rotation: Rotation::default(),
            options: AuditOptions { reads: true, rate: None },
        };
        assert_eq!(all, expected);
        let slip = audit(&["--audit-log-rotation=many"]).expect_err("no JSON");
        assert!(slip.starts_with("--audit-log-rotation: improperly formatted"), "{slip}");
    }
}

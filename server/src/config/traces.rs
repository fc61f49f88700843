//! Trace export and sampling settings.

use conclave_api::traces::TracesConfig;

use super::Values;

/// etcd's `maxSamplingRatePerMillion`.
const MILLION: u64 = 1_000_000;

pub(super) fn check(values: &Values<'_>) -> Result<Option<TracesConfig>, String> {
    if !values.boolean("enable-distributed-tracing") {
        return Ok(None);
    }
    let rate = values.number("distributed-tracing-sampling-rate");
    if rate > MILLION {
        return Err(format!("--distributed-tracing-sampling-rate[{rate}] must be at most {MILLION}"));
    }
    let address = values.text("distributed-tracing-address");
    let address = address.strip_prefix("http://").unwrap_or(&address);
    if !address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok()) {
        return Err(format!("--distributed-tracing-address={address}: not of the form host:port"));
    }
    Ok(Some(TracesConfig {
        address: address.to_owned(),
        service_name: values.text("distributed-tracing-service-name"),
        instance_id: values.text("distributed-tracing-instance-id"),
        per_million: u32::try_from(rate).expect("a million fits"),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, read};

    fn traces(flags: &[&str]) -> Result<Option<TracesConfig>, String> {
        match read(flags.iter().map(|flag| (*flag).to_owned()), []) {
            Ok(Invocation::Serve(config)) => Ok(config.log.traces),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.text),
        }
    }

    #[test]
    fn tracing_flags_are_validated() {
        assert_eq!(traces(&["--distributed-tracing-sampling-rate=5"]), Ok(None), "tracing is not enabled");
        let default = TracesConfig {
            address: "localhost:4317".to_owned(),
            service_name: "etcd".to_owned(),
            instance_id: String::new(),
            per_million: 0,
        };
        assert_eq!(traces(&["--enable-distributed-tracing"]), Ok(Some(default)));
        for wrong in ["--distributed-tracing-sampling-rate=1000001", "--distributed-tracing-address=collector"] {
            let rejected = traces(&["--enable-distributed-tracing", wrong]).expect_err("it cannot work");
            assert!(rejected.contains(wrong.split('=').next().expect("a name")), "{rejected}");
        }
    }
}

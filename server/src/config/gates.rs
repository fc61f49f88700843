//! etcd's feature gates (`server/features`), which control unstable features.

use std::{collections::BTreeMap, net::IpAddr};

use conclave_net::{
    url::{Endpoint, Url},
    value,
};

use super::{DeferredLog, Values, flags::Support};

/// Settings that only feature gates control.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GateConfig {
    /// Name, stage and value of every gate.
    pub all: Vec<(&'static str, &'static str, bool)>,
    /// The gRPC health service reports not serving during a defragmentation.
    pub stop_on_defragment: bool,
    /// Connections to other members come from this address.
    pub local_address: Option<IpAddr>,
}

/// Validates `--feature-gates` and returns the settings that follow from it. Warnings are added to `messages`.
/// `advertised` holds this member's advertised peer URLs.
pub(super) fn check(
    values: &Values<'_>,
    advertised: &[Endpoint],
    messages: &mut Vec<DeferredLog>,
) -> Result<GateConfig, String> {
    let gates = Gates::parse(&values.text("feature-gates"))?;
    if gates.on("LeaseCheckpointPersist") && !gates.on("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".to_owned()
        );
    }

    let routable_address =
        |url: &Url| url.host.parse().ok().filter(|host: &IpAddr| !host.is_loopback() && !host.is_unspecified());
    let wants_address = gates.on("SetMemberLocalAddr");
    let local_address =
        if wants_address { advertised.iter().filter_map(Endpoint::network).find_map(routable_address) } else { None };
    if wants_address && local_address.is_none() {
        messages.push(DeferredLog {
            warning: true,
            message: "no source address for peer connections: --initial-advertise-peer-urls has only host names and \
                 loopback addresses"
                .to_owned(),
            field: ("feature-gates", "SetMemberLocalAddr".to_owned()),
        });
    }

    let all =
        GATES.map(|gate| (gate.name, if gate.on_by_default { "BETA" } else { "ALPHA" }, gates.on(gate.name))).into();
    Ok(GateConfig { all, stop_on_defragment: gates.on("StopGRPCServiceOnDefrag"), local_address })
}

/// An etcd 3.7 feature gate and Conclave's support for it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gate {
    pub(super) name: &'static str,
    /// A gate that is on by default is in the beta stage, and `AllBeta` sets it. `AllAlpha` sets the other gates.
    pub(super) on_by_default: bool,
    pub(super) support: Support,
}

const fn implemented(name: &'static str) -> Gate {
    Gate { name, on_by_default: false, support: Support::Works }
}

/// A gate whose non-default setting requests behaviour that Conclave always has.
const fn built_in(name: &'static str, on_by_default: bool) -> Gate {
    Gate { name, on_by_default, support: Support::Works }
}

pub(super) const GATES: [Gate; 9] = [
    implemented("CompactHashCheck"),
    // Off: a renewal waits until the leader has applied what was committed before it (`replica::lease`).
    built_in("FastLeaseKeepAlive", true),
    implemented("InitialCorruptCheck"),
    // On: a lease's remaining TTL survives leader changes and restarts (docs/internals/decisions/cluster.md).
    built_in("LeaseCheckpoint", false),
    built_in("LeaseCheckpointPersist", false),
    // On: revoking expired leases takes priority over other requests.
    built_in("PriorityRequest", false),
    implemented("SetMemberLocalAddr"),
    implemented("StopGRPCServiceOnDefrag"),
    Gate {
        name: "TxnModeWriteWithSharedBuffer",
        on_by_default: true,
        support: Support::NoEffect("the store has no such buffer"),
    },
];

/// The explicitly set gates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Gates(BTreeMap<&'static str, bool>);

impl Gates {
    /// Parses `Name=true,Name=false`.
    ///
    /// # Errors
    /// Returns etcd's message for an unknown gate or an invalid value.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut provided = BTreeMap::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, value) =
                part.split_once('=').ok_or_else(|| format!("missing bool value for {}", part.trim()))?;
            let name = name.trim();
            let value = value.trim();
            let on =
                value::boolean(value).ok_or_else(|| format!("invalid value of {name}={value}, err: not a boolean"))?;
            let names = GATES.iter().map(|gate| gate.name).chain(["AllAlpha", "AllBeta"]);
            let known = names.into_iter().find(|known| *known == name);
            provided.insert(known.ok_or_else(|| format!("unrecognized feature gate: {name}"))?, on);
        }
        Ok(Self(provided))
    }

    /// Returns a gate's value: its own setting, else that of `AllAlpha` or `AllBeta`, else its default.
    pub(super) fn on(&self, name: &str) -> bool {
        let is_on_by_default = GATES.iter().any(|gate| gate.name == name && gate.on_by_default);
        let all = if is_on_by_default { "AllBeta" } else { "AllAlpha" };
        *self.0.get(name).or_else(|| self.0.get(all)).unwrap_or(&is_on_by_default)
    }

    /// Returns the gates explicitly set to a non-default value.
    pub(super) fn changed(&self) -> impl Iterator<Item = &'static Gate> {
        GATES.iter().filter(|gate| self.0.get(gate.name).is_some_and(|on| *on != gate.on_by_default))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Config, Invocation, read};

    fn config(flags: &[&str]) -> Config {
        match read(flags.iter().map(|flag| (*flag).to_owned()), []) {
            Ok(Invocation::Serve(config)) => *config,
            other => panic!("{flags:?}: {other:?}"),
        }
    }

    #[test]
    fn feature_gates_enable_their_settings() {
        assert!(matches!(config(&[]).gates, GateConfig { stop_on_defragment: false, local_address: None, .. }));
        let urls = "--initial-advertise-peer-urls=http://localhost:2380,http://127.0.0.1:2380,http://10.0.0.7:2380";
        let all = config(&["--name=default", "--feature-gates=AllAlpha=true", urls]);
        let address = Some("10.0.0.7".parse().expect("an address"));
        assert_eq!((all.gates.stop_on_defragment, all.gates.local_address), (true, address));
        assert!(all.deferred_logs.is_empty(), "{:?}", all.deferred_logs);
        let alone = config(&["--name=a", "--feature-gates=SetMemberLocalAddr=true,FastLeaseKeepAlive=false"]);
        let [log] = &alone.deferred_logs[..] else { panic!("{:?}", alone.deferred_logs) };
        assert!(alone.gates.local_address.is_none() && log.message.starts_with("no source address"));
    }
}

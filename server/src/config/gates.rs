//! etcd's feature gates (`server/features`), by which it hands out what may still change.

use std::{collections::BTreeMap, net::IpAddr};

use super::{Endpoint, Note, Url, Values, flags::Standing, value};

/// What gates open that no flag does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GateConfig {
    /// Name, stage and value of every gate.
    pub all: Vec<(&'static str, &'static str, bool)>,
    /// gRPC's health service sends clients elsewhere while a client has the store compacted.
    pub stop_on_defragment: bool,
    /// Connections to other members come from this address.
    pub local_address: Option<IpAddr>,
}

/// `advertised`: where other members reach this one.
pub(super) fn check(values: &Values<'_>, advertised: &[Endpoint], notes: &mut Vec<Note>) -> Result<GateConfig, String> {
    let gates = Gates::parse(&values.text("feature-gates"))?;
    if gates.on("LeaseCheckpointPersist") && !gates.on("LeaseCheckpoint") {
        return Err(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint".to_owned()
        );
    }
    let own = |url: &Url| url.host.parse().ok().filter(|host: &IpAddr| !host.is_loopback() && !host.is_unspecified());
    let local_address =
        gates.on("SetMemberLocalAddr").then(|| advertised.iter().filter_map(Endpoint::network).find_map(own));
    if local_address == Some(None) {
        notes.push(Note {
            warning: true,
            message:
                "no address to connect to other members from: --initial-advertise-peer-urls has names and loopback only"
                    .to_owned(),
            about: ("feature-gates", "SetMemberLocalAddr".to_owned()),
        });
    }
    let all = GATES.map(|gate| (gate.name, if gate.on { "BETA" } else { "ALPHA" }, gates.on(gate.name))).into();
    Ok(GateConfig {
        all,
        stop_on_defragment: gates.on("StopGRPCServiceOnDefrag"),
        local_address: local_address.flatten(),
    })
}

/// One gate of etcd 3.7, and what becomes of it here.
#[derive(Clone, Copy, Debug)]
pub(super) struct Gate {
    pub(super) name: &'static str,
    /// On by itself: the ones that `AllBeta` sets; the others are set by `AllAlpha`.
    pub(super) on: bool,
    pub(super) standing: Standing,
}

const fn acts(name: &'static str) -> Gate {
    Gate { name, on: false, standing: Standing::Works }
}

/// Who sets it to what it is not by itself asks for what is always so here.
const fn always(name: &'static str, on: bool) -> Gate {
    Gate { name, on, standing: Standing::Works }
}

pub(super) const GATES: [Gate; 9] = [
    acts("CompactHashCheck"),
    // Off: a renewal waits until the leader has applied what was committed before it (`node::lease_desk`).
    always("FastLeaseKeepAlive", true),
    acts("InitialCorruptCheck"),
    // On: what is left of a lease outlives its leader, and restarts (docs/decisions/leases-and-locks.md).
    always("LeaseCheckpoint", false),
    always("LeaseCheckpointPersist", false),
    // On: expired leases are revoked whatever else waits.
    always("PriorityRequest", false),
    acts("SetMemberLocalAddr"),
    acts("StopGRPCServiceOnDefrag"),
    Gate {
        name: "TxnModeWriteWithSharedBuffer",
        on: true,
        standing: Standing::NoEffect("the store has no such buffer"),
    },
];

/// What was said of the gates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Gates(BTreeMap<&'static str, bool>);

impl Gates {
    /// `Name=true,Name=false`.
    ///
    /// # Errors
    /// What is wrong, in etcd's words.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let mut given = BTreeMap::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, value) =
                part.split_once('=').ok_or_else(|| format!("missing bool value for {}", part.trim()))?;
            let (name, value) = (name.trim(), value.trim());
            let on =
                value::boolean(value).ok_or_else(|| format!("invalid value of {name}={value}, err: no boolean"))?;
            let names = GATES.iter().map(|gate| gate.name).chain(["AllAlpha", "AllBeta"]);
            let known = names.into_iter().find(|known| *known == name);
            given.insert(known.ok_or_else(|| format!("unrecognized feature gate: {name}"))?, on);
        }
        Ok(Self(given))
    }

    /// Whether a gate of the table is on: by its own name, by one that sets all of its kind, or by itself.
    pub(super) fn on(&self, name: &str) -> bool {
        let by_itself = GATES.iter().any(|gate| gate.name == name && gate.on);
        let all = if by_itself { "AllBeta" } else { "AllAlpha" };
        *self.0.get(name).or_else(|| self.0.get(all)).unwrap_or(&by_itself)
    }

    /// Gates that were set to what they are not by themselves.
    pub(super) fn changed(&self) -> impl Iterator<Item = &'static Gate> {
        GATES.iter().filter(|gate| self.0.get(gate.name).is_some_and(|on| *on != gate.on))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Asked, Config, read};

    fn config(flags: &[&str]) -> Config {
        match read(flags.iter().map(|flag| (*flag).to_owned()), []) {
            Ok(Asked::Serve(config)) => *config,
            other => panic!("{flags:?}: {other:?}"),
        }
    }

    #[test]
    fn what_gates_open() {
        assert!(matches!(config(&[]).gates, GateConfig { stop_on_defragment: false, local_address: None, .. }));
        let urls = "--initial-advertise-peer-urls=http://localhost:2380,http://127.0.0.1:2380,http://10.0.0.7:2380";
        let all = config(&["--name=default", "--feature-gates=AllAlpha=true", urls]);
        let address = Some("10.0.0.7".parse().expect("an address"));
        assert_eq!((all.gates.stop_on_defragment, all.gates.local_address), (true, address));
        assert!(all.notes.is_empty(), "{:?}", all.notes);
        let alone = config(&["--name=a", "--feature-gates=SetMemberLocalAddr=true,FastLeaseKeepAlive=false"]);
        let [note] = &alone.notes[..] else { panic!("{:?}", alone.notes) };
        assert!(alone.gates.local_address.is_none() && note.message.starts_with("no address to connect"));
    }
}

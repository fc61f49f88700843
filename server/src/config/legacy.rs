//! Flags that earlier etcd releases had and 3.7 has dropped, so that the binary can be swapped under an old command line.

use conclave_net::value;

use super::{
    flags::{CONCLAVE_GROUP, Flag, Kind},
    parse::{self, ProvidedValues},
};

/// Old and current names, where the change was more than dropping `experimental-`.
pub(super) const RENAMED: &[(&str, &str)] = &[("log-output", "log-outputs")];

/// Flags that became feature gates.
pub(super) const GATES: &[(&str, &str)] = &[
    ("experimental-compact-hash-check-enabled", "CompactHashCheck"),
    ("experimental-enable-lease-checkpoint", "LeaseCheckpoint"),
    ("experimental-enable-lease-checkpoint-persist", "LeaseCheckpointPersist"),
    ("experimental-initial-corrupt-check", "InitialCorruptCheck"),
    ("experimental-set-member-localaddr", "SetMemberLocalAddr"),
    ("experimental-stop-grpc-service-on-defrag", "StopGRPCServiceOnDefrag"),
    ("experimental-txn-mode-write-with-shared-buffer", "TxnModeWriteWithSharedBuffer"),
];

/// Obsolete flags that take a value.
pub(super) const OBSOLETE: &[&str] = &[
    "discovery",
    "discovery-proxy",
    "experimental-enable-v2v3",
    "experimental-wait-cluster-ready-timeout",
    "log-package-levels",
    "proxy",
    "proxy-dial-timeout",
    "proxy-failure-wait",
    "proxy-read-timeout",
    "proxy-refresh-interval",
    "proxy-write-timeout",
];

/// Obsolete flags that are parsed as booleans.
pub(super) const OBSOLETE_SWITCHES: &[&str] = &[
    "cluster-active-size",
    "cluster-remove-delay",
    "cluster-sync-interval",
    "config",
    "enable-v2",
    "force",
    "max-result-buffer",
    "max-retry-attempts",
    "next-cluster-version-compatible",
    "peer-election-timeout",
    "peer-heartbeat-interval",
    "retry-interval",
    "snapshot",
    "test.coverprofile",
    "test.outputdir",
    "v",
    "vv",
];

/// The current meaning of an old flag.
#[derive(Clone, Copy)]
pub(super) enum Legacy {
    Renamed(&'static Flag),
    Gate(&'static str),
    /// `--debug`, which is `--log-level=debug`.
    Debug,
    Obsolete {
        is_boolean: bool,
    },
}

impl Legacy {
    /// Returns the meaning of an old flag, or `None` if the name is unknown. The cases, in order:
    ///
    /// 1. A current flag under its old name, such as `log-output` or `experimental-max-learners`.
    /// 2. `debug`.
    /// 3. An obsolete flag, such as `enable-v2`.
    /// 4. A flag that became a feature gate, such as `experimental-initial-corrupt-check`.
    pub(super) fn find(name: &str) -> Option<Self> {
        let lookup = |table: &[(&str, &'static str)]| table.iter().find(|(old, _)| *old == name).map(|(_, new)| *new);
        let current = lookup(RENAMED).or(name.strip_prefix("experimental-")).and_then(parse::find);
        let is_boolean = OBSOLETE_SWITCHES.contains(&name);
        match current {
            // The prefix `experimental-` is not accepted for Conclave's own flags, for unsafe ones such as
            // `--force-new-cluster`, or for the group "Start", which is `--config-file` and `--version`.
            Some(flag) if ![CONCLAVE_GROUP, "Unsafe", "Start"].contains(&flag.group) => Some(Self::Renamed(flag)),
            _ if name == "debug" => Some(Self::Debug),
            _ if is_boolean || OBSOLETE.contains(&name) => Some(Self::Obsolete { is_boolean }),
            _ => lookup(GATES).map(Self::Gate),
        }
    }

    pub(super) fn kind(self) -> Kind {
        match self {
            Self::Renamed(flag) => flag.kind,
            Self::Obsolete { is_boolean: false } => Kind::Text,
            Self::Gate(_) | Self::Debug | Self::Obsolete { is_boolean: true } => Kind::Bool,
        }
    }

    pub(super) fn is_boolean(self) -> bool {
        self.kind() == Kind::Bool
    }

    /// Applies the old flag `name` and records one warning. A setting under its current name takes precedence.
    pub(super) fn apply(self, provided: &mut ProvidedValues, name: &str, text: &str) -> Result<(), String> {
        let flag = |name| parse::find(name).expect("the flag is in the flag table");
        let enabled = || value::boolean(text).ok_or("parse error");
        let advice = match self {
            Self::Obsolete { .. } => "it has no effect".to_owned(),
            Self::Renamed(current) => {
                if !provided.is_set(current.name) {
                    provided.set(current, text)?;
                }
                format!("use --{}", current.name)
            }
            Self::Gate(gate) => {
                let setting = format!("{gate}={}", enabled()?);
                let is_gate_set =
                    provided.get("feature-gates").is_some_and(|gates| gates.contains(&format!("{gate}=")));
                if !is_gate_set {
                    provided.set(flag("feature-gates"), &setting)?;
                }
                format!("use --feature-gates={setting}")
            }
            Self::Debug => {
                if enabled()? && !provided.is_set("log-level") {
                    provided.set(flag("log-level"), "debug")?;
                }
                "use --log-level".to_owned()
            }
        };
        provided.warn(&format!("--{name} is deprecated; {advice}"), "flag", format!("--{name}"));
        Ok(())
    }
}

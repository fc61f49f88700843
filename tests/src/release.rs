//! The released versions, with which this one must stay compatible.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};

use crate::process::root;

/// A released commit. The first two report version 0.1.0, and the others 0.2.0, 0.3.0 and 0.4.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    First,
    Second,
    Third,
    Fourth,
    Fifth,
}

impl Release {
    pub const ALL: [Self; 5] = [Self::First, Self::Second, Self::Third, Self::Fourth, Self::Fifth];
    pub const LATEST: Self = Self::Fifth;

    #[must_use]
    pub fn commit(self) -> &'static str {
        match self {
            Self::First => "d9c8979",
            Self::Second => "191e86dd",
            Self::Third => "a9a5c95f",
            Self::Fourth => "5a85f827",
            Self::Fifth => "efcaf7d0",
        }
    }

    /// The highest feature level that the release supports.
    #[must_use]
    pub fn level(self) -> u32 {
        match self {
            Self::First => 1,
            Self::Second => 3,
            Self::Third | Self::Fourth | Self::Fifth => 4,
        }
    }

    /// Returns the directory with the release's `conclave`, `conclavectl` and `conclave-operator`. The first call on a
    /// machine builds them, which takes minutes.
    ///
    /// # Errors
    /// If they cannot be built.
    pub fn programs(self) -> Result<PathBuf> {
        let script = root().join("scripts/released.sh");
        let built = Command::new(script).arg(self.commit()).stderr(Stdio::inherit()).output()?;
        ensure!(built.status.success(), "scripts/released.sh failed ({})", built.status);
        Ok(String::from_utf8(built.stdout)?.trim().into())
    }

    /// Returns the path of a file that was recorded from the release.
    #[must_use]
    pub fn fixture(self, name: &str) -> PathBuf {
        root().join("tests/tests/compat/release").join(self.commit()).join(name)
    }
}

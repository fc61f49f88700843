//! The released versions, with which this one must stay compatible.

use std::{
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};

use crate::process::root;

/// A released commit, named after the version that it reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// An earlier build that also reports 0.1.0.
    FirstBuild,
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
}

impl Release {
    pub const ALL: [Self; 6] = [Self::FirstBuild, Self::V0_1, Self::V0_2, Self::V0_3, Self::V0_4, Self::V0_5];
    /// The only release that CI builds. A test that runs another one is a long test.
    pub const LATEST: Self = Self::V0_5;

    fn commit_and_level(self) -> (&'static str, u32) {
        match self {
            Self::FirstBuild => ("d9c8979", 1),
            Self::V0_1 => ("191e86dd", 3),
            Self::V0_2 => ("a9a5c95f", 4),
            Self::V0_3 => ("5a85f827", 4),
            Self::V0_4 => ("efcaf7d0", 4),
            Self::V0_5 => ("95d17781", 5),
        }
    }

    #[must_use]
    pub fn commit(self) -> &'static str {
        self.commit_and_level().0
    }

    /// The highest feature level that the release supports.
    #[must_use]
    pub fn level(self) -> u32 {
        self.commit_and_level().1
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

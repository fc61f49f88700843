//! The released versions, with which this one must stay compatible.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};

use crate::process::{root, stdout_of};

const TABLE: &str = include_str!("../releases.txt");

/// A row of `tests/releases.txt`, named after the version that it reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// An earlier build that also reports 0.1.0.
    FirstBuild,
    V0_1,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
}

impl Release {
    pub const ALL: [Self; 8] =
        [Self::FirstBuild, Self::V0_1, Self::V0_2, Self::V0_3, Self::V0_4, Self::V0_5, Self::V0_6, Self::V0_7];
    /// The only release whose programs the tests run. Of the others, they use the recorded data.
    pub const LATEST: Self = Self::V0_7;

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::FirstBuild => "first",
            Self::V0_1 => "0.1.0",
            Self::V0_2 => "0.2.0",
            Self::V0_3 => "0.3.0",
            Self::V0_4 => "0.4.0",
            Self::V0_5 => "0.5.0",
            Self::V0_6 => "0.6.0",
            Self::V0_7 => "0.7.0",
        }
    }

    fn column(self, index: usize) -> &'static str {
        let row = TABLE.lines().find(|row| row.split_whitespace().next() == Some(self.name()));
        row.and_then(|row| row.split_whitespace().nth(index)).expect("tests/releases.txt lists every release")
    }

    #[must_use]
    pub fn commit(self) -> &'static str {
        self.column(1)
    }

    /// The highest feature level that the release supports.
    #[must_use]
    pub fn level(self) -> u32 {
        self.column(2).parse().expect("a level is a number")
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

    /// Unpacks a recorded archive into `dir`.
    ///
    /// # Errors
    /// If `tar` fails.
    pub fn unpack(self, name: &str, dir: &Path) -> Result<()> {
        let mut tar = Command::new("tar");
        tar.arg("-xzf").arg(self.fixture(name)).current_dir(dir);
        stdout_of(tar).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_and_the_enum_list_the_same_releases() {
        let rows = TABLE.lines().filter(|row| !row.starts_with('#'));
        let names: Vec<_> = rows.filter_map(|row| row.split_whitespace().next()).collect();

        assert_eq!(names, Release::ALL.map(Release::name));
        assert_eq!(names.last(), Some(&Release::LATEST.name()));
    }
}

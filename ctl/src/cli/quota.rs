//! Quotas of prefixes.

use std::ffi::OsString;

use clap::{Args, Subcommand};

/// `quota`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Quota {
    /// Set the quota of a prefix, or change only the given limits; existing keys count towards it
    #[command(after_help = "\
Examples:
  conclavectl quota set /team-a/ --keys=10000 --bytes=64MiB
  conclavectl quota set /team-a/ --writes=100      per second and member; keeps the other limits")]
    Set(QuotaLimits),
    /// List quotas and their usage
    List,
    /// Remove the quota of a prefix
    Remove {
        #[arg(value_name = "PREFIX")]
        prefix: OsString,
    },
    /// Show or set the storage quota of all members, which overrides their --quota-backend-bytes
    #[command(after_help = "\
Examples:
  conclavectl quota storage
  conclavectl quota storage 8GiB
  conclavectl quota storage unset      each member uses its own flag again")]
    Storage {
        /// A size such as 512MiB or 8GiB, `unlimited`, or `unset`
        #[arg(value_name = "SIZE", value_parser = storage_bytes)]
        size: Option<i64>,
        /// Accept a quota that the store already exceeds, which stops writes
        #[arg(long, requires = "size")]
        force: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct QuotaLimits {
    #[arg(value_name = "PREFIX")]
    pub(crate) prefix: OsString,
    /// Maximum number of keys; 0 for no limit
    #[arg(long)]
    pub(crate) keys: Option<u64>,
    /// Maximum size of keys and values, such as 1000, 64KiB or 1GiB; 0 for no limit
    #[arg(long, value_parser = bytes)]
    pub(crate) bytes: Option<u64>,
    /// Maximum writes per second at each member; 0 for no limit
    #[arg(long)]
    pub(crate) writes: Option<u32>,
}

/// Returns the value of `SetStorageQuotaRequest.bytes`.
fn storage_bytes(text: &str) -> Result<i64, String> {
    match text {
        "unlimited" => Ok(-1),
        "unset" => Ok(0),
        size => match bytes(size)? {
            0 => Err("0 is ambiguous; use `unlimited` or `unset`".to_owned()),
            bytes => i64::try_from(bytes).map_err(|_| "the size is too large".to_owned()),
        },
    }
}

fn bytes(text: &str) -> Result<u64, String> {
    let units = [("KiB", 10), ("MiB", 20), ("GiB", 30), ("TiB", 40)];
    let unit = units.iter().find_map(|(unit, shift)| Some((text.strip_suffix(unit)?, *shift)));
    let (number, shift) = unit.unwrap_or((text, 0));
    let number: u64 = number.parse().map_err(|_| "it must be a number, optionally followed by KiB, MiB, GiB or TiB")?;
    number.checked_mul(1 << shift).ok_or_else(|| "the size is too large".to_owned())
}

#[cfg(test)]
mod tests {
    use super::bytes;

    #[test]
    fn byte_sizes_are_parsed() {
        assert_eq!((bytes("0"), bytes("1000"), bytes("64KiB")), (Ok(0), Ok(1_000), Ok(65_536)));
        assert!(["", "KiB", "1.5GiB", "1 GiB", "-1", "99999999999TiB"].iter().all(|text| bytes(text).is_err()));
    }
}

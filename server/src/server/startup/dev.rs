//! The temporary data directory of `--dev`, and the addresses that such a member prints.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File, Permissions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
    thread,
};

use conclave_net::url::Endpoint;
use tempfile::{NamedTempFile, TempDir};

use crate::{
    config::{Config, ConsoleMode, ZooKeeperConfig},
    server::logging,
};

const DIRECTORY_PREFIX: &str = "conclave-dev-";
/// This file marks a directory as a throwaway one. It is locked while the member runs.
const MARKER: &str = "throwaway.lock";

/// Removes the member's data when it is dropped.
pub(crate) struct Throwaway {
    directory: TempDir,
    _locked_marker: File,
}

/// Makes `config` that of a new cluster in a temporary directory. Its ports must have been chosen.
pub(crate) fn prepare(config: &mut Config) -> Result<Throwaway, String> {
    let parent = env::temp_dir();
    remove_abandoned(&parent);
    let throwaway = create(&parent).map_err(|error| {
        format!("--dev cannot create a directory in {}: {error}. Set TMPDIR to another place", parent.display())
    })?;

    config.data_dir = throwaway.directory.path().join("data");
    config.advertise_peer.clone_from(&config.listen_peer);
    config.initial_cluster = Ok(BTreeMap::from([(config.name.clone(), config.listen_peer.clone())]));
    Ok(throwaway)
}

fn create(parent: &Path) -> io::Result<Throwaway> {
    let private = Permissions::from_mode(0o700);
    let directory = tempfile::Builder::new().prefix(DIRECTORY_PREFIX).permissions(private).tempdir_in(parent)?;
    // The marker is locked before it gets its name, or another member could take this directory for an abandoned one.
    let marker = NamedTempFile::new_in(&directory)?;
    marker.as_file().lock()?;
    let marker = marker.persist(directory.path().join(MARKER))?;
    Ok(Throwaway { directory, _locked_marker: marker })
}

/// Removes the directories of this user's throwaway members that were killed, which is how many tests end them.
fn remove_abandoned(parent: &Path) {
    let user = rustix::process::geteuid().as_raw();
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let is_abandoned = entry.file_name().to_string_lossy().starts_with(DIRECTORY_PREFIX)
            && entry.metadata().is_ok_and(|metadata| metadata.is_dir() && metadata.uid() == user)
            && File::open(entry.path().join(MARKER)).is_ok_and(|marker| marker.try_lock().is_ok());
        if is_abandoned {
            // Another member may be removing it too.
            let _ = fs::remove_dir_all(entry.path());
        }
    }
}

/// Prints the addresses for a person on standard error, and then the client URL for a test on standard output.
pub(crate) fn announce(config: &Config) {
    let Some(client_url) = config.listen_client.first() else { return };
    let http_url = config.listen_client_http.first().unwrap_or(client_url);
    let has_console = config.http.console != ConsoleMode::Off;
    let places = [
        ("Console", has_console.then(|| format!("{http_url}/ui/"))),
        ("DNS", config.front_ends.listen_dns.first().map(|url| url.to_string().replace("http://", ""))),
        ("Consul", config.front_ends.listen_consul.first().map(Endpoint::to_string)),
        ("ZooKeeper", config.zookeeper.listen.first().map(ZooKeeperConfig::restore_schemes)),
        ("xDS", config.registry.listen_xds.first().map(Endpoint::to_string)),
        ("Metrics", config.listen_metrics.first().map(Endpoint::to_string)),
        ("Data", Some(config.data_dir.display().to_string())),
    ];
    let lines: String = places.into_iter().filter_map(|(name, place)| Some(format!("{name}: {}\n", place?))).collect();

    logging::write_stderr(format!("A throwaway member is ready. Its data is deleted when it stops.\n{lines}"));
    let client_url = client_url.to_string();
    // The calling thread accepts connections, so it must not wait for either output.
    thread::spawn(move || {
        logging::flush();
        // A closed pipe is no reason to stop.
        let _ = writeln!(io::stdout(), "{client_url}");
    });
}

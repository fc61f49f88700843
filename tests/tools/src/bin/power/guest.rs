//! Runs a member under user-mode Linux, with ext4 on a block device, and kills the kernel.
//!
//! A kill loses the page cache and the open journal transaction. This program is also the guest's init ([`live`]): it
//! starts the member, verifies all writes acknowledged in earlier boots, and writes more. An acknowledgement counts
//! once the host has read it from the console ([`campaign`]).

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    io::{BufRead, BufReader},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::mpsc,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_tests::{
    client::Client,
    process::{Kind, Options, Server},
};
use conclave_wire::etcdserverpb as pb;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use rustix::process::{Pid, Signal, kill_process_group};

use super::{
    disk::{FileSystem, make_image, run},
    round::Report,
};

/// Set to the host's directory when the program runs in the guest.
const GUEST: &str = "CONCLAVE_GUEST";
/// The file with each writer's count of acknowledged writes.
const ACKNOWLEDGED_FILE: &str = "owed";
/// Prefixes of the guest's console messages.
const ACKNOWLEDGED: &str = "acknowledged ";
const MARKER_LOST: &str = "what was not synced is gone";
const WRITERS: usize = 8;
/// Acknowledgements per boot.
const ACKS_PER_BOOT: std::ops::Range<usize> = 1..800;
/// Flags that cause several segment rotations and engine flushes per boot.
const FLAGS: [&str; 4] = [
    "--log-segment-bytes=131072",
    "--max-request-bytes=16384",
    "--snapshot-count=150",
    "--snapshot-catchup-entries=50",
];
/// Timeout per console line. The guest kernel traces every system call, and the machine may be busy.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Returns the command for a guest kernel with read-only access to the host's files.
fn kernel(init: &Path) -> Command {
    let mut kernel = Command::new("linux.uml");
    kernel.args("mem=1G rootfstype=hostfs rootflags=/ ro con=null con0=null,fd:1 quiet".split(' '));
    kernel.arg(format!("init={}", init.display())).stdin(Stdio::null()).stderr(Stdio::null()).process_group(0);
    kernel
}

/// Checks that user-mode Linux works; it fails on some newer processors.
///
/// # Errors
/// Returns the reason if it does not.
pub(crate) fn possible() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut echo = kernel("/bin/echo".as_ref());
    echo.arg(format!("uml_dir={}", dir.path().display())).args(["--", "it", "runs"]);
    until(echo, |line| line.starts_with("it runs"))
}

/// Runs a guest and kills it when `on_line` returns true. `on_line` also receives lines printed during the kill.
fn until(mut kernel: Command, mut on_line: impl FnMut(&str) -> bool) -> Result<()> {
    let mut guest = kernel.stdout(Stdio::piped()).spawn().context("linux.uml")?;
    let (mut console, (sender, lines)) = (BufReader::new(guest.stdout.take().expect("piped")), mpsc::channel());
    thread::spawn(move || {
        let mut line = String::new();
        // Ignore an incomplete line.
        while console.read_line(&mut line).is_ok() && line.ends_with('\n') && sender.send(line.clone()).is_ok() {
            line.clear();
        }
    });
    let mut received = std::iter::from_fn(|| lines.recv_timeout(TIMEOUT).ok());
    let mut message = String::new();
    let is_enough = received.any(|line| {
        message += if line.starts_with(ACKNOWLEDGED) { "" } else { &line };
        on_line(&line)
    });
    kill_process_group(Pid::from_child(&guest), Signal::KILL)?;
    guest.wait()?;
    received.for_each(|line| _ = on_line(&line));
    ensure!(is_enough, "the guest exited or stopped printing:\n{message}");
    Ok(())
}

/// Kills a guest `kills` times, on the same disk.
///
/// # Errors
/// Fails if an acknowledged write is lost, or no kill lost unsynced data.
pub(crate) fn campaign(kills: usize, seed: u64) -> Result<Report> {
    let (dir, mut rng) = (tempfile::tempdir()?, ChaCha8Rng::seed_from_u64(seed));
    let (at, image) = (dir.path().display(), dir.path().join("image"));
    make_image(&image, 1 << 30)?;
    FileSystem::Ext4.make(&image)?;
    fs::create_dir(dir.path().join("disk"))?;
    let (mut report, mut pending) = (Report { rounds: 1, all: kills, ..Report::default() }, [0; WRITERS]);
    for boot in 0..=kills {
        fs::write(dir.path().join(ACKNOWLEDGED_FILE), serde_json::to_vec(&(boot, pending))?)?;
        let mut guest = kernel(&env::current_exe()?);
        // The kernel passes unknown parameters to init as environment variables.
        guest.args([format!("ubda={at}/image"), format!("uml_dir={at}"), format!("{GUEST}={at}")]);
        guest
            .arg("PATH=/usr/sbin:/usr/bin:/sbin:/bin")
            .arg(format!("CONCLAVE_BIN={}", Kind::Conclave.program()?.display()));
        // Writes of the last boot are never verified, so do not count them.
        report.flooded = pending.iter().sum();
        let enough = report.flooded + if boot < kills { rng.random_range(ACKS_PER_BOOT) } else { 1 };
        let on_line = |line: &str| {
            report.lost.markers += usize::from(line.starts_with(MARKER_LOST));
            if let Some(Ok([writer, n])) = line.strip_prefix(ACKNOWLEDGED).map(serde_json::from_str::<[usize; 2]>) {
                pending[writer] = n + 1;
            }
            pending.iter().sum::<usize>() >= enough
        };
        until(guest, on_line).with_context(|| format!("seed {seed}, after {boot} kills"))?;
    }
    ensure!(report.lost.markers > 0, "no unsynced file was lost: no kernel was killed");
    Ok(report)
}

/// Returns the host's directory if running in a guest.
#[must_use]
pub(crate) fn inside() -> Option<PathBuf> {
    env::var_os(GUEST).map(PathBuf::from)
}

/// Runs one boot of the guest, until its kernel is killed.
///
/// # Errors
/// Fails if it stops for any other reason.
pub(crate) async fn live(dir: &Path) -> Result<()> {
    let disk = dir.join("disk");
    let mount = format!("mount /dev/ubda {}", disk.display());
    ["mount -t proc proc /proc", "ip link set lo up", &mount].into_iter().try_for_each(run)?;
    let (boot, pending): (usize, [usize; WRITERS]) = serde_json::from_reader(File::open(dir.join(ACKNOWLEDGED_FILE))?)?;
    if boot > 0 && !fs::read(disk.join(format!("marker-{}", boot - 1))).is_ok_and(|text| text == b"unsynced") {
        println!("{MARKER_LOST}");
    }
    let addresses = Some(("127.0.0.1:2379".parse()?, "127.0.0.1:2380".parse()?));
    let (flags, data_dir) = (FLAGS.map(str::to_owned).to_vec(), Some(disk.join("data")));
    let server = Server::start(Kind::Conclave, &Options { flags, data_dir, addresses, ..Options::default() })?;
    let mut client = Client::connect(&server.url()).await?;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let found = client.kv.range(all).await?.into_inner().kvs;
    let found: BTreeMap<_, _> = found.into_iter().map(|kv| (kv.key, kv.value)).collect();
    for write in (0..WRITERS).flat_map(|writer| (0..pending[writer]).map(move |n| put(writer, n))) {
        ensure!(found.get(&write.key) == Some(&write.value), "{:?} was acknowledged, and is lost", write.key);
    }
    fs::write(disk.join(format!("marker-{boot}")), "unsynced")?;
    let writers = (0..WRITERS).map(async |writer| {
        for n in pending[writer].. {
            client.kv.clone().put(put(writer, n)).await?;
            println!("{ACKNOWLEDGED}[{writer}, {n}]");
        }
        anyhow::Ok(())
    });
    futures::future::try_join_all(writers).await.map(drop).with_context(|| server.log())
}

fn put(writer: usize, n: usize) -> pb::PutRequest {
    let key = format!("{writer}/{n}");
    pb::PutRequest { value: Bytes::from(key.repeat(1 + n % 300)), key: key.into(), ..Default::default() }
}

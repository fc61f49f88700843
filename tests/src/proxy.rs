//! A TCP proxy for one member that delays or slows data, cuts connections mid-frame, flips bits or silently drops traffic.

use std::{
    io::{ErrorKind, Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering::SeqCst},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Result;
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// How often an idle connection that lost data checks whether the black hole has ended.
const HEAL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Fault settings and counters. They may change while connections are open.
#[derive(Debug, Default)]
pub struct Faults {
    /// Maximum delay per chunk, in milliseconds.
    pub delay_ms: AtomicU64,
    /// The rate that all connections share in each direction; 0 disables.
    pub bytes_per_second: AtomicU64,
    /// Cuts the connection in one of this many chunks; 0 disables.
    pub cut_one_in: AtomicU64,
    /// A connection that ends is closed only towards the target. The client's side stays open and silent.
    pub leaves_client_open: AtomicBool,
    /// Flips a bit in one of this many chunks; 0 disables.
    pub flip_one_in: AtomicU64,
    /// Silently drops all data. Clearing it closes the connections that lost any, since a TCP stream has no gaps.
    pub black_hole: AtomicBool,
    pub cuts: AtomicU64,
    pub flips: AtomicU64,
}

impl Faults {
    /// Clears all faults.
    pub fn heal(&self) {
        self.delay_ms.store(0, SeqCst);
        self.bytes_per_second.store(0, SeqCst);
        self.cut_one_in.store(0, SeqCst);
        self.leaves_client_open.store(false, SeqCst);
        self.flip_one_in.store(0, SeqCst);
        self.black_hole.store(false, SeqCst);
    }
}

/// Listens on a port of its own and passes everything on.
#[derive(Debug)]
pub struct Proxy {
    pub address: SocketAddr,
    pub faults: Arc<Faults>,
    target: Arc<Mutex<Option<SocketAddr>>>,
}

impl Proxy {
    /// # Errors
    /// If there is no port left.
    pub fn start(seed: u64) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let faults = Arc::new(Faults::default());
        let target = Arc::new(Mutex::new(None::<SocketAddr>));
        let (shared, to) = (Arc::clone(&faults), Arc::clone(&target));
        // Runs until the test process exits; it is idle once its member is gone.
        thread::spawn(move || {
            let mut seeds = ChaCha8Rng::seed_from_u64(seed);
            let [uplink, downlink] = [(); 2].map(|()| Arc::new(Mutex::new(Instant::now())));
            for from in listener.incoming().map_while(Result::ok) {
                let to = *to.lock().expect("the lock is not poisoned");
                // Without a reachable target, close immediately, like an unused port.
                let Some(to) = to.and_then(|to| TcpStream::connect(to).ok()) else { continue };
                for (is_uplink, busy_until) in [(true, Arc::clone(&uplink)), (false, Arc::clone(&downlink))] {
                    let (Ok(client), Ok(target)) = (from.try_clone(), to.try_clone()) else { continue };
                    let (faults, seed) = (Arc::clone(&shared), seeds.random());
                    thread::spawn(move || {
                        let (from, to) = if is_uplink { (&client, &target) } else { (&target, &client) };
                        let _ = to.set_nodelay(true);
                        let _ = pass(from, to, &faults, &busy_until, seed);
                        let _ = target.shutdown(Shutdown::Both);
                        if faults.leaves_client_open.load(SeqCst) {
                            let _ = std::io::copy(&mut &client, &mut std::io::sink());
                        }
                        let _ = client.shutdown(Shutdown::Both);
                    });
                }
            }
        });
        Ok(Self { address, faults, target })
    }

    /// Sets the address to forward to.
    pub fn set_target(&self, target: SocketAddr) {
        *self.target.lock().expect("the lock is not poisoned") = Some(target);
    }
}

/// Discards data until the black hole ends or the sender closes. The caller must then close the connection.
fn discard_until_healed(mut from: &TcpStream, faults: &Faults, buffer: &mut [u8]) -> std::io::Result<()> {
    from.set_read_timeout(Some(HEAL_POLL_INTERVAL))?;
    while faults.black_hole.load(SeqCst) {
        match from.read(buffer) {
            Ok(0) => break,
            Ok(_) => {}
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn block_until(time: Instant) {
    while let Some(remaining) = time.checked_duration_since(Instant::now()).filter(|remaining| !remaining.is_zero()) {
        thread::park_timeout(remaining);
    }
}

/// Queues a chunk on a slow link, and returns when it will have crossed.
fn reserve(busy_until: &Mutex<Instant>, duration: Duration) -> Instant {
    let mut busy_until = busy_until.lock().expect("the lock is not poisoned");
    *busy_until = Instant::now().max(*busy_until) + duration;
    *busy_until
}

fn pass(
    mut from: &TcpStream,
    mut to: &TcpStream,
    faults: &Faults,
    busy_until: &Mutex<Instant>,
    seed: u64,
) -> std::io::Result<()> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let mut buffer = vec![0; 16 << 10];
    loop {
        let read = from.read(&mut buffer)?;
        if read == 0 {
            return Ok(());
        }
        if faults.black_hole.load(SeqCst) {
            return discard_until_healed(from, faults, &mut buffer);
        }
        let max = faults.delay_ms.load(SeqCst);
        if max > 0 {
            block_until(Instant::now() + Duration::from_millis(rng.random_range(0..=max)));
        }
        if let Some(micros) = (read as u64 * 1_000_000).checked_div(faults.bytes_per_second.load(SeqCst)) {
            block_until(reserve(busy_until, Duration::from_micros(micros)));
        }
        let mut strikes = |one_in: &AtomicU64| {
            let one_in = one_in.load(SeqCst);
            one_in > 0 && rng.random_range(0..one_in) == 0
        };
        let (cut, flip) = (strikes(&faults.cut_one_in), strikes(&faults.flip_one_in));
        if flip {
            faults.flips.fetch_add(1, SeqCst);
            buffer[rng.random_range(0..read)] ^= 1 << rng.random_range(0..8);
        }
        if cut {
            faults.cuts.fetch_add(1, SeqCst);
            to.write_all(&buffer[..rng.random_range(0..read)])?;
            return Ok(());
        }
        to.write_all(&buffer[..read])?;
    }
}

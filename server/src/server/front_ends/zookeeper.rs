//! Runs the ZooKeeper front end on threads of its own, so that its clients cannot delay etcd's.
//!
//! The protocol is in `conclave-zookeeper`, which has no sockets or clocks. At start-up, [`start`] creates its
//! [`Frontend`], the state that all threads share, and a constructor for each thread's [`Service`]. A service completes
//! a connection's TLS handshake, if any, and passes the connection to [`driver`].

mod admission;
mod driver;

use std::{
    rc::Rc,
    sync::Arc,
    time::{Duration, SystemTime},
};

use conclave_api::Common;
use conclave_net::reload::Live;
use conclave_node::handle::Handle;
use conclave_state::memory::Budget;
use conclave_zookeeper::{BeforeAuth, Frontend, Peer, ReaderPool, Services, Users, Worker, certificate_subject};
use tokio::{net::TcpStream, sync::watch::Receiver, time::Instant};

use self::admission::ZooKeeperAdmission;
use crate::{
    config::{Config, ZooKeeperConfig},
    listener::Stream,
    server::{
        connection::{Ended, Settings, Wire, shutdown::ShutdownSignal},
        ports::worker::{MakeService, Protocol},
    },
};

/// Each thread needs its own [`Handle`], and a member supports at most 255. The etcd API's threads take up to 192.
const MAX_THREADS: usize = 16;

/// The front end of one thread.
pub(crate) struct Service {
    worker: Rc<Worker>,
    memory: Budget,
    /// The zero of the connections' clock.
    started: Instant,
}

/// Creates the front end and the services of its threads.
pub(crate) fn start(
    config: &Config,
    common: &Common,
    handle: &Handle,
) -> Result<(Arc<Frontend>, Vec<MakeService<Service>>), String> {
    let started = Instant::now();
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let services = Services {
        memory: common.memory.clone(),
        readers: Some(reader_pool(common)),
        users: load_users(&config.zookeeper)?,
        admission: Box::new(ZooKeeperAdmission::new(Arc::clone(&common.admission), handle.status().member)),
        started_unix_ms: since_epoch.as_millis() as u64,
    };
    let mut options = config.zookeeper.options.clone();
    options.data_dir.clone_from(&config.data_dir);
    options.handshake_timeout_ms = config.limits.headers.as_millis() as u64;
    // Decide which clients are served while authentication is off. `--pre-auth-users` admits only gRPC clients, and the
    // client port's need for a certificate applies here only if ZooKeeper shares its TLS settings.
    options.before_auth = match &config.tls.pre_auth {
        rules if !rules.users.is_empty() => BeforeAuth::Closed,
        rules if rules.needs_certificate && config.tls.zookeeper.is_none() => BeforeAuth::NeedsCertificate,
        _ => BeforeAuth::Open,
    };

    let frontend = Frontend::new(handle, options, services);
    let service_maker = |thread| -> MakeService<Service> {
        let frontend = Arc::clone(&frontend);
        let memory = common.memory.clone();
        let leader_lost = common.signals.leader_lost.clone();
        let reap_interval = config.zookeeper.reap_interval;
        Box::new(move |handle| {
            // These tasks run once per member.
            if thread == 0 {
                tokio::task::spawn_local(track_availability(Arc::clone(&frontend), handle.clone(), leader_lost));
                tokio::task::spawn_local(reap(handle.clone(), reap_interval));
            }
            Service { worker: Worker::new(frontend, handle), memory, started }
        })
    };
    let makers = (0..crate::server::api_threads(config).min(MAX_THREADS)).map(service_maker).collect();

    for endpoint in &config.zookeeper.listen {
        // Show the scheme as `zk` or `zks`. An endpoint prints itself with `http` or `https`.
        let url = ZooKeeperConfig::restore_schemes(endpoint);
        tracing::info!(url, "listening for ZooKeeper clients");
        if !endpoint.tls() && !endpoint.is_loopback() {
            tracing::warn!(url, "listening without TLS where other hosts can connect: traffic is not encrypted");
        }
    }
    for word in &config.zookeeper.unknown_commands {
        tracing::warn!(word, "ignoring an unsupported word in --zookeeper-commands");
    }
    let is_auth_enabled = handle.read_view().is_auth_enabled;
    if !is_auth_enabled && !config.zookeeper.options.skip_acl {
        tracing::warn!("until authentication is enabled, any client of the etcd port can bypass znode ACLs");
    }
    Ok((frontend, makers))
}

/// Lends the member's reader threads to the front end. The error for a full queue is ignored, because the front end
/// notices that its job did not run, and retries.
fn reader_pool(common: &Common) -> ReaderPool {
    let readers = Arc::clone(&common.readers);
    Box::new(move |job| {
        let readers = Arc::clone(&readers);
        Box::pin(async move { readers.run(job).await.unwrap_or_default() })
    })
}

fn load_users(config: &ZooKeeperConfig) -> Result<Live<Users>, String> {
    let Some(path) = config.users_file.clone() else { return Ok(Live::fixed(Users::default())) };
    Live::new("SASL user", vec![path.clone()], move || {
        let users = conclave_wire::text::read(&path)
            .map_err(|error| error.to_string())
            .and_then(|text| Users::parse(&text).map_err(|error| error.to_string()));
        users.map_err(|reason| format!("--zookeeper-sasl-users-file={}: {reason}", path.display()))
    })
}

/// Sends clients to other members while this one has no leader, is drained or sheds its sessions.
async fn track_availability(frontend: Arc<Frontend>, handle: Handle, mut leader_lost: Receiver<bool>) {
    let mut draining = handle.draining();
    loop {
        let sheds = handle.readiness().get().sheds_sessions();
        frontend.set_available(!sheds && !*leader_lost.borrow() && !*draining.borrow());
        tokio::select! {
            Ok(()) = leader_lost.changed() => {}
            Ok(()) = draining.changed() => {}
            () = handle.readiness().wait_for(|readiness| readiness.sheds_sessions() != sheds) => {}
        }
    }
}

/// Deletes empty containers and expired TTL nodes.
async fn reap(handle: Handle, interval: Duration) {
    loop {
        tokio::time::sleep(interval).await;
        if let Err(error) = handle.zk_reap().await {
            tracing::debug!(error = error.text(), "cannot delete expired znodes now");
        }
    }
}

impl Protocol for Service {
    async fn serve(self: Rc<Self>, wire: Wire, settings: Settings, shutdown: ShutdownSignal) -> Ended {
        let (stream, tls) = match wire.detect(settings.header_timeout).await? {
            Wire::Plain(Stream::Tcp(stream)) => (TcpStream::from_std(stream)?, None),
            Wire::Tls(Stream::Tcp(stream), tls) => (TcpStream::from_std(stream)?, Some(tls)),
            _ => unreachable!("ZooKeeper's listeners are TCP sockets"),
        };
        let mut address = stream.peer_addr()?;
        address.set_ip(address.ip().to_canonical());
        let Some(tls) = tls else {
            driver::run(&self, stream, Peer::plain(address), shutdown).await;
            return Ok(());
        };
        // Boxed, so that plain connections do not reserve the space.
        Box::pin(async {
            let (stream, caller) = tls.accept(stream, Some(address.ip())).await?;
            let (_, tls_session) = stream.get_ref();
            let certificate = tls_session.peer_certificates().and_then(<[_]>::first);
            let subject = certificate.and_then(|certificate| certificate_subject(certificate));
            let common_name = caller.map(|caller| caller.common_name.clone());
            driver::run(&self, stream, Peer { address, is_tls: true, subject, common_name }, shutdown).await;
            Ok(())
        })
        .await
    }
}

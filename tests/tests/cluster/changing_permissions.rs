//! Changes users, roles and certificates during watches, renewals and puts, using kubeadm's flags.
//!
//! After each change, etcd and Conclave must give the same responses to new requests. Only Conclave ends the streams that
//! have lost their access. Open streams must miss no event and reveal no forbidden key.

use std::{fs, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    client::{Client, WatchResponses, in_time},
    command_lines::Kubeadm,
    drop_in::{Program, Started},
    etcdctl::Printed,
    pki::{self, CertOptions, Issued},
    process::Kind,
    secured::Ctl,
};
use conclave_wire::etcdserverpb::{self as pb, watch_request::RequestUnion};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming, metadata::MetadataMap};

/// Each user has a role of the same name with access to that prefix. The last one authenticates by certificate only.
const USERS: [&str; 3] = ["alice", "bob", "carol"];
const LEASE: i64 = 77;
/// Pause between rounds of puts, to avoid saturating the server.
const ROUND_PAUSE: Duration = Duration::from_millis(2);
/// etcd's errors for a write that races with a permission change or with `auth enable`. A retry succeeds.
const RACE_ERRORS: [&str; 2] = ["etcdserver: revision of auth store is old", "etcdserver: user name is empty"];

/// Marks a stream that delivered unexpected events.
const WRONG: &str = "wrong";

/// etcdctl commands and their standard input.
const CHANGES: [(&str, &str); 12] = [
    ("role grant-permission alice read elsewhere", ""),
    ("user grant-role alice bob", ""),
    ("user revoke-role bob bob", ""),
    ("user grant-role bob bob", ""),
    ("user passwd bob --interactive=false", "another-secret-of-bob\n"),
    ("user delete bob", ""),
    ("role revoke-permission carol carol/ --prefix", ""),
    ("role grant-permission carol read carol/ --prefix", ""),
    ("role delete carol", ""),
    ("user delete carol", ""),
    ("auth disable", ""),
    ("auth enable", ""),
];

/// The changes that end a watch in Conclave, and its user.
const WITHDRAWALS: [(&str, &str); 3] = [
    ("user revoke-role bob bob", "bob"),
    ("role revoke-permission carol carol/ --prefix", "carol"),
    ("auth enable", "alice"),
];

/// A stream's progress: the rounds seen, and the reason if it has ended.
#[derive(Clone, Debug, Default)]
struct StreamProgress {
    rounds: u64,
    end: Option<String>,
}

/// A user that watches its own keys.
struct WatchingUser {
    name: &'static str,
    client: Client,
    token: MetadataMap,
    progress: watch::Receiver<StreamProgress>,
    /// Kept, so that the stream is not closed from this side.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

fn create(key: String) -> pb::WatchRequest {
    let range_end = key.replace('/', "0").into();
    let create = pb::WatchCreateRequest { key: key.into(), range_end, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

impl WatchingUser {
    /// Starts the watch and waits until it is created.
    async fn begin(name: &'static str, client: Client, token: MetadataMap) -> Result<Self> {
        let (requests, mut responses) = client.watch_stream_with(token.clone());
        requests.send(create(format!("{name}/"))).await?;
        let created = in_time("watch creation", responses.message()).await??.context("no response")?;
        ensure!(created.created && !created.canceled, "{name}: {created:?}");
        let (sender, progress) = watch::channel(StreamProgress::default());
        tokio::spawn(follow(name, responses, sender));
        Ok(Self { name, client, token, progress, _requests: requests })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.token.clone(), Default::default(), message)
    }

    /// Returns the current results of a get and a new watch on the user's keys.
    async fn probe_access(&mut self) -> Result<String> {
        let key = format!("{}/", self.name);
        let get = pb::RangeRequest { key: format!("{key}round").into(), ..Default::default() };
        let get = match self.client.kv.range(self.request(get)).await {
            Ok(found) => format!("{} key", found.into_inner().count),
            Err(rejection) => rejection.message().to_owned(),
        };
        let (requests, mut responses) = self.client.watch_stream_with(self.token.clone());
        requests.send(create(key)).await?;
        let watch = match in_time("watch response", responses.message()).await? {
            Ok(Some(response)) if response.canceled => response.cancel_reason,
            Ok(Some(_)) => "watches".to_owned(),
            Ok(None) => "the end".to_owned(),
            Err(rejection) => rejection.message().to_owned(),
        };
        Ok(format!("{}: get: {get}; watch: {watch}", self.name))
    }
}

/// Reads a stream until it ends, skips or repeats a round, or delivers another user's key.
async fn follow(name: &'static str, mut responses: WatchResponses, seen: watch::Sender<StreamProgress>) {
    let mut rounds = 0;
    let end = loop {
        let events = match responses.message().await {
            Ok(Some(response)) if response.canceled => break response.cancel_reason,
            Ok(Some(response)) => response.events,
            Ok(None) => break "the end".to_owned(),
            Err(status) => break status.message().to_owned(),
        };
        let kvs = events.into_iter().filter_map(|event| event.kv);
        let own = format!("{name}/round");
        for kv in kvs {
            let next = (rounds + 1).to_string();
            if kv.key != own.as_bytes() || kv.value != next.as_bytes() {
                let _ = seen.send(StreamProgress {
                    rounds,
                    end: Some(format!("{WRONG}: expected round {next} of {own}, got {kv:?}")),
                });
                return;
            }
            rounds += 1;
        }
        if seen.send(StreamProgress { rounds, end: None }).is_err() {
            return;
        }
    };
    let _ = seen.send(StreamProgress { rounds, end: Some(end) });
}

/// Repeatedly puts every user's key as root, and reports each completed round.
async fn write(mut client: Client, rounds: watch::Sender<u64>) -> Result<()> {
    let mut pace = tokio::time::interval(ROUND_PAUSE);
    for round in 1_u64.. {
        pace.tick().await;
        for name in USERS {
            let (key, value) = (format!("{name}/round").into(), round.to_string().into());
            let put = pb::PutRequest { key, value, ..Default::default() };
            while let Err(rejection) = client.kv.put(put.clone()).await {
                ensure!(RACE_ERRORS.contains(&rejection.message()), "round {round} of {name}: {rejection:?}");
            }
        }
        if rounds.send(round).is_err() {
            break;
        }
    }
    Ok(())
}

/// alice's lease, renewed on a single stream while that stays open.
struct Renewal {
    requests: mpsc::Sender<pb::LeaseKeepAliveRequest>,
    responses: Streaming<pb::LeaseKeepAliveResponse>,
}

impl Renewal {
    async fn begin(user: &WatchingUser) -> Result<Self> {
        let (requests, queue) = mpsc::channel(1);
        requests.send(pb::LeaseKeepAliveRequest { id: LEASE }).await?;
        let mut lease = user.client.lease.clone();
        let opening = lease.lease_keep_alive(user.request(ReceiverStream::new(queue)));
        let mut responses = in_time("lease renewal", opening).await??.into_inner();
        let first = in_time("lease renewal", responses.message()).await??.context("no response")?;
        ensure!(first.ttl > 0, "{first:?}");
        Ok(Self { requests, responses })
    }

    /// Returns whether the stream still renews the lease.
    async fn once_more(&mut self) -> Result<bool> {
        let sent = self.requests.send(pb::LeaseKeepAliveRequest { id: LEASE }).await;
        let response = in_time("lease renewal", self.responses.message()).await?;
        Ok(sent.is_ok() && matches!(response, Ok(Some(renewed)) if renewed.ttl > 0))
    }
}

/// One server with all its clients.
struct Scenario {
    node: Kubeadm,
    server: Started,
    _program: Program,
    root: Ctl,
    rounds: watch::Receiver<u64>,
    writer: tokio::task::JoinHandle<Result<()>>,
    users: Vec<WatchingUser>,
    renewal: Renewal,
}

impl Scenario {
    async fn begin(kind: Kind) -> Result<Self> {
        let program = Program::new(kind)?;
        let mut node = Kubeadm::new(&program)?;
        let list = node.certs.file("revoked.crl");
        node.certs.ca.revoke(&list, &[])?;
        // Flags that an administrator adds to kubeadm's.
        node.args.extend([format!("--client-crl-file={}", list.display()), "--bcrypt-cost=4".to_owned()]);
        let mut server = program.start(&node.args, [])?;
        server.until("ready to serve client requests")?;
        let (cert, carol) = (node.certs.of_user("root")?, node.certs.of_user("carol")?);
        let (root, address) = (node.ctl(&cert), node.clients[1]);
        prepare(&root)?;
        let client = async |cert: &Issued| {
            Ok::<_, anyhow::Error>(Client::from_channel(pki::connect(address, Some(cert)).await?))
        };
        let mut as_root = client(&cert).await?;
        as_root.lease.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
        let leased = pb::PutRequest { key: "alice/leased".into(), lease: LEASE, ..Default::default() };
        as_root.kv.put(leased).await?;
        let mut users = Vec::new();
        for name in ["alice", "bob"] {
            let mut client = client(&node.certs.good).await?;
            let login = pb::AuthenticateRequest { name: name.into(), password: format!("secret-of-{name}") };
            let mut token = MetadataMap::new();
            token.insert("token", client.auth.authenticate(login).await?.into_inner().token.parse()?);
            users.push(WatchingUser::begin(name, client, token).await?);
        }
        users.push(WatchingUser::begin("carol", client(&carol).await?, MetadataMap::new()).await?);
        let renewal = Renewal::begin(&users[0]).await?;
        let (sender, rounds) = watch::channel(0);
        let writer = tokio::spawn(write(as_root, sender));
        Ok(Self { node, server, _program: program, root, rounds, writer, users, renewal })
    }

    /// Waits until every open stream has seen a new round. Returns the users whose watches have ended.
    async fn wait_for_round(&mut self) -> Result<Vec<&'static str>> {
        let now = *self.rounds.borrow() + 2;
        if in_time("rounds", self.rounds.wait_for(|round| *round >= now)).await?.is_err() {
            (&mut self.writer).await??;
            bail!("the writer has ended");
        }
        let mut ended = Vec::new();
        for user in &mut self.users {
            let seen = user.progress.wait_for(|seen| seen.rounds >= now || seen.end.is_some());
            let seen = in_time(user.name, seen).await??.clone();
            ensure!(seen.end.as_ref().is_none_or(|end| !end.starts_with(WRONG)), "{seen:?}");
            ended.extend(seen.end.map(|_| user.name));
        }
        Ok(ended)
    }

    /// Runs etcdctl as root without blocking the other tasks.
    async fn operate(&self, line: &str, typed: &str) -> Result<Printed> {
        let (bare, typed) = (self.root.bare.clone(), typed.to_owned());
        let words =
            self.root.args(&line.split(' ').collect::<Vec<_>>()).into_iter().map(str::to_owned).collect::<Vec<_>>();
        let run = move || bare.run(&words.iter().map(String::as_str).collect::<Vec<_>>(), &typed);
        tokio::task::spawn_blocking(run).await?
    }

    /// Applies one change and returns the results that each client then gets.
    async fn change(&mut self, line: &str, typed: &str) -> Result<Vec<String>> {
        let printed = self.operate(line, typed).await?;
        ensure!(printed.success, "{line}: {printed:?}");
        let mut responses = Vec::new();
        for user in &mut self.users {
            responses.push(user.probe_access().await?);
        }
        responses.push(format!("renewed: {}", self.renewal.once_more().await?));
        Ok(responses)
    }

    /// The server gets another certificate, and that of alice and bob is revoked.
    async fn exchange_certificates(&mut self) -> Result<()> {
        let (address, certs) = (self.node.clients[1], &self.node.certs);
        let displayed = || Ok::<_, anyhow::Error>(pki::get(address, "/health", Some(&self.node.health))?.1);
        let before = displayed()?;
        certs.ca.issue("server", &CertOptions::default())?;
        ensure!(displayed()? != before, "the new certificate was not loaded");
        certs.ca.revoke(&certs.file("revoked.crl"), &[&certs.good])?;
        ensure!(pki::get(address, "/health", Some(&certs.good)).is_err(), "a revoked certificate was accepted");
        self.wait_for_round().await.map(drop)
    }
}

fn prepare(root: &Ctl) -> Result<()> {
    root.all(&["user add root --no-password", "user grant-role root root"])?;
    for name in USERS {
        let password = if name == "carol" { " --no-password".to_owned() } else { format!(":secret-of-{name}") };
        let (add, role) = (format!("user add {name}{password}"), format!("role add {name}"));
        let permit = format!("role grant-permission {name} readwrite {name}/ --prefix");
        root.all(&[&add, &role, &permit, &format!("user grant-role {name} {name}")])?;
    }
    root.all(&["auth enable"])
}

#[tokio::test]
async fn permission_changes_affect_requests_as_in_etcd_and_end_watches() -> Result<()> {
    let mut scenarios = [Scenario::begin(Kind::Etcd).await?, Scenario::begin(Kind::Conclave).await?];
    let mut ended = Vec::new();
    for (line, typed) in CHANGES {
        let etcd = scenarios[0].change(line, typed).await.with_context(|| format!("etcd: {line}"))?;
        let conclave = scenarios[1].change(line, typed).await.with_context(|| format!("conclave: {line}"))?;
        assert_eq!(etcd, conclave, "after {line}");

        ended.extend(WITHDRAWALS.iter().filter(|(change, _)| *change == line).map(|(_, user)| *user));
        ended.sort_unstable();
        assert_eq!(scenarios[1].wait_for_round().await?, ended, "after {line}");
    }
    for scenario in &mut scenarios {
        scenario.exchange_certificates().await?;
    }
    let [_, Scenario { mut server, node, .. }] = scenarios;
    let log = tokio::task::spawn_blocking(move || server.stop().map(|_| server.log())).await??;
    let key = fs::read_to_string(node.certs.file("server.key"))?;
    let key = key.lines().nth(1).context("the key file has no second line")?;
    for secret in ["secret-of", key] {
        assert!(!log.contains(secret), "{secret} is in the log");
    }
    Ok(())
}

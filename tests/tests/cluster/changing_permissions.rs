//! Changes users, roles and certificates during watches, renewals and puts, using kubeadm's flags.
//!
//! After each change, etcd and Conclave must give the same responses and keep the same streams open. Open streams must
//! miss no event and reveal no forbidden key.

use std::{fs, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use conclave_proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use conclave_tests::{
    client::{Client, WatchResponses, in_time},
    drop_in::{Program, Started},
    etcdctl::Printed,
    pki::{self, Issued, Wish},
    process::Kind,
    secured::Ctl,
    start_lines::Kubeadm,
};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Status, Streaming, metadata::MetadataMap};

/// Each user has a role of the same name with access to that prefix. The last one authenticates by certificate only.
const USERS: [&str; 3] = ["alice", "bob", "carol"];
const LEASE: i64 = 77;
/// Pause between rounds of puts, to avoid saturating the server.
const PACE: Duration = Duration::from_millis(2);
/// etcd's errors for a write that races with a permission change or with `auth enable`. A retry succeeds.
const OVERTAKEN: [&str; 2] = ["etcdserver: revision of auth store is old", "etcdserver: user name is empty"];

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

/// A stream's progress: the rounds seen, and the reason if it has ended.
#[derive(Clone, Debug, Default)]
struct Seen {
    rounds: u64,
    end: Option<String>,
}

/// A user that watches its own keys.
struct Person {
    name: &'static str,
    client: Client,
    token: MetadataMap,
    seen: watch::Receiver<Seen>,
    /// Kept, so that the stream is not closed from this side.
    _requests: mpsc::Sender<pb::WatchRequest>,
}

fn create(key: String) -> pb::WatchRequest {
    let range_end = key.replace('/', "0").into();
    let create = pb::WatchCreateRequest { key: key.into(), range_end, ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

impl Person {
    /// Starts the watch and waits until it is created.
    async fn begin(name: &'static str, client: Client, token: MetadataMap) -> Result<Self> {
        let (requests, mut responses) = client.watch_stream_with(token.clone());
        requests.send(create(format!("{name}/"))).await?;
        let created = in_time("watch creation", responses.message()).await??.context("no response")?;
        ensure!(created.created && !created.canceled, "{name}: {created:?}");
        let (sender, seen) = watch::channel(Seen::default());
        tokio::spawn(follow(name, responses, sender));
        Ok(Self { name, client, token, seen, _requests: requests })
    }

    fn request<T>(&self, message: T) -> Request<T> {
        Request::from_parts(self.token.clone(), Default::default(), message)
    }

    /// Returns the current results of a get and a new watch on the user's keys.
    async fn asks(&mut self) -> Result<String> {
        let key = format!("{}/", self.name);
        let get = pb::RangeRequest { key: format!("{key}round").into(), ..Default::default() };
        let get = match self.client.kv.range(self.request(get)).await {
            Ok(found) => format!("{} key", found.into_inner().count),
            Err(refusal) => refusal.message().to_owned(),
        };
        let (requests, mut responses) = self.client.watch_stream_with(self.token.clone());
        requests.send(create(key)).await?;
        let watch = match in_time("watch response", responses.message()).await? {
            Ok(Some(answer)) if answer.canceled => answer.cancel_reason,
            Ok(Some(_)) => "watches".to_owned(),
            Ok(None) => "the end".to_owned(),
            Err(refusal) => refusal.message().to_owned(),
        };
        Ok(format!("{}: get: {get}; watch: {watch}", self.name))
    }
}

/// Reads a stream until it ends, skips or repeats a round, or delivers another user's key.
async fn follow(name: &'static str, mut responses: WatchResponses, seen: watch::Sender<Seen>) {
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
                let _ = seen
                    .send(Seen { rounds, end: Some(format!("{WRONG}: expected round {next} of {own}, got {kv:?}")) });
                return;
            }
            rounds += 1;
        }
        if seen.send(Seen { rounds, end: None }).is_err() {
            return;
        }
    };
    let _ = seen.send(Seen { rounds, end: Some(end) });
}

/// Repeatedly puts every user's key as root, and reports each completed round.
async fn write(mut client: Client, rounds: watch::Sender<u64>) -> Result<()> {
    let mut pace = tokio::time::interval(PACE);
    for round in 1_u64.. {
        pace.tick().await;
        for name in USERS {
            let (key, value) = (format!("{name}/round").into(), round.to_string().into());
            let put = pb::PutRequest { key, value, ..Default::default() };
            while let Err(refusal) = client.kv.put(put.clone()).await {
                ensure!(OVERTAKEN.contains(&refusal.message()), "round {round} of {name}: {refusal:?}");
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
    answers: Streaming<pb::LeaseKeepAliveResponse>,
    end: Option<String>,
}

impl Renewal {
    async fn begin(person: &Person) -> Result<Self> {
        let (requests, queue) = mpsc::channel(1);
        requests.send(pb::LeaseKeepAliveRequest { id: LEASE }).await?;
        let mut lease = person.client.lease.clone();
        let opening = lease.lease_keep_alive(person.request(ReceiverStream::new(queue)));
        let mut answers = in_time("lease renewal", opening).await??.into_inner();
        let first = in_time("lease renewal", answers.message()).await??.context("no response")?;
        ensure!(first.ttl > 0, "{first:?}");
        Ok(Self { requests, answers, end: None })
    }

    async fn once_more(&mut self) -> Result<String> {
        if let Some(end) = &self.end {
            return Ok(format!("renewals ended: {end}"));
        }
        let sent = self.requests.send(pb::LeaseKeepAliveRequest { id: LEASE }).await;
        let answer: Result<_, Status> = in_time("lease renewal", self.answers.message()).await?;
        match answer {
            Ok(Some(renewed)) if sent.is_ok() => return Ok(format!("renewed: {}", renewed.ttl > 0)),
            Ok(_) => self.end = Some("without an error".to_owned()),
            Err(status) => self.end = Some(status.message().to_owned()),
        }
        Ok(format!("renewals end: {:?}", self.end))
    }
}

/// One server with all its clients.
struct Scene {
    node: Kubeadm,
    server: Started,
    _program: Program,
    root: Ctl,
    rounds: watch::Receiver<u64>,
    writer: tokio::task::JoinHandle<Result<()>>,
    people: Vec<Person>,
    renewal: Renewal,
}

impl Scene {
    async fn begin(kind: Kind) -> Result<Self> {
        let program = Program::new(kind)?;
        let mut node = Kubeadm::new(&program)?;
        let list = node.papers.file("revoked.crl");
        node.papers.authority.revoke(&list, &[])?;
        // Flags that an administrator adds to kubeadm's.
        node.args.extend([format!("--client-crl-file={}", list.display()), "--bcrypt-cost=4".to_owned()]);
        let mut server = program.start(&node.args, [])?;
        server.until("ready to serve client requests")?;
        let (shown, carol) = (node.papers.of_user("root")?, node.papers.of_user("carol")?);
        let (root, address) = (node.ctl(&shown), node.clients[1]);
        prepare(&root)?;
        let client =
            async |shown: &Issued| Ok::<_, anyhow::Error>(Client::over(pki::connect(address, Some(shown)).await?));
        let mut as_root = client(&shown).await?;
        as_root.lease.lease_grant(pb::LeaseGrantRequest { id: LEASE, ttl: 600 }).await?;
        let leased = pb::PutRequest { key: "alice/leased".into(), lease: LEASE, ..Default::default() };
        as_root.kv.put(leased).await?;
        let mut people = Vec::new();
        for name in ["alice", "bob"] {
            let mut client = client(&node.papers.good).await?;
            let login = pb::AuthenticateRequest { name: name.into(), password: format!("secret-of-{name}") };
            let mut token = MetadataMap::new();
            token.insert("token", client.auth.authenticate(login).await?.into_inner().token.parse()?);
            people.push(Person::begin(name, client, token).await?);
        }
        people.push(Person::begin("carol", client(&carol).await?, MetadataMap::new()).await?);
        let renewal = Renewal::begin(&people[0]).await?;
        let (sender, rounds) = watch::channel(0);
        let writer = tokio::spawn(write(as_root, sender));
        Ok(Self { node, server, _program: program, root, rounds, writer, people, renewal })
    }

    /// Waits until every open stream has seen a new round. Returns each stream's state.
    async fn standing(&mut self) -> Result<Vec<String>> {
        let now = *self.rounds.borrow() + 2;
        if in_time("rounds", self.rounds.wait_for(|round| *round >= now)).await?.is_err() {
            (&mut self.writer).await??;
            bail!("the writer has ended");
        }
        let mut answers = Vec::new();
        for person in &mut self.people {
            let seen = person.seen.wait_for(|seen| seen.rounds >= now || seen.end.is_some());
            let seen = in_time(person.name, seen).await??.clone();
            ensure!(seen.end.as_ref().is_none_or(|end| !end.starts_with(WRONG)), "{seen:?}");
            answers.push(format!("{} watches on: {:?}", person.name, seen.end));
        }
        Ok(answers)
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
        let mut answers = self.standing().await?;
        for person in &mut self.people {
            answers.push(person.asks().await?);
        }
        answers.push(self.renewal.once_more().await?);
        Ok(answers)
    }

    /// The server gets another certificate, and that of alice and bob is revoked.
    async fn exchange_certificates(&mut self) -> Result<Vec<String>> {
        let (address, papers) = (self.node.clients[1], &self.node.papers);
        let shown = || Ok::<_, anyhow::Error>(pki::get(address, "/health", Some(&self.node.health))?.1);
        let before = shown()?;
        papers.authority.issue("server", &Wish::default())?;
        ensure!(shown()? != before, "the new certificate was not loaded");
        papers.authority.revoke(&papers.file("revoked.crl"), &[&papers.good])?;
        ensure!(pki::get(address, "/health", Some(&papers.good)).is_err(), "a revoked certificate was accepted");
        self.standing().await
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
async fn permission_changes_affect_requests_and_streams_as_in_etcd() -> Result<()> {
    let mut scenes = [Scene::begin(Kind::Etcd).await?, Scene::begin(Kind::Conclave).await?];
    for (line, typed) in CHANGES {
        let etcd = scenes[0].change(line, typed).await.with_context(|| format!("etcd: {line}"))?;
        let conclave = scenes[1].change(line, typed).await.with_context(|| format!("conclave: {line}"))?;
        assert_eq!(etcd, conclave, "after {line}");
    }
    for scene in &mut scenes {
        for answer in scene.exchange_certificates().await? {
            assert!(answer.ends_with("watches on: None"), "{answer}");
        }
    }
    let [_, Scene { mut server, node, .. }] = scenes;
    let log = tokio::task::spawn_blocking(move || server.stop().map(|_| server.log())).await??;
    let key = fs::read_to_string(node.papers.file("server.key"))?;
    let key = key.lines().nth(1).context("the key file has no second line")?;
    for secret in ["secret-of", key] {
        assert!(!log.contains(secret), "{secret} is in the log");
    }
    Ok(())
}

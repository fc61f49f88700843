//! Starts the applications. Each has a twin on the other machine, which stands by for its lock.
//!
//! An application connects as the `ETCDCTL_` variables say, and leaves all timeouts at their defaults. It then:
//!
//! - registers an instance of `$SERVICE`;
//! - acquires `$LOCK` and prints `held`, and prints `lost` once it must stop its work;
//! - prints each state of the service `beacon`;
//! - waits for the end of its input, then for `$STANDBY_LOCK`, and prints `took over` if it gets that.
//!
//! If `$PASSWORD_FILE` is set, each login reads that file. `consul lock` and kazoo do not watch, and only an agent
//! lets the former register.

use std::{
    env,
    ffi::OsStr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{APP, NAMELESS, PASSWORD, eventually},
    process::{Process, conclavectl, root, stdout_of},
};

use crate::{
    Args,
    credentials::password_file,
    journal::SharedJournal,
    machines::{APPLICATIONS, Machines},
    name,
    routes::Route,
    rust_application,
    servers::{ETCD_PORT, System, ZOOKEEPER_PORT},
};

/// More would use up each other's connection timeouts on a small host.
const CONCURRENT_STARTS: usize = 4;
/// The work under a command's lock. It reports its own end, because the command may take longer to exit.
const HOLDER_SCRIPT: &str = "trap 'echo lost; kill $!; exit' TERM; echo held; tail -f --pid=$PPID /dev/null & wait";
/// A waiting `consul lock` exits on any error. It is started again, or it could never become a second holder.
const CONSUL_STANDBY_SCRIPT: &str =
    r#"read _; for _ in $(seq 100); do "$0" lock -shell=false "$STANDBY_LOCK" echo took over && break; sleep 1; done"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Library {
    Rust,
    Go,
    Python,
    Conclavectl,
    EtcdGo,
    ConsulLock,
    Kazoo,
}

impl Library {
    /// Returns the system that the library was written for.
    pub(crate) fn system(self) -> System {
        match self {
            Self::Rust | Self::Go | Self::Python | Self::Conclavectl => System::Conclave,
            Self::EtcdGo => System::Etcd,
            Self::ConsulLock => System::Consul,
            Self::Kazoo => System::Zookeeper,
        }
    }

    pub(crate) fn watches(self) -> bool {
        !matches!(self, Self::ConsulLock | Self::Kazoo)
    }

    fn can_use(self, system: System, route: Route) -> bool {
        let has_route = match self {
            // It takes one address, where it expects an agent.
            Self::ConsulLock => route == Route::Gateway || (route == Route::Agent && system == System::Conclave),
            _ if route == Route::Agent => false,
            Self::Kazoo => !matches!(route, Route::Gateway | Route::Proxy),
            // With authentication, etcd's proxy does not renew leases.
            _ => route != Route::Proxy || system == System::Conclave,
        };
        has_route && (system == System::Conclave || system == self.system())
    }
}

pub(crate) struct Application {
    pub library: Library,
    pub route: Route,
    /// Names its log, lock and service.
    pub name: String,
    pub twin: String,
    pub journal: SharedJournal,
    /// The user whose password file it reads. Without one, it has the fixed credentials of [`APP`].
    pub user: Option<String>,
    machine: usize,
    copy: usize,
    processes: Vec<Process>,
}

impl Application {
    /// Returns the selected applications, without starting them.
    pub(crate) fn plan(args: &Args, route: Route) -> Vec<Self> {
        let mut applications = Vec::new();
        for &library in args.libraries.iter().filter(|library| library.can_use(args.system, route)) {
            applications.extend((0..usize::from(args.copies)).flat_map(|copy| Self::twins(library, route, copy)));
        }
        applications
    }

    pub(crate) fn twins(library: Library, route: Route, copy: usize) -> impl Iterator<Item = Self> {
        let name_on = move |machine: usize| format!("{}-{}-{copy}-m{}", name(library), name(route), machine + 1);
        APPLICATIONS.zip(APPLICATIONS.rev()).map(move |(machine, other)| Self {
            library,
            route,
            name: name_on(machine),
            twin: name_on(other),
            journal: SharedJournal::default(),
            user: None,
            machine,
            copy,
            processes: Vec::new(),
        })
    }

    pub(crate) fn registers(&self) -> bool {
        self.library.watches() || self.route == Route::Agent
    }

    pub(crate) fn service(&self) -> String {
        format!("service-{}", self.name)
    }

    /// The first copy lists the member `victim` first.
    pub(crate) fn endpoints(&self, victim: usize) -> String {
        self.route.endpoints("https://", ETCD_PORT, victim + self.copy)
    }

    fn start(&mut self, args: &Args, machines: &Machines, victim: usize, dir: &Path) -> Result<()> {
        let context = match (&self.user, self.library) {
            (Some(user), Library::Conclavectl) => Some(self.write_context(user, victim, dir)?),
            _ => None,
        };
        for mut command in self.commands(args, machines, &dir.join(format!("{}.log", self.name)))? {
            command.env("SERVICE", self.service()).env("LOCK", &self.name).env("STANDBY_LOCK", &self.twin);
            if let Some(file) = &context {
                command.env("CONCLAVECTL_CONFIG", file).env("CONCLAVECTL_CONTEXT", "site");
            } else if self.route != Route::Agent {
                command.env("ETCDCTL_ENDPOINTS", self.endpoints(victim));
                command.env("ZOOKEEPER_HOSTS", self.route.endpoints("", ZOOKEEPER_PORT, victim + self.copy));
                if matches!(args.system, System::Conclave | System::Etcd) {
                    self.add_credentials(&mut command);
                }
            }

            let mut process =
                Process::spawn_group(command.current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped()))?;
            self.journal.follow(process.stdout.take().expect("the output is piped"));
            self.processes.push(process);
        }
        Ok(())
    }

    /// `conclavectl` takes a password file from a context. Returns the file that holds the context.
    fn write_context(&self, user: &str, victim: usize, dir: &Path) -> Result<PathBuf> {
        let file = dir.join(format!("{}.toml", self.name));
        let mut command = Command::new(conclavectl()?);
        command.current_dir(dir).env("CONCLAVECTL_CONFIG", &file);
        command.args(["context", "set", "site", "--endpoints", &self.endpoints(victim), "--cacert=authority.pem"]);
        command.args([format!("--cert={NAMELESS}.pem"), format!("--key={NAMELESS}.key")]);
        command.args(["--user", user, "--password-file", &password_file(user)]);
        stdout_of(command).map(|_| file)
    }

    /// Lets the application wait for its twin's lock.
    fn stand_by(&mut self) {
        self.processes.iter_mut().for_each(|process| process.stdin = None);
    }

    /// As [`APP`], one machine logs in with passwords, and the other with certificates, which cannot pass a proxy.
    fn add_credentials(&self, command: &mut Command) {
        let prefers_password = self.user.is_some() || self.route == Route::Proxy || self.machine == APPLICATIONS.start;
        let uses_password = prefers_password && self.library != Library::Kazoo;
        if let Some(user) = &self.user {
            command.env("ETCDCTL_USER", user).env("PASSWORD_FILE", password_file(user));
        } else if uses_password {
            command.env("ETCDCTL_USER", format!("{APP}:{PASSWORD}"));
        }

        let certificate = if uses_password { NAMELESS } else { APP };
        command.env("ETCDCTL_CERT", format!("{certificate}.pem")).env("ETCDCTL_KEY", format!("{certificate}.key"));
        command.env("ETCDCTL_CACERT", "authority.pem").env("CONSUL_HTTP_TOKEN", format!("{APP}:{PASSWORD}"));
    }

    fn commands(&self, args: &Args, machines: &Machines, log: &Path) -> Result<Vec<Command>> {
        let command = |program: &Path, arguments: &[&OsStr]| -> Result<Command> {
            let mut command = machines.command(self.machine, program, log)?;
            command.args(arguments);
            Ok(command)
        };
        let python = |program: &Path, file: &str| command(program, &[root().join("tests/site").join(file).as_ref()]);
        // In `line`, $0 is the program and $1 the holder's script.
        let shell = |program: &Path, line: &str| {
            command(Path::new("sh"), &["-c".as_ref(), line.as_ref(), program.as_ref(), HOLDER_SCRIPT.as_ref()])
        };

        let programs = &args.programs;
        let mut commands = match self.library {
            Library::Rust => vec![command(&env::current_exe()?, &[rust_application::ARGUMENT.as_ref()])?],
            Library::Go => vec![command(&programs.go, &[])?],
            Library::EtcdGo => vec![command(&programs.go, &["etcd".as_ref()])?],
            Library::Python => vec![python(&programs.python, "with_conclave.py")?],
            Library::Kazoo => vec![python(&programs.kazoo, "with_kazoo.py")?],
            Library::Conclavectl => vec![
                shell(&conclavectl()?, r#"exec "$0" service register "$SERVICE" app.test:80"#)?,
                shell(&conclavectl()?, r#"exec "$0" lock "$LOCK" -- sh -c "$1""#)?,
                shell(&conclavectl()?, r#"exec "$0" service watch beacon"#)?,
                shell(&conclavectl()?, r#"read _; exec "$0" lock "$STANDBY_LOCK" -- echo took over"#)?,
            ],
            Library::ConsulLock => vec![
                shell(&programs.consul, r#"exec "$0" lock -shell=false "$LOCK" sh -c "$1""#)?,
                shell(&programs.consul, CONSUL_STANDBY_SCRIPT)?,
            ],
        };
        if self.route == Route::Agent {
            commands.push(shell(&programs.consul, r#"exec "$0" services register -name="$SERVICE" -port=80"#)?);
        }
        Ok(commands)
    }
}

/// Starts the applications, and waits until each holds its lock.
pub(crate) async fn start_all(
    applications: &mut [Application],
    args: &Args,
    machines: &Machines,
    victim: usize,
    dir: &Path,
) -> Result<()> {
    for batch in applications.chunks_mut(CONCURRENT_STARTS) {
        batch.iter_mut().try_for_each(|application| application.start(args, machines, victim, dir))?;
        wait_for_locks(batch).await?;
        // Twins are next to each other, so both hold their locks now.
        batch.iter_mut().for_each(Application::stand_by);
    }
    Ok(())
}

pub(crate) async fn wait_for_locks(applications: &[Application]) -> Result<()> {
    eventually("lock", async || {
        for application in applications {
            ensure!(application.journal.lock().has_held, "{} does not hold its lock", application.name);
        }
        Ok(())
    })
    .await
}

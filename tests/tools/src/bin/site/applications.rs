//! Starts the applications. Each has a twin on the other machine, which stands by for its lock.
//!
//! An application connects as the `ETCDCTL_` variables say, and leaves all timeouts at their defaults. It then:
//!
//! - registers an instance of `$SERVICE`;
//! - acquires `$LOCK` and prints `held`, and prints `lost` once it must stop its work;
//! - prints each state of the service `beacon`;
//! - waits for the end of its input, then for `$STANDBY_LOCK`, and prints `took over` if it gets that.
//!
//! `consul lock` and kazoo only use locks.

use std::{
    env,
    ffi::OsStr,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::Result;
use conclave_tests::{
    cluster::{APP, NAMELESS, PASSWORD},
    process::{conclavectl, root},
};

use crate::{
    Args,
    journal::SharedJournal,
    machines::{APPLICATIONS, Machines, Process},
    name,
    routes::Route,
    rust_application,
    servers::{ETCD_PORT, System, ZOOKEEPER_PORT},
};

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

    pub(crate) fn registers_and_watches(self) -> bool {
        !matches!(self, Self::ConsulLock | Self::Kazoo)
    }

    fn can_use(self, system: System, route: Route) -> bool {
        let has_route = match self {
            // It takes one address, where it expects an agent.
            Self::ConsulLock => route == Route::Gateway,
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
    machine: usize,
    copy: usize,
    processes: Vec<Process>,
}

impl Application {
    /// Returns the selected applications, without starting them.
    pub(crate) fn plan(args: &Args, route: Route) -> Vec<Self> {
        let mut applications = Vec::new();
        for &library in args.libraries.iter().filter(|library| library.can_use(args.system, route)) {
            for copy in 0..usize::from(args.copies) {
                let name_on = |machine: usize| format!("{}-{}-{copy}-m{}", name(library), name(route), machine + 1);
                applications.extend(APPLICATIONS.zip(APPLICATIONS.rev()).map(|(machine, other)| Self {
                    library,
                    route,
                    name: name_on(machine),
                    twin: name_on(other),
                    journal: SharedJournal::default(),
                    machine,
                    copy,
                    processes: Vec::new(),
                }));
            }
        }
        applications
    }

    pub(crate) fn service(&self) -> String {
        format!("service-{}", self.name)
    }

    /// Starts the application. The first copy lists the member `victim` first.
    pub(crate) fn start(&mut self, args: &Args, machines: &Machines, victim: usize, dir: &Path) -> Result<()> {
        for mut command in self.commands(args, machines, &dir.join(format!("{}.log", self.name)))? {
            command.env("SERVICE", self.service()).env("LOCK", &self.name).env("STANDBY_LOCK", &self.twin);
            command.env("ETCDCTL_ENDPOINTS", self.route.endpoints("https://", ETCD_PORT, victim + self.copy));
            command.env("ZOOKEEPER_HOSTS", self.route.endpoints("", ZOOKEEPER_PORT, victim + self.copy));
            if matches!(args.system, System::Conclave | System::Etcd) {
                self.add_credentials(&mut command);
            }

            let mut process = Process::spawn(command.current_dir(dir).stdin(Stdio::piped()).stdout(Stdio::piped()))?;
            self.journal.follow(process.0.stdout.take().expect("the output is piped"));
            self.processes.push(process);
        }
        Ok(())
    }

    /// Lets the application wait for its twin's lock.
    pub(crate) fn stand_by(&mut self) {
        self.processes.iter_mut().for_each(|process| process.0.stdin = None);
    }

    /// One machine logs in with passwords, and the other with certificates, which cannot pass a proxy.
    fn add_credentials(&self, command: &mut Command) {
        let prefers_password = self.route == Route::Proxy || self.machine == APPLICATIONS.start;
        let uses_password = prefers_password && self.library != Library::Kazoo;
        if uses_password {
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
        Ok(match self.library {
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
        })
    }
}

//! nginx and gunicorn reload, rotate their logs and stop under load, without a failed request.

use std::{
    cell::Cell,
    fs,
    io::{Read, Write},
    net::TcpStream,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::{TIMEOUT, connect_tcp},
    cluster::eventually,
    delay::delay,
};
use rustix::process::Signal;

use super::{ALONE, Job, LOCK, Machine, REGISTER, TINI};

pub(super) struct WebServer {
    command: &'static str,
    config_name: &'static str,
    /// Has the placeholders `DIR`, `ADDRESS` and `GREETING`.
    config: &'static str,
    /// What the log says for each of the two workers that starts.
    worker_started: &'static str,
    stop_signal: Signal,
    /// What the log says after that signal.
    stopping: &'static str,
}

pub(super) const NGINX: WebServer = WebServer {
    command: "nginx -c $PWD/nginx.conf -g 'daemon off;'",
    config_name: "nginx.conf",
    config: "user root; worker_processes 2; pid DIR/pid; error_log stderr notice; events {}
        http {
            access_log DIR/access.log; client_body_temp_path DIR/temp; proxy_temp_path DIR/temp;
            fastcgi_temp_path DIR/temp; uwsgi_temp_path DIR/temp; scgi_temp_path DIR/temp;
            server { listen ADDRESS; return 200 GREETING; }
        }",
    worker_started: "start worker process ",
    stop_signal: Signal::QUIT,
    stopping: "(SIGQUIT) received",
};

pub(super) const GUNICORN: WebServer = WebServer {
    command: "gunicorn --bind=$ADDRESS --workers=2 --access-logfile=$PWD/access.log app:application",
    config_name: "app.py",
    config: "
print('application loaded', flush=True)
def application(environ, respond):
    respond('200 OK', [])
    return [b'GREETING']
",
    worker_started: "application loaded",
    stop_signal: Signal::TERM,
    stopping: "Handling signal: term",
};

/// Sends a request except for its last line.
fn begin_request(machine: &Machine) -> Result<TcpStream> {
    let mut stream = connect_tcp(machine.address, TIMEOUT)?;
    stream.write_all(b"GET / HTTP/1.0\r\n")?;
    Ok(stream)
}

fn finish_request(mut stream: TcpStream) -> Result<String> {
    stream.write_all(b"\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.contains(" 200 OK"), "the response is {response:?}");
    Ok(response)
}

pub(super) fn request(machine: &Machine) -> Result<String> {
    finish_request(begin_request(machine)?)
}

impl WebServer {
    pub(super) fn configure(&self, machine: &Machine, greeting: &str) -> Result<()> {
        let config = self.config.replace("ADDRESS", &machine.address.to_string()).replace("GREETING", greeting);
        Ok(fs::write(machine.path(self.config_name), config.replace("DIR", &machine.dir.path().to_string_lossy()))?)
    }

    /// A caller sends requests whenever the server is discoverable. Without a registration, that is from its first
    /// response until the stop signal.
    pub(super) async fn check_under_load(&self, machine: &Machine, job: &Job, wrapper: &str) -> Result<()> {
        let is_serving = Cell::new(false);
        let responses = Cell::new(0);
        let call = async || {
            let is_listed = wrapper == REGISTER && machine.count_keys("web/").await? == 1;
            if is_listed || is_serving.get() {
                request(machine)?;
                responses.set(responses.get() + 1);
            }
            anyhow::Ok(())
        };
        let first_failure = async {
            loop {
                if let Err(error) = call().await {
                    break error;
                }
                delay(Duration::from_millis(5), "paces the load").await;
            }
        };

        let outcome = tokio::select! {
            error = first_failure => Err(error.context("a request failed")),
            outcome = self.operate(machine, job, wrapper, &is_serving, &responses) => outcome,
        };
        outcome.with_context(|| format!("under {wrapper:?}: {}", job.output()))
    }

    async fn operate(
        &self,
        machine: &Machine,
        job: &Job,
        wrapper: &str,
        is_serving: &Cell<bool>,
        responses: &Cell<u32>,
    ) -> Result<()> {
        let keys = usize::from([LOCK, REGISTER].contains(&wrapper));
        job.wait_for(self.worker_started, 2).await?;
        eventually("key", async || (machine.count_keys("web/").await? == keys).then_some(()).context("none")).await?;
        is_serving.set(true);
        eventually("load", async || (responses.get() >= 10).then_some(()).context("too few responses")).await?;

        self.configure(machine, "reloaded")?;
        job.signal(Signal::HUP)?;
        job.wait_for(self.worker_started, 4).await?;
        eventually("reload", async || request(machine)?.ends_with("reloaded").then_some(()).context("old text"))
            .await?;

        let log = machine.path("access.log");
        fs::rename(&log, machine.path("access.log.1"))?;
        job.signal(Signal::USR1)?;
        eventually("new log", async || (fs::metadata(&log)?.len() > 0).then_some(()).context("empty")).await?;
        assert_eq!(machine.count_keys("web/").await?, keys);

        // Connections are accepted in order, so the second response shows that a worker has the first request.
        let in_progress = begin_request(machine)?;
        request(machine)?;
        is_serving.set(false);
        job.signal(self.stop_signal)?;
        job.wait_for(self.stopping, 1).await?;
        // A lock covers the last request, whereas an instance has left by now.
        assert_eq!(machine.count_keys("web/").await?, usize::from(wrapper == LOCK));
        finish_request(in_progress)?;
        ensure!(job.code().await? == 0 && machine.count_keys("web/").await? == 0);
        Ok(())
    }

    /// `deployments` runs both servers under `service register`.
    async fn check_wrappers(&self) -> Result<()> {
        for wrapper in [ALONE, TINI, LOCK] {
            let machine = Machine::new().await?;
            self.configure(&machine, "first")?;
            let job = machine.start(&format!("exec {wrapper} {}", self.command))?;
            self.check_under_load(&machine, &job, wrapper).await?;
        }
        Ok(())
    }
}

#[tokio::test]
async fn nginx_fails_no_request() -> Result<()> {
    NGINX.check_wrappers().await
}

#[tokio::test]
async fn gunicorn_fails_no_request() -> Result<()> {
    GUNICORN.check_wrappers().await
}

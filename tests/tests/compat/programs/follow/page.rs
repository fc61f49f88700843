//! A real nginx follows its configuration, with the commands of `docs/share-configuration.md`.

use std::fs;

use anyhow::{Context, Result};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, root},
};

use super::{super::web_servers::request, Job, Machine};

const NGINX_CONF: &str = "user root; pid DIR/pid; error_log stderr notice; events {}
    http {
        access_log off; client_body_temp_path DIR/temp; proxy_temp_path DIR/temp;
        fastcgi_temp_path DIR/temp; uwsgi_temp_path DIR/temp; scgi_temp_path DIR/temp;
        include DIR/shared/*.conf;
    }";

struct Site {
    machine: Machine,
    endpoints: String,
    page: String,
}

impl Site {
    /// Returns a script for the page's first line that begins with `start`, with only addresses and paths replaced.
    fn script(&self, start: &str) -> Result<String> {
        let line = self.page.lines().map(str::trim).find(|line| line.starts_with(start));
        let line = line
            .with_context(|| format!("the page has no {start}"))?
            .trim_start_matches("$ ")
            .trim_start_matches("ExecStart=/usr/bin/")
            .replace("/etc/nginx/shared", "shared")
            .replace("nginx -t", "nginx -t -c $PWD/nginx.conf")
            .replace(
                "systemctl try-reload-or-restart nginx",
                "sh -c 'test ! -s pid || nginx -c $PWD/nginx.conf -s reload'",
            );
        Ok(format!("export CONCLAVECTL_ENDPOINTS={}; exec {line}", self.endpoints))
    }

    /// Returns a script for the `command` of the Pod's container `name`, with only paths replaced.
    fn container(&self, name: &str) -> Result<String> {
        let (_, rest) = self.page.split_once(&format!("- name: {name}\n")).context("no such container")?;
        let words = rest.split_once("command: [").and_then(|(_, rest)| rest.split_once("]\n")).context("no command")?.0;
        let line = words
            .replace(", ", " ")
            .replace("/etc/nginx/conf.d", "shared")
            .replacen("/conclave", "tools", 1)
            .replace("nginx -", "nginx -c $PWD/nginx.conf -");
        Ok(format!("export CONCLAVECTL_ENDPOINTS={}; exec {line}", self.endpoints))
    }

    async fn push(&self, directives: &str) -> Result<()> {
        let config = format!("server {{ listen {}; {directives} }}", self.machine.address);
        fs::write(self.machine.path("site.conf"), config)?;
        self.machine.finish(&self.script("conclavectl put /app/site.conf")?, 0).await.map(drop)
    }

    async fn wait_for_greeting(&self, text: &str) -> Result<()> {
        eventually(text, async || request(&self.machine)?.ends_with(text).then_some(()).context("another text")).await
    }

    /// Undoes the newest revision that `history` shows.
    async fn undo(&self) -> Result<()> {
        let history = self.machine.finish(&self.script("$ conclavectl history")?, 0).await?;
        let revision = history.lines().find_map(|line| line.split_once(": ")?.0.parse::<i64>().ok());
        let undo = format!("--undo={}", revision.context(history)?);
        for start in
            ["conclavectl revert --prefix=/app/ --undo=112 ", "conclavectl revert --prefix=/app/ --undo=112 --yes"]
        {
            self.machine.finish(&self.script(start)?.replace("--undo=112", &undo), 0).await?;
        }
        Ok(())
    }

    async fn operate(&self, cluster: &mut Cluster, follower: &Job) -> Result<()> {
        for n in 0..3 {
            cluster.stop(n).await?;
            self.push(&format!("return 200 without-{n};")).await?;
            self.wait_for_greeting(&format!("without-{n}")).await?;
            cluster.resume([n]).await?;
        }

        self.push("return 200 wrong;").await?;
        self.wait_for_greeting("wrong").await?;
        self.undo().await?;
        self.wait_for_greeting("without-2").await?;

        self.push("no such directive;").await?;
        follower.wait_for("the previous files are back", 1).await?;
        self.machine.finish("nginx -t -c $PWD/nginx.conf", 0).await?;
        self.undo().await?;
        follower.wait_for("Up to date again", 1).await?;
        self.wait_for_greeting("without-2").await
    }
}

#[tokio::test]
async fn nginx_follows_through_a_rolling_restart_and_bad_pushes_are_undone() -> Result<()> {
    let mut cluster = Cluster::bootstrap(Kind::Conclave, 3, &[]).await?;
    let read = |page: &str| fs::read_to_string(root().join(page));
    let page = read("docs/share-configuration.md")? + &read("docs/operations/undo.md")?;
    let site = Site { machine: Machine::new().await?, endpoints: cluster.urls().join(","), page };
    let machine = &site.machine;
    fs::write(machine.path("nginx.conf"), NGINX_CONF.replace("DIR", &machine.dir.path().to_string_lossy()))?;

    site.push("return 200 first;").await?;
    let follower = machine.start(&site.script("ExecStart=")?)?;
    follower.wait_for("Applied", 1).await?;
    let _nginx = machine.start("exec nginx -c $PWD/nginx.conf -g 'daemon off;'")?;
    site.wait_for_greeting("first").await?;

    site.operate(&mut cluster, &follower).await.with_context(|| follower.output())
}

#[tokio::test]
async fn the_sidecar_of_the_pod_reloads_nginx() -> Result<()> {
    let machine = Machine::new().await?;
    let page = fs::read_to_string(root().join("docs/share-configuration.md"))?;
    let site = Site { endpoints: machine.server.url(), machine, page };
    let machine = &site.machine;
    fs::write(machine.path("nginx.conf"), NGINX_CONF.replace("DIR", &machine.dir.path().to_string_lossy()))?;
    fs::create_dir(machine.path("tools"))?;

    site.push("return 200 first;").await?;
    for init_container in ["tools", "first-configuration"] {
        machine.finish(&site.container(init_container)?, 0).await?;
    }
    // The sidecar may start before the application.
    let sidecar = machine.start(&site.container("follow")?)?;
    sidecar.wait_for("retrying", 1).await?;
    let _nginx = machine.start("exec nginx -c $PWD/nginx.conf -g 'daemon off;'")?;
    site.wait_for_greeting("first").await?;

    site.push("return 200 second;").await?;
    site.wait_for_greeting("second").await.with_context(|| sidecar.output())
}

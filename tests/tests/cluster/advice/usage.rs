//! Advice after a mistaken command, and the examples on the console's pages.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Kind, Options, Server},
    zookeeper::start_member,
};

use super::shell::{Shell, console_page, word_after};

#[tokio::test]
async fn hints_after_mistakes_work() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let shell = Shell::new(&server.url())?;
    shell.set("PREFIX", "q/");
    shell.set("KEY", "edited");
    shell.set("NAME", "prod");
    shell.set("URLS", server.url());
    shell.set("DATA_DIR", server.data_dir.display());
    shell.set("VISUAL", "bash editor");
    fs::write(shell.path("editor"), "conclavectl put edited theirs; echo mine >$1")?;
    let lease = shell.run("conclavectl lease grant 600; conclavectl quota set q/ --keys=1")?;
    let peer = server.peer.to_string();
    let add_again = format!("member add other --learner --peer-urls=http://{peer}");

    for (mistake, subcommand, expected) in [
        ("get a --rev=99", "status", "Revision: 1."),
        ("lease revoke 1", "lease list", word_after(&lease, "lease ")?),
        ("member remove 1", "member list", &peer),
        (&add_again, "member list", &peer),
        ("status -w json", "endpoint status", &server.url()),
        ("debug identity $DATA_DIR", "status", "1 responding"),
        ("debug identity $DATA_DIR", "endpoint status", &server.url()),
        ("completion", "completion", "complete -F"),
        ("recover", "help", "--new-cluster"),
        ("edit edited", "history", "theirs"),
    ] {
        shell.follow(&shell.fails(&format!("conclavectl {mistake}"), "Hint:")?, subcommand, expected)?;
    }
    shell.set("COMMAND", "put");
    let unknown = shell.fails("conclavectl put --no-such-flag", "Hint:")?;
    for (part, expected) in unknown.split(", or").zip(["Commands:", "--lease"]) {
        shell.follow(part, "help", expected)?;
    }
    let doctor = shell.advice(&shell.fails("conclavectl status -w json", "Hint:")?, "doctor")?;
    shell.run(&format!("{doctor} -w json | grep '\"findings\"'"))?;

    shell.follow(&shell.fails("conclavectl quota set q/", "at least one")?, "quota remove", "")?;
    shell.run("conclavectl put q/1 a; conclavectl put q/2 b")?;

    // This message is etcdctl's, so it has no backticks.
    shell.run("conclavectl put 'q x/1' a")?;
    let occupied = shell.fails("conclavectl check perf --prefix='q x/'", "has keys")?;
    shell.follow(&occupied.replace("with '", "`").replace("' first", "`"), "del", "1")?;

    shell.follow(&shell.fails("conclavectl context set prod", "nothing to set")?, "help", "Examples")?;
    shell.follow(&shell.fails("conclavectl context use prod", "no context")?, "context set", "")?;
    shell.follow(&shell.fails("conclavectl context show", "no current context")?, "context use", "")?;
    shell.prints("conclavectl context show", &server.url())?;
    shell.finish("hints_after_mistakes_work")
}

#[test]
fn hints_about_bindings_work() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let shell = Shell::new(&server.url())?;
    let identity = "--issuer=https://issuer.example --subject=shop";
    shell.set("NAME", "web");

    let bind = format!("conclavectl user bind web {identity}");
    shell.run(&shell.advice(&shell.fails(&bind, "no user")?, "user add")?)?;
    shell.run(&bind)?;

    let mistyped = shell.fails(&format!("conclavectl user unbind web {identity}s"), "no binding")?;
    shell.follow(&mistyped, "user bindings", "shop")?;

    let bind_another = format!("conclavectl user bind jobs {identity}");
    shell.run("conclavectl user add jobs --no-password")?;
    let unbind = shell.advice(&shell.fails(&bind_another, "already bound")?, "user unbind")?;
    shell.run(&format!("{unbind} web {identity}"))?;
    shell.run(&bind_another)?;
    shell.finish("hints_about_bindings_work")
}

#[tokio::test]
async fn examples_and_access_advice_work() -> Result<()> {
    let (server, _) = start_member(&["--bcrypt-cost=4"]).await?;
    let shell = Shell::new(&server.url())?;
    shell.follow(&console_page("index.html")?, "status", "1 responding")?;
    shell.follow(&console_page("pages/keys/list.js")?, "put", "OK")?;
    shell.follow(&console_page("pages/leases.js")?, "lease grant", "granted")?;
    let holder = shell.start(&shell.advice(&console_page("pages/locks.js")?, "lock")?)?;
    holder.wait_for("deploy/", 1).await?;
    let instance = shell.start(&shell.advice(&console_page("pages/services/list.js")?, "service register")?)?;
    eventually("instance", async || shell.prints("conclavectl service list", "web")).await?;
    drop((holder, instance));

    let lost = shell
        .fails("conclavectl lock job -- sh -c 'conclavectl del job/ --prefix; exec sleep 20'", "could not be kept")?;
    shell.follow(&lost, "status", "1 responding")?;

    shell.run("conclavectl user add root:pw; conclavectl user grant-role root root")?;
    shell.follow(&console_page("pages/access/list.js")?, "auth enable", "Enabled")?;
    shell.set("CONCLAVECTL_USER", "root:pw");
    let remedy = shell.remedy("doctor", "the only user is root").await?;
    shell.run(&format!("echo secret | {} --interactive=false", shell.advice(&remedy, "user add")?))?;
    for subcommand in ["role add", "role grant-permission", "user grant-role"] {
        shell.follow(&remedy, subcommand, "app")?;
    }
    shell.run("CONCLAVECTL_USER=app:secret conclavectl put /app/a b")?;

    let put = "CONCLAVECTL_USER=app:secret conclavectl put other b";
    shell.set("ROLE", "app");
    shell.set("KEY", "other");
    shell.follow(&shell.fails(put, "permission denied")?, "role grant-permission", "updated")?;
    shell.run(put)?;
    shell.finish("examples_and_access_advice_work")
}

#[test]
fn messages_name_a_blocking_key_and_an_unknown_instance() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let shell = Shell::new(&server.url())?;
    shell.run("conclavectl put job/config value")?;
    shell.prints("conclavectl locks job", "\"job/config\" has no lease")?;
    shell.fails("conclavectl service deregister web unknown", "no managed instance with the ID")?;
    Ok(())
}

#[test]
fn locks_shows_a_candidates_value_as_safe_text() -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let shell = Shell::new(&server.url())?;
    let enqueue = |value: &str| {
        let granted = shell.run("conclavectl lease grant 600")?;
        let lease = word_after(&granted, "lease")?;
        shell.run(&format!("conclavectl put job/{lease} --lease={lease} {value}"))
    };
    enqueue("10.0.0.7:8080")?;
    enqueue(r"$'standby\e[2J\n'")?;
    enqueue(&format!("a{}", "é".repeat(100)))?;
    shell.run("conclavectl put job/password secret")?;

    shell.prints("conclavectl locks", "│ 10.0.0.7:8080 │")?;
    let queue = shell.prints("conclavectl locks job", r#""standby\x1b[2J\n""#)?;
    ensure!(queue.contains("éé\" … (201 B)") && !queue.contains("secret"), "{queue}");
    let queue = shell.prints("conclavectl locks job -w json", r#""value":"10.0.0.7:8080""#)?;
    ensure!(!queue.contains("secret"), "{queue}");
    Ok(())
}

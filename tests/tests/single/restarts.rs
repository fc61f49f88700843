//! etcd's Go client keeps its watches through a planned restart of the member.

use anyhow::{Result, ensure};
use conclave_tests::{
    etcdctl::Bare,
    process::{Kind, Options, Server, free_ports},
};

use crate::proxies;

#[test]
fn watches_resume_with_a_new_token_directly_and_behind_the_proxy() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let options = Options {
        data_dir: Some(dir.path().to_owned()),
        addresses: Some(free_ports()?),
        flags: vec!["--bcrypt-cost=4".to_owned()],
        ..Options::default()
    };
    let mut server = Server::start(Kind::Conclave, &options)?;
    let ctl = Bare::new(server.client);
    ensure!(ctl.run(&["user", "add", "root:pw"], "")?.success && ctl.run(&["auth", "enable"], "")?.success);
    let proxy = proxies::start(Kind::Conclave, "grpc-proxy", &server.client.to_string(), &[])?;
    let watch = |address| Bare::new(address).follow(&["--user=root:pw", "watch", "key", "--rev=1"]);
    let watches = [watch(server.client)?, watch(proxy.address)?];
    let put_and_observe = |value: &str| {
        ensure!(ctl.run(&["--user=root:pw", "put", "key", value], "")?.success);
        watches.iter().try_for_each(|watch| watch.until(value).map(drop))
    };

    put_and_observe("first")?;
    for value in ["second", "third", "fourth"] {
        // Setting a password ends the user's tokens, even if it is the same.
        ensure!(ctl.run(&["--user=root:pw", "user", "passwd", "root", "--interactive=false"], "pw\n")?.success);
        put_and_observe(&format!("{value} password"))?;

        server.stop()?;
        server = Server::start(Kind::Conclave, &options)?;
        put_and_observe(value)?;
    }
    Ok(())
}

//! The rules for probe targets. Nothing here opens a connection.

use crate::{
    Options,
    probe::{Guard, Probe},
};

#[test]
fn probes_are_confined_to_the_allowed_targets() {
    const ALL: &str = "0.0.0.0/0,::/0";
    for (targets, address, rejection) in [
        ("", "name:80", Some("disabled")),
        ("10.0.0.0/8:80", "10.1.1.1:80", None),
        ("10.0.0.0/8:80", "10.1.1.1:81", Some("not among")),
        ("10.0.0.0/8", "192.0.2.1:80", Some("not among")),
        (ALL, "[2001:db8::1]:80", None),
        (ALL, "127.0.0.2:80", Some("its own entry")),
        (ALL, "[::1]:80", Some("its own entry")),
        (ALL, "169.254.1.1:80", Some("its own entry")),
        (ALL, "[::ffff:169.254.1.1]:80", Some("its own entry")),
        (ALL, "[fe80::1]:80", Some("its own entry")),
        (ALL, "0.0.0.0:80", Some("one host")),
        (ALL, "224.0.0.1:80", Some("one host")),
        ("0.0.0.0/0,169.254.1.0/24", "169.254.1.1:80", None),
        ("127.0.0.0/8", "127.0.0.1:80", None),
        ("127.0.0.0/8", "127.0.0.9:2381", Some("this cluster")),
        (ALL, "10.0.0.1:2380", Some("this cluster")),
        (ALL, "[fd00::1]:2381", Some("this cluster")),
        (ALL, "10.0.0.2:2380", None),
    ] {
        let targets = targets.split_terminator(',').map(|entry| entry.parse().unwrap()).collect();
        let options = Options { targets, own_ports: vec![2381], ..Options::default() };
        let guard = Guard::for_cluster(&options, ["http://10.0.0.1:2380", "https://[fd00::1]:2379"]);
        match (guard.admit(&Probe::Tcp { address: address.into() }, &Default::default()), rejection) {
            (Ok(()), None) => {}
            (Err(reason), Some(expected)) if reason.to_string().contains(expected) => {}
            (outcome, _) => panic!("{address}: {outcome:?}"),
        }
    }
}

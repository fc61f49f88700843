//! Keys, sessions and transactions.

use anyhow::{Context, Result};
use conclave_tests::consul::{Ports, Reply};

use super::{Differences, Pair, lines_of};

const UNKNOWN_SESSION: &str = "00000000-1111-2222-3333-444444444444";

/// A server, and the values that it has given to the script's variables.
pub(super) struct Side {
    ports: Ports,
    /// `$0` is unknown, `$1` is the first that was created, and so on.
    sessions: Vec<String>,
    /// `$INDEX`: that of the last reply which had one.
    index: u64,
}

impl Side {
    pub(super) fn new(ports: Ports) -> Self {
        Self { ports, sessions: vec![UNKNOWN_SESSION.to_owned()], index: 0 }
    }

    pub(super) fn send(&mut self, line: &str) -> Result<Reply> {
        let line = line.replace("$INDEX", &self.index.to_string());
        let line = self.sessions.iter().enumerate().fold(line, |line, (n, id)| line.replace(&format!("${n}"), id));
        let mut words = line.splitn(3, ' ');
        let [method, path, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let mut reply = self.ports.call(method, path, body)?;

        if path == "session/create" && reply.status == 200 {
            self.sessions.push(reply.json()?["ID"].as_str().context("the session has no ID")?.to_owned());
        }
        if reply.index > 0 {
            self.index = reply.index;
        }
        for (n, id) in self.sessions.iter().enumerate() {
            reply.body = reply.body.replace(id, &format!("${n}"));
        }
        Ok(reply)
    }
}

pub(super) fn compare_keys(differences: &mut Differences, sides: [Ports; 2]) -> Result<()> {
    let [mut ours, mut theirs] = sides.map(Side::new);
    for line in &lines_of("keys.txt")? {
        differences.compare_replies(line, &ours.send(line)?, &theirs.send(line)?);
    }
    Ok(())
}

#[test]
#[ignore = "long: downloads Consul"]
fn keys_sessions_and_transactions_equal_those_of_consul() -> Result<()> {
    let pair = Pair::start()?;
    let mut differences = Differences::default();
    compare_keys(&mut differences, pair.sides())?;
    differences.finish()
}

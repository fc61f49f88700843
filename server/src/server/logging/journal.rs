//! Logs to the systemd journal with its native protocol (<https://systemd.io/JOURNAL_NATIVE_PROTOCOL/>): one datagram
//! per line, with the same fields as etcd.

use std::{
    io::{self, Write},
    os::unix::net::UnixDatagram,
    path::Path,
};

use serde_json::Value;

const SOCKET: &str = "/run/systemd/journal/socket";

pub(super) struct Journal {
    socket: UnixDatagram,
    /// The name that the program was invoked as, such as `etcd` through a link.
    identifier: String,
}

impl Journal {
    pub(super) fn connect() -> io::Result<Self> {
        Self::connect_to(Path::new(SOCKET))
    }

    fn connect_to(path: &Path) -> io::Result<Self> {
        let socket = UnixDatagram::unbound()?;
        socket.connect(path)?;
        Ok(Self { socket, identifier: crate::config::program() })
    }

    /// Writes a line, falling back to standard error as etcd does.
    pub(super) fn write(&self, line: &[u8]) -> io::Result<()> {
        match self.socket.send(&self.fields(line)) {
            Ok(_) => Ok(()),
            Err(_) => io::stderr().write_all(line),
        }
    }

    fn fields(&self, line: &[u8]) -> Vec<u8> {
        let line = line.strip_suffix(b"\n").unwrap_or(line);
        let parsed: Value = serde_json::from_slice(line).unwrap_or_default();
        // The console format has the level in its second tab-separated field.
        let level = parsed["level"].as_str().or_else(|| std::str::from_utf8(line).ok()?.split('\t').nth(1));
        let priority = match level {
            Some("debug") => "7",
            Some("warn") => "4",
            Some("error") => "3",
            _ => "6",
        };
        let package = parsed["caller"].as_str().and_then(|caller| caller.split('/').next()).unwrap_or("conclave");
        let mut fields = Vec::with_capacity(line.len() + 128);
        let texts = [("PRIORITY", priority), ("SYSLOG_IDENTIFIER", &self.identifier), ("PACKAGE", package)];
        for (name, value) in texts {
            fields.extend_from_slice(format!("{name}={value}\n").as_bytes());
        }
        // Length-prefixed, because a message may contain newlines.
        fields.extend_from_slice(b"MESSAGE\n");
        fields.extend_from_slice(&(line.len() as u64).to_le_bytes());
        fields.extend_from_slice(line);
        fields.push(b'\n');
        fields
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_becomes_one_datagram() {
        let dir = tempfile::tempdir().expect("create a directory");
        let path = dir.path().join("socket");
        let journald = UnixDatagram::bind(&path).expect("a socket");
        let journal = Journal::connect_to(&path).expect("it listens");
        let line = r#"{"level":"warn","ts":"T","caller":"node/drive.rs:7","msg":"m"}"#;
        journal.write(format!("{line}\n").as_bytes()).expect("sent");
        let mut datagram = [0; 512];
        let length = journald.recv(&mut datagram).expect("received");
        let (head, rest) = datagram[..length].split_at(length - line.len() - 9);
        let head = String::from_utf8_lossy(head);
        assert!(head.starts_with("PRIORITY=4\nSYSLOG_IDENTIFIER="), "{head}");
        assert!(head.ends_with("\nPACKAGE=node\nMESSAGE\n"), "{head}");
        assert_eq!(rest[..8], (line.len() as u64).to_le_bytes());
        assert_eq!(&rest[8..], format!("{line}\n").as_bytes());
    }
}

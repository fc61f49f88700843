//! Turns frames into text that is equal for equivalent servers.
//!
//! A zxid becomes the number of the write that took it, and a session ID the number of its session. Times are checked and
//! left out. Lists that ZooKeeper keeps in hash order are sorted.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result, ensure};
use chrono::Utc;
use conclave_state::znode::{Code, Stat};
use conclave_zookeeper::codec::{Opcode, Reader};

use crate::zookeeper::Reply;

/// Tolerates a correction of the system clock during the run.
const CLOCK_SLACK_MS: i64 = 60_000;

pub(super) struct Transcriber {
    started_ms: i64,
    sessions: Vec<i64>,
    /// The zxid of each write, ascending.
    writes: Vec<i64>,
    /// The zxids that closed a session.
    closes: BTreeSet<i64>,
    times: BTreeMap<i64, i64>,
}

fn is_write(opcode: Opcode) -> bool {
    use Opcode::{CloseSession, Create, Create2, CreateContainer, CreateTtl, Delete, Multi, SetAcl, SetData};
    matches!(opcode, Create | Create2 | CreateContainer | CreateTtl | Delete | SetData | SetAcl | Multi | CloseSession)
}

fn sorted(mut items: Vec<String>) -> String {
    items.sort();
    format!("{items:?}")
}

impl Transcriber {
    pub(super) fn new() -> Self {
        let (writes, closes, times) = Default::default();
        Self { started_ms: Utc::now().timestamp_millis(), sessions: vec![0], writes, closes, times }
    }

    pub(super) fn add_session(&mut self, id: i64) {
        self.sessions.push(id);
    }

    /// Each reply comes with its request's opcode, and an event with none.
    pub(super) fn transcribe(&mut self, mut frames: Vec<(Option<Opcode>, Reply)>) -> Result<Vec<String>> {
        for (opcode, reply) in &frames {
            if opcode.is_some_and(is_write) && reply.code != Code::Marshalling as i32 {
                ensure!(self.writes.last() < Some(&reply.zxid), "a write took no zxid: {reply:?}");
                self.writes.push(reply.zxid);
                self.closes.extend((*opcode == Some(Opcode::CloseSession)).then_some(reply.zxid));
            }
        }
        // A session's ephemeral nodes are deleted in no particular order.
        for events in frames.chunk_by_mut(|a, b| (a.0, b.0) == (None, None) && a.1.zxid == b.1.zxid) {
            if self.closes.contains(&events[0].1.zxid) {
                events.sort_by(|a, b| a.1.body.cmp(&b.1.body));
            }
        }
        frames.iter().map(|(opcode, frame)| self.line(*opcode, frame).with_context(|| format!("{frame:?}"))).collect()
    }

    fn line(&mut self, opcode: Option<Opcode>, frame: &Reply) -> Result<String> {
        let mut fields = Reader::new(&frame.body);
        let body = match opcode {
            Some(opcode) if frame.code == 0 => self.body(opcode, &mut fields)?,
            _ => String::new(),
        };
        let (name, rest) = (opcode.map_or("event", Opcode::name), fields.rest().escape_ascii());
        Ok(format!("{name} xid={} zxid={} code={} {body}{rest}", frame.xid, self.rank(frame.zxid), frame.code))
    }

    /// Reads the fields that need normalizing. The bytes after them are compared as they are.
    fn body(&mut self, opcode: Opcode, fields: &mut Reader<'_>) -> Result<String> {
        Ok(match opcode {
            Opcode::Create => fields.string()?,
            Opcode::Create2 | Opcode::CreateContainer | Opcode::CreateTtl => fields.string()? + &self.stat(fields)?,
            Opcode::Exists | Opcode::SetData | Opcode::SetAcl => self.stat(fields)?,
            Opcode::GetData => format!("{:?}", fields.buffer()?.map(String::from_utf8_lossy)) + &self.stat(fields)?,
            Opcode::GetAcl => {
                sorted(fields.acls()?.iter().map(|acl| format!("{acl:?}")).collect()) + &self.stat(fields)?
            }
            Opcode::GetChildren | Opcode::GetEphemerals => sorted(fields.list(Reader::string)?),
            Opcode::GetChildren2 => sorted(fields.list(Reader::string)?) + &self.stat(fields)?,
            Opcode::WhoAmI => sorted(fields.list(|entry| Ok(entry.string()? + ":" + &entry.string()?))?),
            Opcode::Error => fields.i32()?.to_string(),
            Opcode::Multi | Opcode::MultiRead => {
                let header @ (kind, is_end, _) = (fields.i32()?, fields.bool()?, fields.i32()?);
                if is_end {
                    return Ok(format!("{header:?}"));
                }
                format!("{header:?} {}; {}", self.body(Opcode::from_number(kind), fields)?, self.body(opcode, fields)?)
            }
            _ => String::new(),
        })
    }

    fn stat(&mut self, fields: &mut Reader<'_>) -> Result<String> {
        let stat = fields.stat()?;
        let run = self.started_ms - CLOCK_SLACK_MS..Utc::now().timestamp_millis() + CLOCK_SLACK_MS;
        for (zxid, time) in [(stat.czxid, stat.ctime), (stat.mzxid, stat.mtime)] {
            ensure!(if zxid == 0 { time == 0 } else { run.contains(&time) }, "implausible time in {stat:?}");
            ensure!(*self.times.entry(zxid).or_insert(time) == time, "zxid {zxid} has two times");
        }
        let owner = self.sessions.iter().position(|id| *id == stat.ephemeral_owner).context("unknown owner")?;
        let [czxid, mzxid, pzxid] = [stat.czxid, stat.mzxid, stat.pzxid].map(|zxid| self.rank(zxid));
        Ok(format!(" {:?}", Stat { czxid, mzxid, pzxid, ctime: 0, mtime: 0, ephemeral_owner: owner as i64, ..stat }))
    }

    fn rank(&self, zxid: i64) -> i64 {
        if zxid <= 0 { zxid } else { self.writes.partition_point(|write| *write <= zxid) as i64 }
    }
}

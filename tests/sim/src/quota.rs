//! Fills a small quota with history. No client compacts it, and no operator clears an alarm, so the members must.
//!
//! K11 checks that they keep the last five minutes. K12: once the faults have ended and the history is that old, the
//! alarm ends, writes succeed, and every voter has space for more.

use bytes::Bytes;
use conclave_storage::types::MemberId;
use conclave_wire::{conclave::raft::v1::command::Kind, etcdserverpb as pb};

use super::{
    clients::Client,
    observation::Op,
    theme::{THEME_PERIOD, Theme},
    world::World,
};

/// The clients write up to 2 MiB in five minutes. So the largest quota rarely stops writes, and the others do.
const QUOTAS_BYTES: [u64; 3] = [128 << 10, 256 << 10, 2 << 20];
const LARGE_VALUE_BYTES: usize = 12_000;
/// Five minutes on the slowest clock, and time for the members to start, compact and clear the alarm.
const RESUME_US: u64 = 300_000_000 * 5 / 4 + 90_000_000;
const CHECK_INTERVAL_US: u64 = 500_000;

impl World {
    /// Returns the voters' quota, if they have one.
    pub(super) fn quota_bytes(&self) -> Option<u64> {
        let choice = (self.seed / THEME_PERIOD) as usize % QUOTAS_BYTES.len();
        (self.options.theme == Some(Theme::Quota)).then_some(QUOTAS_BYTES[choice])
    }

    /// With a quota, replaces the clients' compactions and a third of their puts with large writes. All of those go to
    /// one key, so that they add history but no live data.
    pub(super) fn mix_in_history(&self, command: Kind, op: Op) -> Kind {
        let is_replaced =
            matches!(command, Kind::Compact(_)) || (matches!(command, Kind::Put(_)) && op.is_multiple_of(3));
        if self.quota_bytes().is_none() || !is_replaced {
            return command;
        }
        let value = Bytes::from(format!("{op:.<LARGE_VALUE_BYTES$}"));
        Kind::Put(pb::PutRequest { key: Bytes::from_static(b"k00"), value, ..Default::default() })
    }

    /// Runs a healed cluster until its quota no longer stops writes.
    pub(super) fn await_space(&mut self) {
        let Some(quota_bytes) = self.quota_bytes() else { return };
        let end_us = self.schedule.now_us() + RESUME_US;
        while let Some(obstacle) = self.obstacle_to_writes(quota_bytes) {
            let now_us = self.schedule.now_us();
            assert!(now_us < end_us, "seed {}: K12 (writes resume) is broken: {obstacle}", self.seed);
            while self.schedule.now_us() < now_us + CHECK_INTERVAL_US {
                let task = self.schedule.next().expect("clock ticks never end");
                self.execute(task);
            }
        }
    }

    fn obstacle_to_writes(&self, quota_bytes: u64) -> Option<String> {
        let lacks_space = |voter: &MemberId| {
            let member = self.machines[Self::index_of(*voter)].member.as_ref();
            member.and_then(|member| member.handle.recent_size()).is_none_or(|bytes| bytes >= quota_bytes / 8 * 7)
        };

        if let Some(voter) = self.available_voters().into_iter().find(lacks_space) {
            return Some(format!("m{voter} has less than an eighth of its quota free"));
        }
        if let Some((_, member)) = self.checker.committed().last().and_then(|last| last.alarms.first()) {
            return Some(format!("the alarm of m{member} stays"));
        }
        (!self.clients.iter().all(Client::is_done)).then(|| "a client's requests still fail".to_owned())
    }
}

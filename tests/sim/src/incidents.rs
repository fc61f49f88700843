//! Faults that affect one member across its restarts: a stalled apply stage, a full disk and a forced recovery.

use conclave_node::startup::survivors::{PeerState, ensure_cluster_is_dead};
use conclave_state::members::{self, Member};
use conclave_storage::types::MemberId;
use rand::RngExt;

use super::{nemesis::ActiveFault, oracle, schedule::Task, world::World};

impl World {
    /// The member applies nothing for a while, and usually restarts meanwhile. The next process is stalled too, as
    /// by a slow replay.
    pub(super) fn stall_apply(&mut self, index: usize) {
        let stall_us = self.rng.random_range(500_000..15_000_000);
        self.counts.apply_stalls += 1;
        self.trace(format_args!("m{} applies nothing for {} ms", index + 1, stall_us / 1_000));
        self.machines[index].apply_stalled_until_us = self.schedule.now_us() + stall_us;
        if self.rng.random_ratio(2, 3) {
            self.schedule.after(self.rng.random_range(0..stall_us), Task::Crash(index));
        }
    }

    /// Another program fills a disk, so that no file can grow. It is the same machine's throughout a run.
    pub(super) fn fill_disk(&mut self) {
        if self.has_full_disk() {
            return;
        }
        let index = (self.seed % self.first.len() as u64) as usize;
        let (number, full_us) = (self.number(), self.rng.random_range(500_000..10_000_000));
        self.counts.full_disks += 1;
        self.trace(format_args!("the disk of m{} is full for {} ms", index + 1, full_us / 1_000));
        self.machines[index].disk.set_full(true);
        self.active_faults.insert(number, ActiveFault::FullDisk(index));
        self.schedule.after(full_us, Task::ClearFault(number));
    }

    pub(super) fn has_full_disk(&self) -> bool {
        self.active_faults.values().any(|fault| matches!(fault, ActiveFault::FullDisk(_)))
    }

    /// An operator restarts a member with `--force-new-cluster`. The server's check must reject this if the member
    /// knows the current voters and can reach a quorum of them.
    ///
    /// Only the check is simulated, because the checker follows a single cluster. The member then restarts without the flag.
    pub(super) fn force_recovery(&mut self, index: usize) {
        let (id, table) = (self.machines[index].id, self.checker.committed().table());
        let Some(state) = self.machines[index].member.as_ref().map(|member| member.state()) else { return };
        let survives = |other: MemberId| {
            let is_cut = self.network.cuts((id, other)) || self.network.cuts((other, id));
            other != id && !is_cut && self.machines[Self::index_of(other)].is_up()
        };
        let probe = |member: &Member| {
            let listening = survives(member.id).then(|| PeerState::Listening(member.peer_urls[0].clone()));
            (member.id, listening.unwrap_or(PeerState::Unreachable))
        };
        let all = members::all(&state.read_view().view).into_list();
        // The state of every member is given, so the check opens no socket.
        let is_rejected = ensure_cluster_is_dead(self.cluster, &all, id, &all.iter().map(probe).collect()).is_err();
        let voters = &table.config.voters;
        let is_current = oracle::config(state.conf_state()) == table.config && table.config.outgoing.is_empty();
        if is_current && voters.iter().filter(|voter| survives(**voter)).count() > voters.len() / 2 {
            assert!(is_rejected, "seed {}: m{id} may create a new cluster beside a live quorum", self.seed);
            self.counts.forced_recoveries_rejected += 1;
        }
        self.crash(index, "is stopped for a forced recovery");
    }
}

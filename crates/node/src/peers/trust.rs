//! Decides whether callers of the peer port need proof, and which addresses belong to members.
//!
//! A member of a guarded cluster proves a caller by calling it back at a *trusted* address (`guard`).
//! Trusted addresses come from four places, and never from a hello:
//!
//! - this member's own member table;
//! - the response to its join request;
//! - the newest *roster*, which is the member table of a guarded cluster at some log index;
//! - its *seeds*, which are the addresses in `--initial-cluster` and `--join`.
//!
//! Rosters serve a member that lags. For example, A is down while D is added to A, B and C, and D becomes the leader.
//! A restarts and refuses D, which it does not know. But it dials B, whose address it trusts, and B sends a roster that
//! lists D. That roster also turns the guard on, if A has missed the start of authentication.
//!
//! If B and C are gone, only A's administrator can name D's address, as a seed. A asks each seed for its member ID, and
//! then trusts that member at that address.
//!
//! # Invariants
//!
//! Flags are often years out of date, and an outsider may have taken over an address in them. Therefore:
//!
//! - A seed is asked only after [`SEED_DELAY`] without a connection to a leader, so an ordinary restart asks none.
//! - A seed is not trusted if this member knows that a member has left that address, or that its ID was removed.
//! - The seeds are forgotten once this member has caught up, because its table is then newer than its flags.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use conclave_state::members::BootstrapMember;
use conclave_storage::types::MemberId;

use super::membership::{Addresses, MemberList, Roster};

/// How long a member is without a leader before it asks its seeds. Covers a redial and an election.
pub const SEED_DELAY: Duration = Duration::from_secs(3);

/// Limits on the departed addresses that are kept, so that they fit in the file `known-peers`.
const MAX_DEPARTED: usize = 256;
const MAX_URL_BYTES: usize = 300;

/// A member's knowledge of its peers' addresses, besides its table. It uses no clock, socket or file.
#[derive(Clone, Debug)]
pub struct Trust {
    member: MemberId,
    members_at_join: Addresses,
    /// The newest roster that a peer has sent or an earlier process has stored.
    learned: Option<Roster>,
    /// The addresses in the newest member list, as of the last [`Self::follow`].
    listed: BTreeSet<String>,
    /// The addresses that a member list has dropped, oldest first. A later list may have them again.
    departed: Vec<String>,
    /// By URL.
    seeds: BTreeMap<String, Seed>,
}

#[derive(Clone, Debug, Default)]
struct Seed {
    /// The member that last answered at this address.
    member: Option<MemberId>,
    /// Some member list has had this address. If the newest lacks it, its member was removed or has moved.
    was_listed: bool,
}

impl Trust {
    /// `stored` and `departed` come from an earlier process.
    #[must_use]
    pub fn new(member: MemberId, members_at_join: Addresses, stored: Option<Roster>, departed: Vec<String>) -> Self {
        let in_roster = stored.iter().flat_map(|roster| roster.members.values());
        let listed = in_roster.flatten().cloned().collect();
        Self { member, members_at_join, learned: stored, listed, departed, seeds: BTreeMap::new() }
    }

    /// Notes the addresses that members have left. Call it after each change of the table or the roster.
    pub fn follow(&mut self, table: &MemberList) {
        let listed: BTreeSet<String> = self.newest_members(table).values().flatten().cloned().collect();
        self.mark_listed(listed.iter());

        // The join response may be newer than the table, so only a removal shows that one of its addresses was left.
        let removed = self.members_at_join.extract_if(.., |member, _| table.removed.contains(member));
        self.listed.extend(removed.flat_map(|(_, urls)| urls));
        for url in self.listed.difference(&listed).filter(|url| url.len() <= MAX_URL_BYTES) {
            self.departed.retain(|earlier| earlier != url);
            self.departed.push(url.clone());
        }
        let excess = self.departed.len().saturating_sub(MAX_DEPARTED);
        self.departed.drain(..excess);
        self.listed = listed;
    }

    /// Returns the addresses to store for the next start, because the table keeps none of a removed member.
    #[must_use]
    pub fn departed(&self) -> &[String] {
        &self.departed
    }

    /// Returns the newest roster, or `None` if the newest known state of the cluster is not guarded.
    #[must_use]
    pub fn roster(&self, table: &MemberList) -> Option<Roster> {
        self.newer_roster(table).cloned().or_else(|| table.roster())
    }

    /// Takes in a roster from a trusted address. Returns whether it is newer than all earlier ones.
    pub fn learn(&mut self, roster: Roster) -> bool {
        self.mark_listed(roster.members.values().flatten());
        let is_newer = self.learned.as_ref().is_none_or(|learned| roster.index > learned.index);
        if is_newer {
            self.learned = Some(roster);
        }
        is_newer
    }

    /// Returns the trusted addresses of each member.
    #[must_use]
    pub fn addresses(&self, table: &MemberList) -> Addresses {
        let mut trusted = match &self.learned {
            Some(learned) if learned.index > table.index => learned.members.clone(),
            Some(_) => Addresses::new(),
            None => self.members_at_join.clone(),
        };
        for (member, urls) in &table.members {
            let known = trusted.entry(*member).or_default();
            known.retain(|url| !urls.contains(url));
            known.extend(urls.iter().cloned());
        }

        for (url, seed) in self.usable_seeds(table) {
            let Some(member) = seed.member else { continue };
            let known = trusted.entry(member).or_default();
            if !known.contains(url) {
                known.push(url.clone());
            }
        }

        trusted.retain(|member, _| !table.removed.contains(member));
        trusted
    }

    /// Takes the addresses from the flags as seeds, apart from this member's own.
    ///
    /// The `initial_members` show departures that this member has not recorded, as under an earlier release.
    pub fn set_seeds(&mut self, urls: &[String], initial_members: &[BootstrapMember], table: &MemberList) {
        let is_own = |url: &String| table.members.get(&self.member).is_some_and(|own| own.contains(url));
        self.seeds = urls.iter().filter(|url| !is_own(url)).map(|url| (url.clone(), Seed::default())).collect();

        self.mark_listed(initial_members.iter().flat_map(|(_, urls)| urls));
        self.mark_listed(self.departed.clone().iter());
        self.mark_listed(self.addresses(table).values().flatten());
    }

    #[must_use]
    pub fn has_seeds(&self) -> bool {
        !self.seeds.is_empty()
    }

    /// Returns the addresses to ask for their member ID. They include those in the table, because a replacement may
    /// have the address of its predecessor.
    #[must_use]
    pub fn seeds_to_ask(&self, table: &MemberList, without_leader: Duration) -> Vec<String> {
        if without_leader < SEED_DELAY {
            return Vec::new();
        }
        self.usable_seeds(table).map(|(url, _)| url.clone()).collect()
    }

    /// Records that `member` of this cluster answered at the seed `url`. Returns whether that is news.
    pub fn identify_seed(&mut self, url: &str, member: MemberId) -> bool {
        let Some(seed) = self.seeds.get_mut(url).filter(|_| member != self.member) else { return false };
        seed.member.replace(member) != Some(member)
    }

    /// Call this once the table includes every change from before this member's start.
    pub fn forget_seeds(&mut self) {
        self.seeds.clear();
        // The table is now newer than the join response too, so the addresses that it lacks were left.
        self.listed.extend(std::mem::take(&mut self.members_at_join).into_values().flatten());
    }

    fn newer_roster(&self, table: &MemberList) -> Option<&Roster> {
        self.learned.as_ref().filter(|learned| learned.index > table.index)
    }

    fn newest_members<'a>(&'a self, table: &'a MemberList) -> &'a Addresses {
        self.newer_roster(table).map_or(&table.members, |roster| &roster.members)
    }

    /// Returns the seeds, apart from the addresses that a member is known to have left.
    fn usable_seeds<'a>(&'a self, table: &'a MemberList) -> impl Iterator<Item = (&'a String, &'a Seed)> {
        let newest = self.newest_members(table);
        self.seeds.iter().filter(move |(url, seed)| !seed.was_listed || newest.values().any(|urls| urls.contains(*url)))
    }

    fn mark_listed<'a>(&mut self, urls: impl Iterator<Item = &'a String>) {
        for url in urls {
            if let Some(seed) = self.seeds.get_mut(url) {
                seed.was_listed = true;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use conclave_storage::types::LogIndex;

    use super::*;

    const INITIAL_MEMBERS: [(u64, &str); 3] = [(1, "a"), (2, "b"), (3, "c")];

    fn addresses(members: &[(u64, &str)]) -> Addresses {
        let mut all = Addresses::new();
        for (member, url) in members {
            all.entry(MemberId(*member)).or_default().push((*url).to_owned());
        }
        all
    }

    fn table(members: &[(u64, &str)], removed: &[u64]) -> MemberList {
        let removed = removed.iter().copied().map(MemberId).collect();
        MemberList { members: addresses(members), removed, is_guarded: true, index: LogIndex(5), ..Default::default() }
    }

    /// Starts member 1 of the cluster that `INITIAL_MEMBERS` created.
    fn start(seeds: &[&str], table: &MemberList) -> Trust {
        let mut trust = Trust::new(MemberId(1), Addresses::new(), None, Vec::new());
        let seeds: Vec<_> = seeds.iter().map(ToString::to_string).collect();
        trust.set_seeds(&seeds, &Vec::from_iter(addresses(&INITIAL_MEMBERS)), table);
        trust
    }

    #[test]
    fn an_ordinary_restart_asks_no_seed() {
        let table = table(&INITIAL_MEMBERS, &[]);
        let trust = start(&["a", "b", "d"], &table);
        assert!(trust.seeds_to_ask(&table, SEED_DELAY / 2).is_empty());
        assert_eq!(trust.addresses(&table), table.members);

        assert_eq!(trust.seeds_to_ask(&table, SEED_DELAY), ["b", "d"]);
        assert!(!start(&["a"], &table).has_seeds());
    }

    #[test]
    fn a_seed_names_an_added_a_moved_or_a_replacing_member() {
        let table = table(&INITIAL_MEMBERS, &[]);
        for (member, url) in [(4, "d"), (2, "d"), (4, "b")] {
            let mut trust = start(&["a", url], &table);
            assert!(trust.identify_seed(url, MemberId(member)));
            assert!(!trust.identify_seed(url, MemberId(member)));
            assert_eq!(trust.addresses(&table), addresses(&[(1, "a"), (2, "b"), (3, "c"), (member, url)]));
        }
    }

    #[test]
    fn only_a_seed_can_name_a_member_and_none_can_name_this_one() {
        let table = table(&INITIAL_MEMBERS, &[]);
        let mut trust = start(&["d"], &table);
        assert!(!trust.identify_seed("e", MemberId(4)));
        assert!(!trust.identify_seed("d", MemberId(1)));
        assert_eq!(trust.addresses(&table), table.members);
    }

    #[test]
    fn the_old_address_of_a_removed_or_moved_member_is_not_trusted() {
        let table = table(&[(1, "a"), (3, "moved")], &[2]);
        let mut trust = start(&["a", "b", "c"], &table);
        assert!(trust.seeds_to_ask(&table, SEED_DELAY).is_empty());

        trust.identify_seed("b", MemberId(7));
        trust.identify_seed("c", MemberId(3));
        assert_eq!(trust.addresses(&table), table.members);
    }

    #[test]
    fn an_address_that_an_added_member_has_left_is_not_trusted_after_a_restart() {
        let mut trust = Trust::new(MemberId(1), addresses(&[(4, "d")]), None, Vec::new());
        trust.follow(&table(&[(1, "a"), (5, "e"), (6, "f")], &[4]));
        let table = table(&[(1, "a"), (6, "moved")], &[4, 5]);
        trust.follow(&table);

        let mut restarted = Trust::new(MemberId(1), Addresses::new(), None, trust.departed().to_vec());
        restarted.set_seeds(&["d", "e", "f", "new"].map(str::to_owned), &[], &table);
        assert_eq!(restarted.seeds_to_ask(&table, SEED_DELAY), ["new"]);
    }

    #[test]
    fn a_new_member_that_stops_before_it_has_caught_up_still_asks_the_current_members() {
        let table = table(&INITIAL_MEMBERS, &[]);
        let mut trust = Trust::new(MemberId(5), addresses(&[(1, "moved"), (4, "d"), (5, "e")]), None, Vec::new());
        trust.follow(&table);

        let mut restarted = Trust::new(MemberId(5), Addresses::new(), None, trust.departed().to_vec());
        restarted.set_seeds(&["d", "moved"].map(str::to_owned), &[], &table);
        assert_eq!(restarted.seeds_to_ask(&table, SEED_DELAY), ["d", "moved"]);
    }

    #[test]
    fn a_new_member_that_has_caught_up_knows_which_addresses_of_its_join_response_were_left() {
        let table = table(&[(4, "moved"), (5, "e")], &[]);
        let mut trust = Trust::new(MemberId(5), addresses(&[(4, "d"), (5, "e")]), None, Vec::new());
        trust.forget_seeds();
        trust.follow(&table);

        assert_eq!(trust.departed(), ["d"]);
        assert_eq!(trust.addresses(&table), table.members);
    }

    #[test]
    fn only_the_latest_departures_are_kept() {
        let mut trust = Trust::new(MemberId(1), Addresses::new(), None, Vec::new());
        for number in 0..MAX_DEPARTED + 2 {
            trust.follow(&table(&[(2, number.to_string().as_str())], &[]));
        }
        assert_eq!((trust.departed().len(), trust.departed()[0].as_str()), (MAX_DEPARTED, "1"));
    }

    #[test]
    fn a_removed_member_is_not_trusted_at_any_seed() {
        let table = table(&INITIAL_MEMBERS, &[4]);
        let mut trust = start(&["d"], &table);
        trust.identify_seed("d", MemberId(4));
        assert_eq!(trust.addresses(&table), table.members);
    }

    #[test]
    fn an_address_that_was_given_to_another_member_is_still_a_seed() {
        let table = table(&[(1, "a"), (3, "c"), (4, "b")], &[2]);
        assert_eq!(start(&["b"], &table).seeds_to_ask(&table, SEED_DELAY), ["b"]);
    }

    #[test]
    fn a_roster_that_drops_an_address_ends_the_trust_in_that_seed() {
        let table = table(&INITIAL_MEMBERS, &[]);
        let mut trust = start(&["d"], &table);
        trust.identify_seed("d", MemberId(7));

        assert!(trust.learn(Roster { index: LogIndex(6), members: addresses(&[(1, "a"), (4, "d")]) }));
        assert!(trust.addresses(&table).contains_key(&MemberId(7)));
        assert!(trust.learn(Roster { index: LogIndex(7), members: addresses(&[(1, "a")]) }));
        assert_eq!(trust.addresses(&table), table.members);
    }

    #[test]
    fn a_member_that_has_caught_up_trusts_no_seed() {
        let table = table(&INITIAL_MEMBERS, &[]);
        let mut trust = start(&["d"], &table);
        trust.identify_seed("d", MemberId(4));
        trust.forget_seeds();

        assert!(!trust.identify_seed("d", MemberId(5)));
        assert!(trust.seeds_to_ask(&table, SEED_DELAY).is_empty());
        assert_eq!(trust.addresses(&table), table.members);
    }
}

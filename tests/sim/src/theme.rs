//! Themes, which steer some seeds towards events that random faults and changes would hardly ever produce.
//!
//! A themed run keeps the faults that its seed has drawn. It has no recipes, which would take most of its time.

use super::{
    options::Options,
    situation::{Condition, Data, Origin, Situation},
};

/// Lower seeds have no theme, because tests build their own options from them.
pub const FIRST_SEED_WITH_THEME: u64 = 200;
/// Of this many consecutive seeds, one has each theme.
pub(super) const THEME_PERIOD: u64 = 17;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Theme {
    /// With authentication, members are replaced and moved while another is down (`absences`).
    Absences,
    /// The same in a restored cluster, often of one member, which grows and is then restored again.
    Restores,
    /// History fills a small quota, and only the members compact it (`quota`).
    Quota,
}

impl Theme {
    /// Returns whether a run with this theme can be in the situation.
    pub(super) fn allows(self, situation: &Situation) -> bool {
        match self {
            Self::Absences => true,
            Self::Restores => situation.origin == Origin::Restored,
            // Znodes have no history, and operators would clear the alarm.
            Self::Quota => situation.data != Data::All && situation.condition != Condition::NoSpace,
        }
    }
}

impl Options {
    /// Adds the seed's theme, if it has one. `members` overrides the cluster size.
    pub(super) fn with_theme(self, seed: u64, members: Option<usize>) -> Self {
        let with_absences = |theme, drawn: usize| Self {
            theme: Some(theme),
            members: members.unwrap_or(drawn),
            users: true,
            changes: true,
            late_members: false,
            recipes: false,
            // An absence needs a series of changes, each with a quorum of the other members.
            change_ms: 400,
            fault_interval_ms: self.fault_interval_ms.max(2_500),
            ..self
        };

        match seed % THEME_PERIOD {
            _ if seed < FIRST_SEED_WITH_THEME => self,
            2 => with_absences(Theme::Absences, self.members.max(3)),
            3 => with_absences(Theme::Restores, if self.members > 3 { 3 } else { 1 }),
            // These runs last more than five minutes, so they have few requests and large chunks.
            4 => Self {
                theme: Some(Theme::Quota),
                clients: 2,
                think_ms: 400,
                chunk_bytes: self.chunk_bytes.max(8 << 10),
                alarms: false,
                recipes: false,
                zookeeper: false,
                ..self
            },
            _ => self,
        }
    }

    pub(super) fn origin(&self) -> Origin {
        if self.theme == Some(Theme::Restores) { Origin::Restored } else { self.situation.unwrap_or_default().origin }
    }
}

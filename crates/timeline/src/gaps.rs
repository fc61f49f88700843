//! Lists of gaps. A gap covers the revisions after its `from`, up to its `to`. The time before the journal's oldest
//! record is a gap from revision 0.

use conclave_wire::conclave::admin::v1::{Gap, Moment, gap::Reason};

/// Beyond this number, the oldest gaps count as before the journal.
pub(crate) const MAX_GAPS: usize = 100;

pub(crate) fn new(from: Moment, to: Moment, reason: Reason) -> Gap {
    Gap { from: Some(from), to: Some(to), reason: reason.into(), text: String::new() }
}

pub(crate) fn until(to: Moment) -> Gap {
    new(Moment::default(), to, Reason::Unknown)
}

pub(crate) fn revisions(gap: &Gap) -> (i64, i64) {
    (gap.from.unwrap_or_default().revision, gap.to.unwrap_or_default().revision)
}

/// Sorts the gaps, drops empty ones, and joins those that touch.
pub(crate) fn merge(gaps: &mut Vec<Gap>) {
    gaps.retain(|gap| revisions(gap).0 < revisions(gap).1);
    gaps.sort_by_key(revisions);
    gaps.dedup_by(|next, gap| {
        let touches = revisions(next).0 <= revisions(gap).1;
        if touches && revisions(next).1 > revisions(gap).1 {
            gap.to = next.to;
        }
        touches
    });

    if gaps.len() > MAX_GAPS {
        gaps.drain(..gaps.len() - MAX_GAPS);
        gaps[0].from = Some(Moment::default());
    }
}

/// Returns the parts of `ours` that are also in `theirs`.
pub(crate) fn intersect(ours: &[Gap], theirs: &[Gap]) -> Vec<Gap> {
    let common = |our: &Gap, their: &Gap| Gap {
        from: if revisions(their).0 > revisions(our).0 { their.from } else { our.from },
        to: if revisions(their).1 < revisions(our).1 { their.to } else { our.to },
        ..our.clone()
    };
    let mut gaps = ours.iter().flat_map(|our| theirs.iter().map(|their| common(our, their))).collect();
    merge(&mut gaps);
    gaps
}

pub(crate) fn with_text(gap: Gap) -> Gap {
    let text = match gap.reason() {
        Reason::Unknown => "nothing was recorded",
        Reason::Missed => "the member did not see these changes, or was not recording",
        Reason::Overload => "changes arrived faster than they could be recorded",
        Reason::Disk => "the disk was nearly full, or the journal's files failed",
        Reason::CutOff => "the member cannot reach a quorum, so it may lack later changes",
    };
    Gap { text: text.to_owned(), ..gap }
}

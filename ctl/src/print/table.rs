//! Tables with lines around them, as etcdctl draws lists.

use super::{Printable, escaped, hash_rows, member_rows, status_rows};

/// Returns false if etcdctl does not support this format for the response.
pub(super) fn write(reply: &Printable, out: &mut Vec<u8>) -> bool {
    let (header, rows): (&[&str], _) = match reply {
        Printable::MemberList(response) => {
            (&["ID", "STATUS", "NAME", "PEER ADDRS", "CLIENT ADDRS", "IS LEARNER"], member_rows(&response.members))
        }
        Printable::Health(all) => {
            let row = |health: &super::Health| {
                vec![health.endpoint.clone(), health.healthy.to_string(), health.elapsed.clone(), health.error.clone()]
            };
            (&["ENDPOINT", "HEALTH", "TOOK", "ERROR"], all.iter().map(row).collect())
        }
        Printable::Status(all) => (
            &[
                "ENDPOINT",
                "ID",
                "VERSION",
                "STORAGE VERSION",
                "DB SIZE",
                "IN USE",
                "PERCENTAGE NOT IN USE",
                "QUOTA",
                "IS LEADER",
                "IS LEARNER",
                "RAFT TERM",
                "RAFT INDEX",
                "RAFT APPLIED INDEX",
                "ERRORS",
                "DOWNGRADE TARGET VERSION",
                "DOWNGRADE ENABLED",
            ],
            status_rows(all),
        ),
        Printable::HashKv(all) => (&["ENDPOINT", "HASH", "HASH REVISION"], hash_rows(all)),
        _ => return false,
    };
    out.extend_from_slice(draw(header, &rows).as_bytes());
    true
}

/// Draws a table with centred headers and right-aligned cells.
pub(crate) fn draw(header: &[&str], rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(|cell| escaped(cell)).collect()).collect();
    let width = |text: &str| text.chars().count();
    let widths: Vec<usize> = header
        .iter()
        .enumerate()
        .map(|(n, name)| rows.iter().map(|row| width(&row[n])).chain([width(name)]).max().unwrap_or_default())
        .collect();

    let rule = |left: &str, middle: &str, right: &str| {
        let parts: Vec<_> = widths.iter().map(|width| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", parts.join(middle))
    };
    let line = |cells: Vec<String>| format!("│ {} │\n", cells.join(" │ "));
    let centred = |text: &str, column_width: usize| {
        let gap = column_width - width(text);
        format!("{}{text}{}", " ".repeat(gap / 2), " ".repeat(gap - gap / 2))
    };

    let mut out = rule("┌", "┬", "┐");
    out += &line(header.iter().zip(&widths).map(|(name, width)| centred(name, *width)).collect());
    out += &rule("├", "┼", "┤");
    for row in rows {
        let right =
            |(cell, column_width): (&String, &usize)| format!("{}{cell}", " ".repeat(column_width - width(cell)));
        out += &line(row.iter().zip(&widths).map(right).collect());
    }
    out + &rule("└", "┴", "┘")
}

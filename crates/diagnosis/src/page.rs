//! Parses metrics in the Prometheus text format.

use std::collections::BTreeMap;

/// One member's metrics: for each metric name, the labels and value of each series.
#[derive(Clone, Debug, Default)]
pub struct Page(BTreeMap<String, Vec<(Labels, f64)>>);

type Labels = Vec<(String, String)>;

impl Page {
    /// Parses samples, ignoring other lines.
    pub fn parse(text: &str) -> Self {
        let mut page = Self::default();
        for (name, labels, value) in text.lines().filter_map(parse_sample) {
            page.0.entry(name.to_owned()).or_default().push((labels, value));
        }
        page
    }

    /// Sums the series with this name and labels, or returns `None` if none match.
    pub fn sum(&self, name: &str, wanted: &[(&str, &str)]) -> Option<f64> {
        let mut values = self.series(name, wanted).map(|(_, value)| value).peekable();
        values.peek()?;
        Some(values.sum())
    }

    pub fn value(&self, name: &str) -> Option<f64> {
        self.sum(name, &[])
    }

    /// Returns each series' value of `label`, with its sample.
    pub fn by<'a>(&'a self, name: &str, label: &'a str) -> impl Iterator<Item = (&'a str, f64)> {
        self.series(name, &[]).filter_map(move |(labels, value)| {
            let (_, found) = labels.iter().find(|(name, _)| name == label)?;
            Some((found.as_str(), value))
        })
    }

    /// Returns the ID of the member that served the metrics.
    pub fn member(&self) -> Option<u64> {
        let (id, _) = self.by("etcd_server_id", "server_id").next()?;
        u64::from_str_radix(id, 16).ok()
    }

    /// Merges the histogram series with these labels, or returns `None` if none match.
    pub fn histogram(&self, name: &str, wanted: &[(&str, &str)]) -> Option<Histogram> {
        let mut buckets: Vec<Bucket> = Vec::new();
        for (labels, count) in self.series(&format!("{name}_bucket"), wanted) {
            let bound = labels.iter().find(|(name, _)| name == "le").and_then(|(_, bound)| parse_number(bound))?;
            match buckets.binary_search_by(|bucket| bucket.bound.total_cmp(&bound)) {
                Ok(index) => buckets[index].count += count,
                Err(index) => buckets.insert(index, Bucket { bound, count }),
            }
        }
        (!buckets.is_empty()).then_some(Histogram(buckets))
    }

    fn series(&self, name: &str, wanted: &[(&str, &str)]) -> impl Iterator<Item = (&Labels, f64)> {
        let has = |labels: &Labels, (name, value): &(&str, &str)| labels.iter().any(|(n, v)| n == name && v == value);
        let all = self.0.get(name).map(Vec::as_slice).unwrap_or_default();
        all.iter()
            .filter(move |(labels, _)| wanted.iter().all(|label| has(labels, label)))
            .map(|(labels, value)| (labels, *value))
    }
}

/// Cumulative counts by ascending upper bound, ending at infinity.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram(Vec<Bucket>);

/// `count` observations were at most `bound`.
#[derive(Clone, Debug, PartialEq)]
struct Bucket {
    bound: f64,
    count: f64,
}

impl Histogram {
    pub fn count(&self) -> f64 {
        self.0.last().map_or(0.0, |bucket| bucket.count)
    }

    /// Returns the observations made since `before`.
    pub fn since(&self, before: &Self) -> Self {
        let earlier = |bound: f64| before.0.iter().find(|old| old.bound == bound).map_or(0.0, |old| old.count);
        // Counters reset when a member restarts.
        let subtract = |new: &Bucket| Bucket { bound: new.bound, count: (new.count - earlier(new.bound)).max(0.0) };
        Self(self.0.iter().map(subtract).collect())
    }

    /// Returns the upper bound of the quantile's bucket, capped at the last finite bound, or `None` if the histogram is
    /// empty.
    pub fn quantile(&self, fraction: f64) -> Option<f64> {
        let rank = self.count() * fraction;
        let at = self.0.iter().position(|bucket| bucket.count > 0.0 && bucket.count >= rank)?;
        let bound = self.0[at].bound;
        if bound.is_finite() { Some(bound) } else { self.0[..at].last().map(|bucket| bucket.bound) }
    }
}

fn parse_number(text: &str) -> Option<f64> {
    // This also parses `+Inf` and `NaN`.
    text.parse().ok()
}

/// Parses a line of the form `name{label="value"} 1.5`.
fn parse_sample(line: &str) -> Option<(&str, Labels, f64)> {
    if line.starts_with('#') {
        return None;
    }
    let end = line.find(['{', ' '])?;
    let (name, rest) = line.split_at(end);
    let (labels, rest) = match rest.strip_prefix('{') {
        Some(inside) => parse_labels(inside)?,
        None => (Labels::new(), rest),
    };
    // A timestamp may follow the value.
    Some((name, labels, parse_number(rest.split_whitespace().next()?)?))
}

/// Parses labels up to the closing brace, and returns them with the remaining text.
fn parse_labels(mut rest: &str) -> Option<(Labels, &str)> {
    let mut labels = Labels::new();
    loop {
        rest = rest.trim_start_matches([',', ' ']);
        if let Some(after) = rest.strip_prefix('}') {
            return Some((labels, after));
        }
        let (name, value) = rest.split_once("=\"")?;
        let mut text = String::new();
        let mut chars = value.char_indices();
        let end = loop {
            match chars.next()? {
                (at, '"') => break at,
                (_, '\\') => match chars.next()?.1 {
                    'n' => text.push('\n'),
                    other => text.push(other),
                },
                (_, other) => text.push(other),
            }
        };
        labels.push((name.to_owned(), text));
        rest = &value[end + 1..];
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use super::*;

    const TEXT: &str = "\
# HELP a_total Some.
a_total{method=\"Put\",code=\"OK\"} 3
a_total{method=\"Put\",code=\"x\\\"}\\n\"} 4 1700000000
a_total{method=\"Range\",code=\"OK\"} 5e+00
plain 1.5
took_bucket{op=\"a\",le=\"0.001\"} 90
took_bucket{op=\"a\",le=\"0.002\"} 99
took_bucket{op=\"a\",le=\"+Inf\"} 100
took_bucket{op=\"b\",le=\"0.001\"} 0
took_bucket{op=\"b\",le=\"0.002\"} 0
took_bucket{op=\"b\",le=\"+Inf\"} 100
broken{ 3
";

    #[test]
    fn samples_are_found_by_name_and_labels() {
        let page = Page::parse(TEXT);
        assert_eq!(page.value("plain"), Some(1.5));
        assert_eq!(page.sum("a_total", &[("method", "Put")]), Some(7.0));
        assert_eq!(page.value("a_total"), Some(12.0));
        assert_eq!((page.value("nothing"), page.sum("a_total", &[("method", "Txn")])), (None, None));
        let codes: Vec<_> = page.by("a_total", "code").collect();
        assert_eq!(codes, [("OK", 3.0), ("x\"}\n", 4.0), ("OK", 5.0)]);
    }

    #[test]
    fn quantiles_are_bucket_upper_bounds() {
        let page = Page::parse(TEXT);
        let a = page.histogram("took", &[("op", "a")]).unwrap();
        assert_eq!((a.quantile(0.5), a.quantile(0.9), a.quantile(0.95)), (Some(0.001), Some(0.001), Some(0.002)));
        assert_eq!(a.quantile(1.0), Some(0.002), "more is not known");
        let both = page.histogram("took", &[]).unwrap();
        assert_eq!((both.count(), both.quantile(0.4)), (200.0, Some(0.001)));
        assert_eq!(both.since(&a).quantile(0.5), Some(0.002));
        assert_eq!(a.since(&a).quantile(0.5), None, "nothing came");
    }
}

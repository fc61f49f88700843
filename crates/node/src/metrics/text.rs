//! Builds metric families from values that are read at scrape time. The `prometheus` crate encodes them.

use prometheus::{
    TextEncoder,
    core::Collector,
    proto::{self, MetricFamily, MetricType},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Counter,
    Gauge,
    Histogram,
}

/// A number that can be a sample. Prometheus stores all of them as floats.
pub trait Sample {
    fn to_f64(self) -> f64;
}

macro_rules! integer_samples {
    ($($integer:ty),*) => {$(
        impl Sample for $integer {
            fn to_f64(self) -> f64 {
                self as f64
            }
        }
    )*};
}
integer_samples!(i32, i64, u64, usize);

impl Sample for f64 {
    fn to_f64(self) -> f64 {
        self
    }
}

/// The families of one scrape. Samples belong to the family that [`Text::family`] opened last.
#[derive(Debug, Default)]
pub struct Text(Vec<MetricFamily>);

impl Text {
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    pub fn family(&mut self, name: &str, kind: Kind, help: &str) {
        let mut family = MetricFamily::default();
        family.set_name(name.to_owned());
        family.set_help(help.to_owned());
        family.set_field_type(match kind {
            Kind::Counter => MetricType::COUNTER,
            Kind::Gauge => MetricType::GAUGE,
            Kind::Histogram => MetricType::HISTOGRAM,
        });
        self.0.push(family);
    }

    /// Adds a sample to a counter or a gauge.
    pub fn sample(&mut self, labels: &[(&str, &str)], value: impl Sample) {
        if self.current().get_field_type() == MetricType::COUNTER {
            let mut counter = proto::Counter::default();
            counter.set_value(value.to_f64());
            self.add(labels, |metric| metric.set_counter(counter));
        } else {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(value.to_f64());
            self.add(labels, |metric| metric.set_gauge(gauge));
        }
    }

    /// Adds a family with one sample and no labels.
    pub fn single(&mut self, name: &str, kind: Kind, help: &str, value: impl Sample) {
        self.family(name, kind, help);
        self.sample(&[], value);
    }

    /// Adds a histogram. `counts` are not cumulative, and end with the count above the last bound.
    pub fn histogram(&mut self, labels: &[(&str, &str)], bounds: &[f64], counts: &[u64], sum: f64) {
        assert_eq!(bounds.len() + 1, counts.len(), "the last bucket has no bound");
        let mut histogram = proto::Histogram::default();
        let mut total = 0;
        let buckets = bounds.iter().zip(counts).map(|(bound, count)| {
            total += count;
            let mut bucket = proto::Bucket::default();
            bucket.set_upper_bound(*bound);
            bucket.set_cumulative_count(total);
            bucket
        });
        histogram.set_bucket(buckets.collect());
        histogram.set_sample_count(counts.iter().sum());
        histogram.set_sample_sum(sum);
        self.add(labels, |metric| metric.set_histogram(histogram));
    }

    pub fn collect(&mut self, collector: &impl Collector) {
        self.0.extend(collector.collect());
    }

    #[must_use]
    pub fn into_families(self) -> Vec<MetricFamily> {
        self.0
    }

    /// Encodes the families that have samples in Prometheus' text format.
    #[must_use]
    pub fn finish(mut self) -> String {
        self.0.retain(|family| !family.get_metric().is_empty());
        TextEncoder::new().encode_to_string(&self.0).expect("every family has a name and samples")
    }

    fn current(&mut self) -> &mut MetricFamily {
        self.0.last_mut().expect("a family is opened before its samples")
    }

    fn add(&mut self, labels: &[(&str, &str)], set_value: impl FnOnce(&mut proto::Metric)) {
        let pairs = labels.iter().map(|(name, value)| {
            let mut pair = proto::LabelPair::default();
            pair.set_name((*name).to_owned());
            pair.set_value((*value).to_owned());
            pair
        });
        let mut metric = proto::Metric::from_label(pairs.collect());
        set_value(&mut metric);
        self.current().mut_metric().push(metric);
    }
}

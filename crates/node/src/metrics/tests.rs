use conclave_state::error::Code;

use super::{Calls, CheckCounters, Kind, Text, process::Stat};

#[test]
fn output_uses_the_prometheus_text_format() {
    let mut text = Text::new();
    text.single("a_total", Kind::Counter, "All a.", 7);
    text.family("b", Kind::Gauge, "Some b.");
    text.sample(&[("x", "1"), ("y", "q\"\\\n")], 0.5);
    text.family("c_seconds", Kind::Histogram, "How long.");
    text.histogram(&[], &[0.001, 0.002], &[1, 2, 4], 0.25);
    text.histogram(&[("To", "a")], &[1.0], &[1, 0], 0.5);
    assert_eq!(
        text.finish(),
        "# HELP a_total All a.\n# TYPE a_total counter\na_total 7\n\
         # HELP b Some b.\n# TYPE b gauge\nb{x=\"1\",y=\"q\\\"\\\\\\n\"} 0.5\n\
         # HELP c_seconds How long.\n# TYPE c_seconds histogram\n\
         c_seconds_bucket{le=\"0.001\"} 1\nc_seconds_bucket{le=\"0.002\"} 3\nc_seconds_bucket{le=\"+Inf\"} 7\n\
         c_seconds_sum 0.25\nc_seconds_count 7\n\
         c_seconds_bucket{To=\"a\",le=\"1\"} 1\nc_seconds_bucket{To=\"a\",le=\"+Inf\"} 1\n\
         c_seconds_sum{To=\"a\"} 0.5\nc_seconds_count{To=\"a\"} 1\n"
    );
}

#[test]
fn calls_are_counted_by_method_and_code() {
    let calls = Calls::new(2);
    calls.started(1);
    calls.started(1);
    calls.handled(1, Code::Ok);
    calls.handled(1, Code::Unauthenticated);
    assert_eq!((calls.read_started(0), calls.read_started(1)), (0, 2));
    let handled = calls.read_handled(1);
    assert_eq!((handled[0], handled[16], handled.iter().sum::<u64>()), (1, 1, 2));
    assert_eq!(calls.read_handled(0), [0; 17]);
}

#[test]
fn stat_parsing_handles_parentheses_in_the_name() {
    let mut stat = "12 (a ) b) R".to_owned();
    for field in 4..=30 {
        stat.push_str(&format!(" {field}"));
    }
    let expected = Stat { user_ticks: 14, system_ticks: 15, start_ticks: 22, virtual_bytes: 23, resident_pages: 24 };
    assert_eq!(Stat::parse(&stat), Some(expected));
    assert_eq!(Stat::parse("12 (a) R 1 2"), None);
}

#[test]
fn a_duration_counts_in_the_first_bucket_that_holds_it() {
    let (durations, mut text) = (super::Durations::<100, 3>::default(), Text::new());
    for us in [0, 100, 101, 200, 201, 400, 401] {
        durations.observe(std::time::Duration::from_micros(us));
    }
    text.family("d", Kind::Histogram, "Durations.");
    super::Durations::write(&mut text, &[], [&durations]);
    let page = text.finish();
    for line in ["0.0001\"} 2\n", "0.0002\"} 4\n", "0.0004\"} 6\n", "+Inf\"} 7\n", "d_sum 0.001403\n"] {
        assert!(page.contains(line), "{line} in {page}");
    }
}

#[test]
fn a_check_counts_as_running_until_its_guard_is_dropped() {
    let checks = CheckCounters::default();
    let guard = checks.begin();
    checks.ended(true);
    checks.ended(false);
    checks.ended(false);
    assert_eq!(checks.read(), [1, 1, 2]);

    drop(guard);
    assert_eq!(checks.read(), [0, 1, 2]);
}

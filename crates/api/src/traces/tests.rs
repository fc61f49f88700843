use http::HeaderValue;
use tokio::net::TcpSocket;

use super::*;

fn headers(parent: &'static str) -> HeaderMap {
    HeaderMap::from_iter([(http::HeaderName::from_static("traceparent"), HeaderValue::from_static(parent))])
}

#[test]
fn traceparent_headers_are_validated() {
    let read = |parent| Context::read(&headers(parent));
    let good = read("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01").unwrap();
    assert_eq!((good.trace_id[0], &good.span_id[..2], good.sampled), (0x0a, &[0xb7, 0xad][..], true));
    assert!(!read("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-02").unwrap().sampled);
    // A later version may append fields.
    assert!(read("01-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more").is_some());
    for wrong in [
        "",
        "00",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01-more",
        "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "00-00000000000000000000000000000000-b7ad6b7169203331-01",
        "00-0af7651916cd43dd8448eb211c80319c-0000000000000000-01",
        "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b716920333-01",
    ] {
        assert_eq!(read(wrong), None, "{wrong}");
    }
}

/// The socket refuses connections, and keeps another test's collector from taking the port.
fn without_collector(per_million: u32) -> (TcpSocket, Arc<Traces>) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    let config = TracesConfig { address, service_name: "c".into(), instance_id: String::new(), per_million };
    (socket, Arc::new(Traces::start(&config).unwrap()))
}

#[test]
fn sampling_follows_the_configured_rate() {
    let traced = |per_million| {
        let (_socket, traces) = without_collector(per_million);
        (0..10_000).filter(|_| traces.begin(("s", "m"), &HeaderMap::new(), None).is_some()).count()
    };
    assert_eq!((traced(0), traced(1_000_000)), (0, 10_000));
    // Ten standard deviations to each side.
    assert!((2_000..3_000).contains(&traced(250_000)));
}

/// The exporter keeps its first batch for a minute. Spans that find the queue full meanwhile are dropped.
#[test]
fn an_unreachable_collector_blocks_no_call() {
    let (_socket, traces) = without_collector(1_000_000);
    let dropped = Arc::clone(&traces.dropped);
    let spans = 2 * QUEUE as u64;
    for _ in 0..spans {
        traces.begin(("s", "m"), &HeaderMap::new(), None).unwrap().end(Code::Unavailable, "gone");
    }

    // Only the queue and one batch are kept.
    assert!(dropped.load(Relaxed) >= (QUEUE - export::MAX_BATCH_SPANS) as u64);
    drop(traces);
    assert_eq!(dropped.load(Relaxed), spans);
}

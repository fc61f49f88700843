use http::{HeaderName, HeaderValue};
use rand::{RngExt, SeedableRng, seq::IndexedRandom};
use rand_chacha::ChaCha8Rng;
use tokio::task::JoinSet;

use super::*;

/// All static-table names that a request may use, and some others.
const NAMES: &str = "accept-charset accept-encoding accept-language accept-ranges accept access-control-allow-origin age allow \
    authorization cache-control content-disposition content-encoding content-language content-location content-range content-type \
    cookie date etag expect expires from host if-match if-modified-since if-none-match if-range if-unmodified-since last-modified \
    link location max-forwards proxy-authenticate proxy-authorization range referer refresh retry-after server set-cookie \
    strict-transport-security user-agent vary via www-authenticate grpc-status grpc-timeout token x";

fn field(random: &mut ChaCha8Rng) -> (HeaderName, HeaderValue) {
    let name = NAMES.split(' ').collect::<Vec<_>>().choose(random).unwrap().parse().unwrap();
    let max = if random.random_ratio(1, 20) { 5_000 } else { *[1, 10, 300].choose(random).unwrap() };
    let bytes = (0..random.random_range(0..max)).map(|_| random.random_range(32..=255)).filter(|byte| *byte != 127);
    let mut value = HeaderValue::from_bytes(bytes.collect::<Vec<u8>>().trim_ascii()).unwrap();
    value.set_sensitive(random.random_ratio(1, 10));
    (name, value)
}

/// Repeats fields to exercise the dynamic table, and uses enough of them to cause evictions.
fn request(random: &mut ChaCha8Rng, known: &[(HeaderName, HeaderValue)]) -> Request<()> {
    let [method, scheme, path] =
        [&["GET", "POST", "PUT"][..], &["http", "https"], &["/", "/index.html", "/KV/Put", "/KV/Range?a"]]
            .map(|all| *all.choose(random).unwrap());
    let mut request =
        Request::builder().method(method).uri(format!("{scheme}://member:{}{path}", random.random_range(1..4)));
    for _ in 0..random.random_range(0..12) {
        let (name, value) =
            if random.random_ratio(1, 5) { field(random) } else { known.choose(random).unwrap().clone() };
        request = request.header(name, value);
    }
    if random.random_ratio(1, 30) {
        request = request.header("several-frames", "z".repeat(random.random_range(16_000..40_000)));
    }
    request.body(()).unwrap()
}

async fn assert_echoed(client: SendRequest<Bytes>, request: Request<()>, body: Bytes) {
    let mut expected = request.headers().clone();
    expected.insert("asked", format!("{} {}", request.method(), request.uri()).parse().unwrap());
    let (response, mut sending) = client.ready().await.unwrap().send_request(request, body.is_empty()).unwrap();
    if !body.is_empty() {
        sending.send_data(body.clone(), true).unwrap();
    }
    let response = response.await.unwrap();
    assert_eq!(response.headers(), &expected);
    assert!(read_body(response.into_body()).await == body, "another body");
}

async fn connection(mut random: ChaCha8Rng) {
    let (near, far) = tokio::io::duplex(*[61, 1_000, 20_000, 1 << 20].choose(&mut random).unwrap());
    let serving = server(far, LIMITS, echo);
    let mut builder = Builder::new();
    builder.header_table_size(*[0, 70, 4_096, 65_536].choose(&mut random).unwrap());
    builder.initial_window_size(*[1_000, 65_535, 1 << 22].choose(&mut random).unwrap());
    builder.initial_connection_window_size(*[65_535, 1 << 22].choose(&mut random).unwrap());
    let client = client(near, &builder).await;
    let mut known: Vec<_> = (0..random.random_range(1..60)).map(|_| field(&mut random)).collect();
    for (name, value) in
        [("content-type", "application/grpc"), ("grpc-status", "0"), ("accept-encoding", "gzip, deflate")]
    {
        known.push((name.parse().unwrap(), value.parse().unwrap()));
    }
    for at_once in [1, 5, random.random_range(1..200), 5] {
        let mut calls = JoinSet::new();
        for _ in 0..at_once {
            let max = if random.random_ratio(1, 20) { 400_000 } else { *[1, 2_000].choose(&mut random).unwrap() };
            let mut body = vec![0; random.random_range(0..max)];
            random.fill(&mut body[..]);
            calls.spawn_local(assert_echoed(client.clone(), request(&mut random, &known), body.into()));
        }
        calls.join_all().await;
    }
    assert!(!serving.is_finished());
}

#[test]
fn random_h2_requests_are_echoed() {
    connections(0..30);
}

#[test]
#[ignore = "long: 170 seeds"]
fn random_h2_requests_are_echoed_in_many_seeds() {
    connections(30..200);
}

fn connections(seeds: std::ops::Range<u64>) {
    for seed in seeds {
        println!("seed {seed}");
        run(connection(ChaCha8Rng::seed_from_u64(seed)));
    }
}

//! Tests against fake servers on plain sockets.

use std::{
    future::pending,
    iter::{once, repeat_n},
};

use clap::FromArgMatches;
use conclave_wire::etcdserverpb as pb;
use tokio::{
    io::AsyncWriteExt,
    net::{TcpListener, TcpSocket},
};
use tonic::Status;

use super::*;
use crate::cli::{Cli, tree};

fn globals(line: &str) -> Globals {
    let words = ["conclavectl", "version"].into_iter().chain(line.split_whitespace());
    Cli::from_arg_matches(&tree().get_matches_from(words)).unwrap().globals
}

fn client(line: &str) -> Client {
    Client::new(Config::new(&globals(line)).unwrap())
}

/// The server preface: an empty SETTINGS frame (RFC 9113, section 6.5).
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

/// Returns an address that accepts connections but never responds to requests.
async fn silent() -> String {
    greets_with(&SETTINGS).await
}

async fn greets_with(frame: &'static [u8]) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok((mut stream, _)) = listener.accept().await {
            // The client may have abandoned this dial.
            let _ = stream.write_all(frame).await;
            held.push(stream);
        }
    });
    address
}

/// Returns an address that refuses connections, and the socket that keeps other tests from taking its port.
fn unused_address() -> (String, TcpSocket) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    (socket.local_addr().unwrap().to_string(), socket)
}

#[tokio::test]
async fn a_timeout_reports_the_last_error() {
    let (unused, _socket) = unused_address();
    let mut client = client(&format!("--endpoints={unused} --command-timeout=200ms"));
    let deadline = client.deadline();
    let fault = client
        .call(Repeat::No, deadline, pb::PutRequest::default(), async |_, _| {
            Err::<tonic::Response<pb::PutResponse>, _>(Status::internal("nobody can have been asked"))
        })
        .await
        .unwrap_err();
    assert_eq!(fault.text(), "context deadline exceeded");
    assert!(fault.failure(1).to_string().contains("connection refused"), "{fault:?}");
}

#[tokio::test]
async fn a_refused_connection_moves_to_the_next_endpoint() {
    let silent = silent().await;
    let (unused, _socket) = unused_address();
    let mut client = client(&format!("--endpoints={unused},{silent} --command-timeout=5s"));
    let deadline = client.deadline();
    client.connected(deadline).await.unwrap();
    assert_eq!(client.endpoint(), silent);
}

#[tokio::test]
async fn a_starting_member_gets_no_request_and_says_why() {
    const GOAWAY: &[u8] = b"\0\0\x10\x07\0\0\0\0\0\0\0\0\0\0\0\0\x07starting";
    let client = client(&format!("--endpoints={} --dial-timeout=60s", greets_with(GOAWAY).await));
    let error = client.route.connect(0).await.err().unwrap();
    assert!(error.to_string().ends_with("starting"), "{error}");
}

/// A sent write has an unknown outcome, so a retry could apply it twice.
#[tokio::test]
async fn a_write_is_not_repeated() {
    let (one, two) = (silent().await, silent().await);
    for (repeat, times) in [(Repeat::No, 1), (Repeat::Yes, 3)] {
        let mut client = client(&format!("--endpoints={one},{two} --dial-timeout=200ms --command-timeout=60s"));
        let (deadline, mut sent) = (client.deadline(), 0);
        let response = client
            .call(repeat, deadline, pb::PutRequest::default(), async |_, _| {
                sent += 1;
                if sent < 3 {
                    Err(Status::unavailable("etcdserver: request timed out"))
                } else {
                    Ok(tonic::Response::new(pb::PutResponse::default()))
                }
            })
            .await;
        assert_eq!((sent, response.is_ok()), (times, repeat == Repeat::Yes));
    }
}

#[tokio::test]
async fn a_later_reset_or_timeout_does_not_hide_a_tls_alert() {
    const ALERT: &str = "received fatal alert: CertificateRequired";
    // The first case ends at the deadline, and the second after the last attempt.
    for (resets, limit) in [(0, Duration::from_millis(200)), (usize::MAX, Duration::from_secs(50))] {
        let mut client = client(&format!("--endpoints={}", silent().await));
        // Connecting first lets the first attempt happen however slow the machine is.
        client.connected(Deadline::NEVER).await.unwrap();
        let mut errors = once(ALERT).chain(repeat_n("connection reset", resets));
        let fault = client
            .call(Repeat::Yes, Deadline::after(limit), pb::RangeRequest::default(), async |_, _| {
                let Some(text) = errors.next() else { return pending().await };
                Err::<tonic::Response<pb::RangeResponse>, _>(Status::from_error(text.into()))
            })
            .await
            .unwrap_err();
        assert!(fault.text().ends_with(ALERT), "{fault:?}");
    }
}

#[tokio::test]
async fn oversized_requests_are_not_sent() {
    let mut client = client("--max-request-bytes=10 --endpoints=127.0.0.1:1");
    let deadline = client.deadline();
    let request = pb::PutRequest { key: vec![0; 20].into(), ..Default::default() };
    let fault = client
        .call(Repeat::No, deadline, request, async |_, _| {
            Err::<tonic::Response<pb::PutResponse>, _>(Status::internal("it is too large to be sent"))
        })
        .await
        .unwrap_err();
    let text = "rpc error: code = ResourceExhausted desc = trying to send message larger than max (22 vs. 10)";
    assert_eq!(fault.text(), text);
}

#[test]
fn without_flags_there_is_no_tls() {
    let config = Config::new(&globals("")).unwrap();
    assert!(config.transport.tls.is_none());
    for line in ["--insecure-transport=false", "--insecure-skip-tls-verify", "--endpoints=https://a:1"] {
        assert!(Config::new(&globals(line)).unwrap().transport.tls.is_some(), "{line}");
    }
}

#[test]
fn invalid_settings_are_rejected() {
    for (line, text) in [
        ("--endpoints=localhost", "has no port"),
        ("--cert=a.pem", "KeyFile and CertFile must both be present"),
        ("--cacert=/nowhere", "--cacert /nowhere"),
    ] {
        let failure = Config::new(&globals(line)).err().unwrap();
        assert!(failure.to_string().contains(text), "{line}: {failure}");
    }
}

use conclave_http2::{Code, PREFACE};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    sync::{mpsc, oneshot},
};

use super::*;

fn post() -> Request<()> {
    Request::post("http://member/").body(()).unwrap()
}

/// Starts a server that passes each request body to the test and sends the test's response.
fn body_forwarding_server(socket: DuplexStream) -> mpsc::UnboundedReceiver<(Incoming, oneshot::Sender<String>)> {
    let (out, calls) = mpsc::unbounded_channel();
    server(socket, LIMITS, move |request| {
        let (response, receiver) = oneshot::channel();
        out.send((request.into_body(), response)).unwrap();
        async { Response::new(receiver.await.unwrap_or_default()) }
    });
    calls
}

#[test]
fn a_call_ends_with_its_stream_or_connection() {
    for cut in [false, true] {
        run(async {
            let (near, far) = duplex(1 << 16);
            let mut calls = body_forwarding_server(far);
            let (mut client, connection) = h2::client::handshake(near).await.unwrap();
            let connection = spawn_local(connection);
            let (_response, mut sending) = client.send_request(post(), false).unwrap();
            let (body, mut response) = calls.recv().await.unwrap();
            if cut {
                connection.abort()
            } else {
                sending.send_reset(h2::Reason::CANCEL)
            }
            assert!(drain(body).await.is_err());
            response.closed().await;
        });
    }
}

/// Each body exceeds both windows, and another body stays unread throughout.
#[test]
fn flow_control_windows_reopen_however_a_body_ends() {
    run(async {
        let (near, far) = duplex(1 << 16);
        let (mut calls, client) = (body_forwarding_server(far), client(near, &Builder::new()).await);
        let mut call = async || {
            let (response, mut sending) = client.clone().ready().await.unwrap().send_request(post(), false).unwrap();
            sending.send_data(vec![0; 300_000].into(), true).unwrap();
            (response, calls.recv().await.unwrap())
        };
        let _unread = call().await;
        for _ in 0..10 {
            let (_waiting, (dropped, _unanswered)) = call().await;
            drop(dropped);
            let (early, (_kept, reply)) = call().await;
            drop(reply);
            assert!(early.await.unwrap().status().is_success());
            let (response, (body, reply)) = call().await;
            reply.send(drain(body).await.unwrap().to_string()).unwrap();
            assert_eq!(read_body(response.await.unwrap().into_body()).await, b"300000");
        }
    });
}

#[test]
fn pings_are_acknowledged_during_a_pending_call() {
    run(async {
        let (near, far) = duplex(1 << 16);
        let mut calls = body_forwarding_server(far);
        let (mut client, mut connection) = h2::client::handshake(near).await.unwrap();
        let mut pings = connection.ping_pong().unwrap();
        spawn_local(connection);
        let _call = (client.send_request(post(), true).unwrap(), calls.recv().await);
        for _ in 0..3 {
            pings.ping(h2::Ping::opaque()).await.unwrap();
        }
    });
}

#[test]
fn graceful_shutdown_finishes_open_calls() {
    run(async {
        let ((near, far), (end, shutdown), open) = (duplex(1 << 16), oneshot::channel::<()>(), Cell::new(0));
        let serving = serve(far, LIMITS, |request| Box::pin(echo(request)), &open, async { _ = shutdown.await });
        let calling = async {
            let mut client = client(near, &Builder::new()).await;
            let (response, mut sending) = client.send_request(post(), false).unwrap();
            let response = response.await.unwrap();
            assert_eq!(open.get(), 1);
            drop(end);
            while client.clone().ready().await.is_ok() {
                tokio::task::yield_now().await;
            }
            sending.send_data("late".into(), true).unwrap();
            assert_eq!(read_body(response.into_body()).await, b"late");
            client
        };
        tokio::join!(serving, calling).0.unwrap();
    });
}

#[test]
fn an_unacknowledged_ping_closes_the_connection() {
    run(async {
        let (mut near, far) = duplex(1 << 16);
        let (keepalive_interval, keepalive_timeout) = (Some(Duration::from_millis(10)), Duration::from_secs(1));
        near.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).await.unwrap();
        let serving = server(far, Limits { keepalive_interval, keepalive_timeout, ..LIMITS }, echo);
        let (mut head, mut pings) = ([0; 9], 0);
        while near.read_exact(&mut head).await.is_ok() {
            let mut payload = vec![0; head[2].into()];
            near.read_exact(&mut payload).await.unwrap();
            pings += usize::from(head[3] == 6);
            if head[3] == 6 && pings <= 3 {
                near.write_all(&[&[0, 0, 8, 6, 1, 0, 0, 0, 0][..], &payload].concat()).await.unwrap();
            }
        }
        assert_eq!(pings, 4);
        assert!(matches!(serving.await.unwrap(), Err(Error::GoAway(Code::NoError, _))));
    });
}

#[test]
fn reading_pauses_until_the_peer_reads_responses() {
    run(async {
        let (near, far) = duplex(1 << 12);
        server(far, LIMITS, echo);
        let (mut hearing, mut writer) = tokio::io::split(near);
        let settings = [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0].repeat(50_000)].concat();
        let writer = spawn_local(async move { writer.write_all(&settings).await });
        // A hundred times the polls that completion would need.
        for _ in 0..10_000 {
            tokio::task::yield_now().await;
        }
        assert!(!writer.is_finished());
        hearing.read_exact(&mut vec![0; 9 * 50_000]).await.unwrap();
        writer.await.unwrap().unwrap();
    });
}

use std::{path::Path, process::Command};

use tokio::{net::TcpListener, task::spawn_blocking};

use super::*;

#[test]
#[ignore = "needs h2spec"]
fn all_of_h2spec_passes() {
    let installer = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/peers.sh");
    let peers = Command::new(installer).env("CONCLAVE_FIND_ONLY", "1").output().unwrap();
    assert!(peers.status.success(), "{}", String::from_utf8_lossy(&peers.stderr));
    let mut h2spec = Command::new(Path::new(String::from_utf8(peers.stdout).unwrap().trim()).join("h2spec"));
    run(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        h2spec.args(["--strict", "--timeout=20", &format!("--port={}", listener.local_addr().unwrap().port())]);
        spawn_local(async move {
            while let Ok((socket, _)) = listener.accept().await {
                socket.set_nodelay(true).unwrap();
                server(socket, Limits { streams: 100, ..LIMITS }, async |request: Request<Incoming>| {
                    Response::new(format!("{:?} bytes came", drain(request.into_body()).await))
                });
            }
        });
        let output = String::from_utf8(spawn_blocking(move || h2spec.output()).await.unwrap().unwrap().stdout).unwrap();
        assert!(output.contains("146 tests, 146 passed, 0 skipped, 0 failed"), "{output}");
    });
}

//! A client keeps its connection when its calls time out during a pause of the server.

use anyhow::{Context, Result};
use conclave_tests::{
    http2::{self, Connection, END_HEADERS, END_STREAM},
    process::{Kind, Options, Server},
};

#[test]
fn calls_cancelled_during_a_pause_do_not_close_the_connection() -> Result<()> {
    const CANCEL: [u8; 4] = 8_u32.to_be_bytes();
    for flag in ["--http2=own", "--http2=hyper"] {
        let server = Server::start(Kind::Conclave, &Options { flags: vec![flag.into()], ..Options::default() })?;
        let mut connection = Connection::open(server.client)?;
        connection.until(http2::SETTINGS)?;
        let call = |id| {
            let headers =
                http2::frame(http2::HEADERS, END_HEADERS, id, &http2::headers("/etcdserverpb.Maintenance/Status"));
            [headers, http2::frame(http2::DATA, END_STREAM, id, &[0; 5])].concat()
        };
        let cancelled = (1..1000).step_by(2).flat_map(|id| [call(id), http2::frame(http2::RST_STREAM, 0, id, &CANCEL)]);
        server.pause(true)?;
        connection.write(&cancelled.flatten().chain(call(1001)).collect::<Vec<_>>())?;
        server.pause(false)?;
        while connection.until(http2::DATA).context(flag)?.stream != 1001 {}
    }
    Ok(())
}

//! Encodes the records that the server sends.

use std::cmp::Ordering;

use conclave_state::znode::{Attached, Code, EventKind, Failed, OpResult, Zxid};

use super::{Connect, EVENT_XID, Opcode, Writer};

const PROTOCOL_VERSION: i32 = 0;
/// The connection state that every watch event reports.
const SYNC_CONNECTED: i32 = 3;

fn error_code(result: Result<(), Code>) -> i32 {
    result.map_or_else(|code| code as i32, |()| 0)
}

impl Writer<'_> {
    /// Writes the response to a handshake. Without a session, it tells the client that its session has expired.
    pub(crate) fn connected(&mut self, connect: &Connect, session: Option<Attached>) {
        // For a new session, the connection has already put a random password in `connect`.
        let (timeout_ms, id, password) = match session {
            Some(session) => (session.timeout_ms, session.session, &connect.password[..]),
            None => (0, 0, &[0; 16][..]),
        };
        self.frame(|out| {
            out.i32(PROTOCOL_VERSION).i32(timeout_ms.cast_signed()).i64(id).buffer(Some(password));
            let is_read_only = false;
            if connect.has_read_only_field { out.bool(is_read_only) } else { out }
        });
    }

    pub(crate) fn reply_header(&mut self, xid: i32, zxid: Zxid, result: Result<(), Code>) -> &mut Self {
        self.i32(xid).i64(zxid).i32(error_code(result))
    }

    pub(crate) fn event(&mut self, zxid: Zxid, kind: EventKind, path: &str) {
        self.frame(|out| out.reply_header(EVENT_XID, zxid, Ok(())).i32(kind as i32).i32(SYNC_CONNECTED).string(path));
    }

    pub(crate) fn write_result(&mut self, opcode: Opcode, result: &OpResult) -> &mut Self {
        match result {
            OpResult::Created { path, .. } if opcode == Opcode::Create => self.string(path),
            OpResult::Created { path, stat } => self.string(path).stat(stat),
            OpResult::DataSet(stat) | OpResult::AclSet(stat) => self.stat(stat),
            OpResult::Deleted | OpResult::Checked => self,
        }
    }

    /// Writes one result for each operation of a multi. If an operation failed, all results are error records: code 0
    /// for the earlier operations, its own code for the failed one, and `RuntimeInconsistency` for the later ones.
    pub(crate) fn multi_results(&mut self, types: &[Opcode], results: &Result<Vec<OpResult>, Failed>) -> &mut Self {
        for (index, &opcode) in types.iter().enumerate() {
            match results {
                Ok(results) => self.multi_item(opcode).write_result(opcode, &results[index]),
                Err(failed) => self.multi_error(match index.cmp(&failed.index) {
                    Ordering::Less => Ok(()),
                    Ordering::Equal => Err(failed.code),
                    Ordering::Greater => Err(Code::RuntimeInconsistency),
                }),
            };
        }
        self.multi_end()
    }

    /// Starts an operation or a successful result in a multi.
    ///
    /// Each item of a multi has a header of three fields: an opcode, a flag that ends the list, and an error code.
    pub fn multi_item(&mut self, opcode: Opcode) -> &mut Self {
        self.i32(opcode.number()).bool(false).i32(0)
    }

    /// Writes an error record, which has the code in its header and again as its body.
    pub(crate) fn multi_error(&mut self, result: Result<(), Code>) -> &mut Self {
        self.i32(Opcode::Error.number()).bool(false).i32(error_code(result)).i32(error_code(result))
    }

    /// Ends the operations or results of a multi.
    pub fn multi_end(&mut self) -> &mut Self {
        self.i32(-1).bool(true).i32(-1)
    }
}

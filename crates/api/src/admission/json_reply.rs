//! Encodes JSON replies within the memory budget. A list of all instances can take tens of megabytes.

use std::io;

use base64::{display::Base64Display, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_state::memory::{Budget, Charge, Exhausted, Pool, attach};
use serde::Serialize;
use serde_json::{Serializer, ser::Formatter};

use super::Admitted;
use crate::{Status, policy::budget::UNKNOWN_REPLY_BYTES};

/// The charge grows in steps, which keeps the budget's lock out of the encoder's loop.
const STEP_BYTES: usize = 32 << 10;

/// A buffer that stops growing when the memory for replies is exhausted.
pub struct JsonReply {
    bytes: Vec<u8>,
    charge: Charge,
    exhausted: Option<Exhausted>,
}

impl JsonReply {
    /// Runs `write` on this thread, and returns its output and the charge for it.
    ///
    /// # Errors
    /// Fails if the output does not fit the budget.
    pub fn build(memory: &Budget, write: impl FnOnce(&mut Self)) -> Result<(Bytes, Charge), Exhausted> {
        let mut reply = Self { bytes: Vec::new(), charge: memory.empty(Pool::Replies), exhausted: None };
        write(&mut reply);
        if let Some(exhausted) = reply.exhausted {
            return Err(exhausted);
        }
        reply.charge.set(reply.bytes.len());
        Ok((reply.bytes.into_boxed_slice().into(), reply.charge))
    }

    /// Appends a value, whose map keys must be strings. A byte string is written in base64.
    pub fn encode(&mut self, value: &impl Serialize) {
        let encoded = value.serialize(&mut Serializer::with_formatter(&mut *self, BytesAsBase64));
        debug_assert!(encoded.is_ok() || self.exhausted.is_some(), "{encoded:?}");
    }

    #[cold]
    fn grow(&mut self, additional: usize) -> io::Result<()> {
        let additional = additional.max(STEP_BYTES);
        if let Err(exhausted) = self.charge.grow_to(self.bytes.len() + additional) {
            self.exhausted = Some(exhausted);
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        self.bytes.reserve(additional);
        Ok(())
    }
}

impl io::Write for JsonReply {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        if self.bytes.len() + bytes.len() > self.charge.bytes() {
            self.grow(bytes.len())?;
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// If base64 were serialized as text, the encoder would search it for characters to escape, and it has none.
struct BytesAsBase64;

impl Formatter for BytesAsBase64 {
    fn write_byte_array<W: ?Sized + io::Write>(&mut self, writer: &mut W, bytes: &[u8]) -> io::Result<()> {
        write!(writer, "\"{}\"", Base64Display::new(bytes, &STANDARD))
    }
}

impl Admitted {
    /// Runs `write` on a reader thread, and again if it must wait for memory. The reply is charged until it is dropped.
    ///
    /// # Errors
    /// `ResourceExhausted` if the reply does not fit the budget in time.
    pub async fn json_reply(&self, write: impl Fn(&mut JsonReply) + Send + Sync + 'static) -> Result<Bytes, Status> {
        let (bytes, charge) = self
            .api
            .build_on_reader_pool(UNKNOWN_REPLY_BYTES, move |memory| Ok(JsonReply::build(memory, &write)?))
            .await?;
        Ok(attach(bytes, charge))
    }
}

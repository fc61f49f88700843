//! Sends a request that is already encoded. A call encodes its request once, and all its attempts share the bytes.

use std::marker::PhantomData;

use bytes::{BufMut, Bytes};
use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, EncodeBuf, Encoder},
};
use tonic_prost::ProstDecoder;

/// Takes the request as bytes, and decodes responses of type `R`.
pub(crate) struct EncodedRequestCodec<R>(pub(crate) PhantomData<R>);

impl<R: Message + Default + 'static> Codec for EncodedRequestCodec<R> {
    type Encode = Bytes;
    type Decode = R;
    type Encoder = CopyingEncoder;
    type Decoder = ProstDecoder<R>;

    fn encoder(&mut self) -> CopyingEncoder {
        CopyingEncoder
    }

    fn decoder(&mut self) -> ProstDecoder<R> {
        ProstDecoder::new(BufferSettings::default())
    }
}

pub(crate) struct CopyingEncoder;

impl Encoder for CopyingEncoder {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, request: Bytes, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        out.put_slice(&request);
        Ok(())
    }
}

//! Decodes the requests of `conclave.v1.Registry`, for its handlers and for the audit log.

use bytes::Bytes;
use conclave_registry::{Instance, InstanceKey, RegistryError};
use conclave_state::error::Code;
use conclave_wire::conclave::v1 as pb;
use prost::Message;

use super::{codec, method::Method, status::Status};

/// Twice the largest instance. It also bounds the memory of the decoded request.
const MAX_REQUEST_BYTES: usize = 64 << 10;

impl From<RegistryError> for Status {
    fn from(error: RegistryError) -> Self {
        match error {
            RegistryError::Store(error) => error.into(),
            error => Self::with(error.code(), format!("conclave: {error}")),
        }
    }
}

pub(crate) fn decode<M: Message + Default>(message: Bytes) -> Result<M, Status> {
    if message.len() > MAX_REQUEST_BYTES {
        return Err(Status::new(Code::InvalidArgument, "conclave: a registry request is limited to 64 KiB"));
    }
    codec::decode(message)
}

/// The instance that a request changes. All requests but a registration start with the same three fields.
pub(crate) fn instance_of(method: Method, message: Bytes) -> Result<InstanceKey, Status> {
    if method == Method::RegistryRegister {
        let instance = decode::<pb::RegisterRequest>(message)?.instance.unwrap_or_default();
        return Ok(Instance::try_from(instance)?.key());
    }
    let named: pb::DeregisterRequest = decode(message)?;
    Ok(InstanceKey::parse(&named.service, &named.id, &named.node)?)
}

//! `grpc.reflection`: describes the API to tools such as grpcurl. It reveals only the compiled-in `.proto` files.

use std::{collections::BTreeSet, sync::LazyLock};

use conclave_state::error::Code;
use conclave_wire::{
    DESCRIPTORS,
    grpc::reflection::v1::{
        ErrorResponse, ExtensionNumberResponse, FileDescriptorResponse, ListServiceResponse, ServerReflectionRequest,
        ServerReflectionResponse, ServiceResponse, server_reflection_request::MessageRequest,
        server_reflection_response::MessageResponse,
    },
};
use prost_reflect::{DescriptorPool, FileDescriptor};

use crate::{
    Method,
    pipeline::{
        codec,
        status::Status,
        streams::{Outgoing, Requests},
    },
};

/// Responses repeat their request, and the caller is not authenticated.
const MAX_REQUEST_BYTES: usize = 4_096;

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build script wrote valid descriptors"));

pub(crate) async fn serve(mut messages: Requests, out: &Outgoing) -> Result<(), Status> {
    while let Some(message) = messages.next().await? {
        if message.len() > MAX_REQUEST_BYTES {
            return Err(Status::new(Code::InvalidArgument, "conclave: a reflection request is limited to 4096 bytes"));
        }

        let request: ServerReflectionRequest = codec::decode_streamed(message)?;
        let response = request.message_request.as_ref().and_then(respond).unwrap_or_else(|| {
            let error_message = "no such file, symbol or extension".to_owned();
            MessageResponse::ErrorResponse(ErrorResponse { error_code: Code::NotFound as i32, error_message })
        });
        let valid_host = request.host.clone();
        let message_response = Some(response);
        out.send(codec::encode(&ServerReflectionResponse {
            valid_host,
            original_request: Some(request),
            message_response,
        }))
        .await;
    }
    Ok(())
}

fn respond(request: &MessageRequest) -> Option<MessageResponse> {
    match request {
        MessageRequest::ListServices(_) => {
            let names: BTreeSet<_> = Method::ALL.iter().map(|method| method.service()).collect();
            let service = names.into_iter().map(|name| ServiceResponse { name: name.to_owned() }).collect();
            Some(MessageResponse::ListServicesResponse(ListServiceResponse { service }))
        }
        MessageRequest::FileByFilename(name) => POOL.get_file_by_name(name).map(with_imports),
        MessageRequest::FileContainingSymbol(symbol) => {
            // A method or a field is in the file of its parent.
            file_of(symbol).or_else(|| file_of(symbol.rsplit_once('.')?.0)).map(with_imports)
        }
        MessageRequest::AllExtensionNumbersOfType(name) => POOL.get_message_by_name(name).map(|_| {
            let none = ExtensionNumberResponse { base_type_name: name.clone(), extension_number: Vec::new() };
            MessageResponse::AllExtensionNumbersResponse(none)
        }),
        MessageRequest::FileContainingExtension(_) => None,
    }
}

fn file_of(symbol: &str) -> Option<FileDescriptor> {
    POOL.get_service_by_name(symbol)
        .map(|service| service.parent_file())
        .or_else(|| Some(POOL.get_message_by_name(symbol)?.parent_file()))
        .or_else(|| Some(POOL.get_enum_by_name(symbol)?.parent_file()))
}

fn with_imports(file: FileDescriptor) -> MessageResponse {
    let mut pending = vec![file];
    let mut seen = BTreeSet::new();
    let mut file_descriptor_proto = Vec::new();
    while let Some(file) = pending.pop() {
        if seen.insert(file.name().to_owned()) {
            file_descriptor_proto.push(file.encode_to_vec().into());
            pending.extend(file.dependencies());
        }
    }
    MessageResponse::FileDescriptorResponse(FileDescriptorResponse { file_descriptor_proto })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use prost::Message;
    use prost_reflect::prost_types::FileDescriptorProto;

    use super::*;

    #[test]
    fn every_method_is_described_with_its_imports() {
        for method in Method::ALL {
            let symbol = MessageRequest::FileContainingSymbol(format!("{}.{}", method.service(), method.name()));
            let Some(MessageResponse::FileDescriptorResponse(found)) = respond(&symbol) else { panic!("{symbol:?}") };
            let files = found.file_descriptor_proto.into_iter().map(|file| FileDescriptorProto::decode(file).unwrap());
            let mut pool = DescriptorPool::new();
            pool.add_file_descriptor_protos(files).unwrap();
            assert!(pool.get_service_by_name(method.service()).is_some(), "{symbol:?}");
        }
        assert_eq!(respond(&MessageRequest::FileContainingSymbol("conclave.v1.Missing".into())), None);
    }
}

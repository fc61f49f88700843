//! `conclave.v1.Registry`: authorizes calls and passes them to `conclave-registry`.

use bytes::Bytes;
use conclave_registry::{AbsentInstances, Health, Instance, Write, check_service_name, service_prefix};
use conclave_state::{
    mvcc::ReadView,
    state::{Request, prefix_end},
};
use conclave_storage::types::Revision;
use conclave_wire::{conclave::v1 as pb, etcdserverpb::PutRequest};
use prost::Message;

use crate::{
    Api, Method,
    admission::{Principal, Refusal, Registration, RegistrationKind},
    pipeline::{codec, metadata::Metadata, note, registry_request::decode, status::Status},
    policy::authz::Consistency,
};

const MAX_PAGE_ITEMS: usize = 1_000;
const MAX_PAGE_BYTES: usize = 1 << 20;

/// Decodes and validates the request of a method that changes an instance.
fn parse_write(method: Method, message: Bytes) -> Result<Write, Status> {
    let write = match method {
        Method::RegistryRegister => Write::try_from(decode::<pb::RegisterRequest>(message)?),
        Method::RegistryDeregister => Write::try_from(decode::<pb::DeregisterRequest>(message)?),
        Method::RegistrySetCheck => Write::try_from(decode::<pb::SetCheckRequest>(message)?),
        Method::RegistrySetMaintenance => Write::try_from(decode::<pb::SetMaintenanceRequest>(message)?),
        Method::RegistryAddCheck => Write::try_from(decode::<pb::AddCheckRequest>(message)?),
        Method::RegistryRemoveCheck => Write::try_from(decode::<pb::RemoveCheckRequest>(message)?),
        other => return Err(Status::not_built(other.name())),
    };
    Ok(write?)
}

pub(crate) async fn call(api: &Api, method: Method, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    match method {
        Method::RegistryListServices => list_services(api, decode(message)?, &metadata).await,
        Method::RegistryListInstances => list_instances(api, decode(message)?, &metadata).await,
        Method::RegistryReportAbsence => report_absence(api, message, metadata).await,
        // The front end that makes a nested call records its own refusals.
        Method::RegistryRegister | Method::RegistryAddCheck if !metadata.is_nested => {
            register(api, method, message, metadata).await
        }
        _ => write(api, method, message, metadata).await,
    }
}

/// Like [`write`], and keeps track of refusals.
async fn register(api: &Api, method: Method, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let origin = metadata.origin();
    let registration = registration_in(method, message.clone());
    let outcome = write(api, method, message, metadata).await;
    match &outcome {
        Ok(_) => api.admission.refusals.forget(registration),
        Err(status) => api.record_refusal(Refusal::new(registration, status.code.into(), &status.text), origin),
    }
    outcome
}

fn registration_in(method: Method, message: Bytes) -> Registration {
    if method == Method::RegistryAddCheck {
        let request: pb::AddCheckRequest = decode(message).unwrap_or_default();
        let id = request.check.unwrap_or_default().id;
        return Registration { kind: RegistrationKind::Check, service: request.service, id, node: request.node };
    }
    let request: pb::RegisterRequest = decode(message).unwrap_or_default();
    let given = request.instance.unwrap_or_default();
    // The registry derives a missing ID.
    let id = Instance::try_from(given.clone()).map_or(given.id, |instance| instance.id.into());
    Registration { kind: RegistrationKind::Instance, service: given.service, id, node: given.node }
}

async fn write(api: &Api, method: Method, message: Bytes, mut metadata: Metadata) -> Result<Bytes, Status> {
    let _in_flight = metadata.admit_write(api, message.len())?;
    // Another front end, such as Consul's, passes its change already parsed.
    let write = match metadata.registry_write.take() {
        Some(write) => *write,
        None => parse_write(method, message)?,
    };

    // Changing an instance needs the permission to write below its service's prefix.
    let endpoints = PutRequest { key: service_prefix(&write.key.service), ..Default::default() };
    let permission = Request::PutBelow(&endpoints);
    // A write takes several steps. Identify the caller once, and let the registry recheck the permission as it reads.
    let metadata = api.permit_and_remember(metadata, &permission).await?;
    let authorize = |view: &ReadView| api.authorize_in_view(view, &metadata, &permission).map(drop);

    let client = note::sender(metadata.origin(), metadata.caller.as_ref());
    let revision = api.registry.write(&api.handle, &write, Some(&client), &authorize).await?;
    // A DNS query to this member then sees the write, unless the catalog merges it with other changes of a large service.
    // The write has succeeded even if this wait fails.
    let _ = api.registry.catalog_at(revision).await;
    Ok(codec::encode(&pb::RegistryResponse { header: Some(api.header(revision, api.handle.status().term)) }))
}

async fn report_absence(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let _in_flight = metadata.admit_write(api, message.len())?;
    let request: pb::ReportAbsenceRequest = decode(message)?;

    // A user who may write the record may say why it is missing.
    let record = PutRequest { key: request.key.clone(), ..Default::default() };
    let permission = Request::Put(&record);
    let metadata = api.permit_and_remember(metadata, &permission).await?;
    let authorize = |view: &ReadView| api.authorize_in_view(view, &metadata, &permission).map(drop);

    let (revision, maintenance) = api.registry.report_absence(&api.handle, &request, &authorize).await?;
    let header = Some(api.header(revision, api.handle.status().term));
    Ok(codec::encode(&pb::ReportAbsenceResponse { header, maintenance_reason: maintenance.map(String::from) }))
}

fn page_size(limit: u32) -> usize {
    usize::try_from(limit).ok().filter(|limit| (1..MAX_PAGE_ITEMS).contains(limit)).unwrap_or(MAX_PAGE_ITEMS)
}

fn reader(api: &Api, view: &ReadView, metadata: &Metadata) -> Result<Principal, Status> {
    Ok(match api.authorize_in_view(view, metadata, &Request::AnyUser)? {
        // Nothing is listed if the user was deleted or has a new password.
        Some(caller) => Principal::load(view, caller).unwrap_or_else(Principal::nobody),
        // Authentication is disabled.
        None => Principal::UNRESTRICTED,
    })
}

async fn list_services(api: &Api, request: pb::ListServicesRequest, metadata: &Metadata) -> Result<Bytes, Status> {
    let view = api.permit_read(metadata, Consistency::serializable_if(request.serializable), &Request::AnyUser).await?;
    let reader = reader(api, &view, metadata)?;

    let catalog = api.registry.catalog_at(view.position.revision).await?;
    let header = Some(api.header(Revision(catalog.revision()), api.handle.status().term));

    // A page token is the name of the page's first service.
    let all = AbsentInstances::of_all(&view, catalog).join(catalog.services());
    let readable =
        all.into_iter().filter(|service| *service.name() >= *request.page_token && reader.may_read(service.name()));
    let mut rest = readable.filter_map(|service| reader.visible_part(service));
    let services = rest.by_ref().take(page_size(request.limit)).map(|service| pb::ServiceSummary {
        name: service.name().to_owned(),
        passing: service.count(Health::Passing),
        warning: service.count(Health::Warning),
        critical: service.count(Health::Critical),
        maintenance: service.count(Health::Maintenance),
        starting: service.starting(),
    });
    let services = services.collect();
    let next_page_token = rest.next().map(|service| service.name().to_owned()).unwrap_or_default();
    Ok(codec::encode(&pb::ListServicesResponse { header, services, next_page_token }))
}

async fn list_instances(
    api: &Api,
    mut request: pb::ListInstancesRequest,
    metadata: &Metadata,
) -> Result<Bytes, Status> {
    check_service_name(&request.service)?;
    request.tags.iter_mut().for_each(|tag| tag.make_ascii_lowercase());
    request.tags.sort_unstable();
    request.tags.dedup();

    let key = service_prefix(&request.service);
    let permission = Request::Range { key: &key, range_end: &prefix_end(&key) };
    let consistency = Consistency::serializable_if(request.serializable);
    let view = api.permit_read(metadata, consistency, &permission).await?;
    let reader = reader(api, &view, metadata)?;
    if request.absent_only && !AbsentInstances::are_reported(&view, &request.service) {
        let header = Some(api.header(view.position.revision, api.handle.status().term));
        return Ok(codec::encode(&pb::ListInstancesResponse { header, ..Default::default() }));
    }

    let catalog = api.registry.catalog_at(view.position.revision).await?;
    let header = Some(api.header(Revision(catalog.revision()), api.handle.status().term));

    // Instances are sorted by the suffix of their key, and a page token is the suffix of the page's first instance.
    let mut service = catalog.service(&request.service).filter(|_| !request.absent_only);
    if !request.healthy_only {
        service = AbsentInstances::of(&view, catalog, &request.service).join(service).pop();
    }
    let service = service.and_then(|service| reader.visible_part(service));
    let all = service.as_ref().map_or(&[][..], |service| service.instances());
    let rest = all[all.partition_point(|instance| *instance.suffix < *request.page_token)..].iter();
    let rest = rest.filter(|instance| !request.healthy_only || instance.health().is_healthy());

    let mut response = pb::ListInstancesResponse { header, ..Default::default() };
    let mut page_bytes = 0;
    for instance in rest.filter(|instance| request.tags.iter().all(|tag| instance.has_tag(tag))) {
        if response.instances.len() == page_size(request.limit) || page_bytes >= MAX_PAGE_BYTES {
            response.next_page_token = instance.suffix.to_string();
            break;
        }
        // Include the heartbeat texts that this member has received but not stored yet.
        let instance = pb::ServiceInstance::from(&*api.registry.with_latest_outputs(instance));
        page_bytes += instance.encoded_len();
        response.instances.push(instance);
    }
    Ok(codec::encode(&response))
}

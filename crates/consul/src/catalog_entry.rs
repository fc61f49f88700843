//! Parses the bodies of `catalog/register` and `catalog/deregister`.

use std::collections::BTreeMap;

use conclave_api::Status;
use conclave_registry::{Check, ConsulFields, Instance, TaggedAddress};
use conclave_wire::conclave::v1 as pb;
use serde_json::{Map, Value};

use crate::{
    fields::{Fields, is_blank},
    params::check_datacenter,
    registration,
    reply::Error,
};

/// Bounds the writes that one request causes, because each check may need a write of its own.
const MAX_CHECKS_PER_REQUEST: usize = 128;

pub(crate) struct Registration {
    pub(crate) node_name: String,
    /// `None` if the request has no address.
    pub(crate) node: Option<Instance>,
    pub(crate) skip_node_update: bool,
    /// Parsed later by `take_instance`, because its default address may be that of a stored node.
    service: Fields,
    /// Each check with the ID of its instance, which is empty for the node.
    pub(crate) checks: Vec<(String, Check)>,
}

impl Registration {
    pub(crate) fn parse(body: &[u8], datacenter: &str) -> Result<Self, Error> {
        let (mut fields, node_name) = parse_common(body, datacenter)?;
        let checks = registration::take_checks(&mut fields)?;
        if checks.len() > MAX_CHECKS_PER_REQUEST {
            return Err(Error::invalid(format!("a request may have at most {MAX_CHECKS_PER_REQUEST} checks")));
        }

        let parsed = Self {
            node: parse_node(&mut fields, &node_name)?,
            skip_node_update: fields.take("SkipNodeUpdate")?,
            // On this route, the Go client sends zeros if no weights are set.
            service: fields.take::<Fields>("Service")?.without_blank("Weights"),
            checks: checks.into_iter().map(|fields| parse_check(fields, &node_name)).collect::<Result<_, _>>()?,
            node_name,
        };
        fields.ignore(&["Locality"]);
        fields.finish("a catalog registration").map(|()| parsed)
    }

    /// Parses the request's instance, if it has one. Its default address is that of `node`.
    pub(crate) fn take_instance(&mut self, node: Option<&Instance>) -> Result<Option<Instance>, Error> {
        let mut fields = std::mem::take(&mut self.service);
        if fields.is_blank() {
            return Ok(None);
        }
        let name = fields.required("Service", Error::internal("Must provide service name with ID"))?;
        let node_address = node.map(|node| node.host.to_string()).unwrap_or_default();
        registration::service(fields, name, &self.node_name, &node_address).map(Some)
    }
}

/// Without either ID, it removes the node and all of its instances.
pub(crate) struct Deregistration {
    pub(crate) node: String,
    pub(crate) service_id: String,
    pub(crate) check_id: String,
}

impl Deregistration {
    pub(crate) fn parse(body: &[u8], datacenter: &str) -> Result<Self, Error> {
        let (mut fields, node) = parse_common(body, datacenter)?;
        let parsed = Self { node, service_id: fields.take("ServiceID")?, check_id: fields.take("CheckID")? };
        fields.ignore(&["Address"]);
        fields.finish("a catalog deregistration").map(|()| parsed)
    }
}

/// Returns the remaining fields and the name of the node.
fn parse_common(body: &[u8], datacenter: &str) -> Result<(Fields, String), Error> {
    let mut fields = Fields::parse(body)?;
    check_datacenter(&fields.take::<String>("Datacenter")?, datacenter)?;
    fields.ignore(&["WriteRequest", "Token"]);
    let node = fields.required("Node", Error::internal("Must provide node"))?;
    Ok((fields, node))
}

/// Builds the node's record, or returns `None` if the request has no address.
fn parse_node(fields: &mut Fields, name: &str) -> Result<Option<Instance>, Error> {
    let address: String = fields.take("Address")?;
    let meta = fields.take_map("NodeMeta")?;
    let tagged = fields.take::<BTreeMap<Box<str>, Box<str>>>("TaggedAddresses")?.into_iter();
    let consul = ConsulFields {
        // Set only if the address is more than a host, such as a URL, so that replies can repeat it.
        address: registration::address_unless_host(&address),
        tagged_addresses: tagged.map(|(tag, address)| TaggedAddress { tag, address, port: 0 }).collect(),
        node_id: fields.take("ID")?,
        ..ConsulFields::default()
    };
    if address.is_empty() {
        return Ok(None);
    }

    let mut node = registration::node(name, &address, meta)?;
    node.consul = Some(consul.into());
    Ok(Some(node))
}

/// Returns a check with the ID of its instance, which is empty for a check of the node.
///
/// As in Consul, no member runs a check that is registered on this route. Its definition is for an external monitor.
fn parse_check(mut fields: Fields, node: &str) -> Result<(String, Check), Error> {
    let own_node = fields.text_or("Node", node)?;
    if !own_node.eq_ignore_ascii_case(node) {
        return Err(Error::internal(format!("check node {own_node:?} does not match node {node:?}")));
    }
    let name: String = fields.take("Name")?;
    let status = registration::status(&fields.text_or("Status", "critical")?);
    let given = pb::InstanceCheck {
        id: registration::check_id(&mut fields, &name)?,
        name,
        notes: fields.take("Notes")?,
        output: fields.take("Output")?,
        status: pb::Health::from(status.ok_or_else(|| Error::invalid("Bad check status"))?).into(),
        ..Default::default()
    };
    if given.id.is_empty() {
        return Err(Error::internal("Missing check name"));
    }

    let mut definition: Map<String, Value> = fields.take("Definition")?;
    definition.retain(|_, value| !is_blank(value) && *value != "0s");
    let definition = if definition.is_empty() { String::new() } else { Value::Object(definition).to_string() };
    let service_id = fields.take("ServiceID")?;
    fields.ignore(&["ServiceName", "ServiceTags", "Type", "Interval", "Timeout", "CreateIndex", "ModifyIndex"]);
    fields.finish("a check")?;
    Ok((service_id, Check::reported(&given, &definition).map_err(Status::from)?))
}

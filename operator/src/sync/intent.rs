//! Reads what a Service's annotations ask for.

use std::net::{IpAddr, SocketAddr};

use conclave_client::Record;
use k8s_openapi::{
    api::core::v1::{Service, ServicePort},
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;

use super::state::Facts;

const IMPORT: &str = "conclave.dev/import";
const IMPORT_TAG: &str = "conclave.dev/import-tag";
const IMPORT_PORTS: &str = "conclave.dev/import-ports";
const EXPORT: &str = "conclave.dev/export";
const PORT: &str = "conclave.dev/port";
const EXPORT_ADDRESS: &str = "conclave.dev/export-address";
const EXPORT_METADATA: &str = "conclave.dev/export-metadata";

/// `None` if the Service asks for nothing. An error describes a mistake in its annotations.
pub(super) type Intent<T> = Option<Result<T, String>>;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Intents {
    /// `None` if the Service does not exist.
    pub(super) uid: Option<String>,
    pub(super) import: Intent<Import>,
    pub(super) export: Intent<Export>,
    pub(super) has_selector: bool,
    pub(super) facts: Facts,
    /// The name of a traffic policy that is `Local`.
    pub(super) local_policy: Option<&'static str>,
    /// The load balancer's addresses, with the port 0.
    pub(super) load_balancer: Vec<String>,
    /// The number and name of each port.
    ports: Vec<(i32, String)>,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Import {
    pub(super) name: String,
    pub(super) tag: Option<String>,
    /// The port that reaches each instance at the port that it registered.
    pub(super) port: Port,
    /// Each reaches the instances' hosts at this number.
    pub(super) further_ports: Vec<(Port, u16)>,
    /// The UID of the Service, which owns the slices.
    pub(super) owner: String,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Export {
    pub(super) name: String,
    pub(super) port_name: String,
    pub(super) addresses: Addresses,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Addresses {
    Pods { with_zones: bool },
    LoadBalancer(Vec<String>),
}

/// What a port of a Service and the port of its slices have in common.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: Option<String>,
    pub(super) app_protocol: Option<String>,
}

impl Port {
    fn of(port: &ServicePort) -> Self {
        let ServicePort { name, protocol, app_protocol, .. } = port.clone();
        Self { name: name.unwrap_or_default(), protocol, app_protocol }
    }
}

impl Import {
    /// Returns the ports of a slice whose instances registered the port `registered`.
    pub(super) fn ports(&self, registered: u16) -> Vec<(Port, u16)> {
        [(self.port.clone(), registered)].into_iter().chain(self.further_ports.iter().cloned()).collect()
    }
}

impl Intents {
    /// Removes the addresses that the Service's load balancer no longer has. They may belong to another one by now.
    pub(super) fn drop_released(&self, addresses: &mut Addresses) {
        let Addresses::LoadBalancer(addresses) = addresses else { return };
        addresses.retain(|address| {
            address.rsplit_once(':').is_some_and(|(host, _)| self.load_balancer.contains(&format!("{host}:0")))
        });
    }

    pub(super) fn of(service: &Service) -> Self {
        // The garbage collector may be deleting the Service's slices, which must not be written again.
        if service.metadata.deletion_timestamp.is_some() {
            return Self::default();
        }
        let spec = service.spec.as_ref();
        Self {
            uid: service.uid(),
            import: annotation(service, IMPORT).map(|name| import(service, name)),
            export: annotation(service, EXPORT).map(|name| export(service, name)),
            has_selector: spec.and_then(|spec| spec.selector.as_ref()).is_some_and(|selector| !selector.is_empty()),
            facts: Facts::of(service),
            local_policy: local_policy(service),
            load_balancer: load_balancer_addresses(service, 0),
            ports: ports(service).iter().map(|port| (port.port, port.name.clone().unwrap_or_default())).collect(),
        }
    }

    /// Updates the name of a port of `former`. A sole port needs no name, but must get one when a second is added.
    pub(super) fn follow_rename(&self, former: &Self, port_name: &mut String) {
        let number = former.ports.iter().find(|(_, name)| name == port_name).map(|(number, _)| *number);
        let renamed = self.ports.iter().find(|(found, _)| Some(*found) == number);
        if let Some((_, name)) = renamed.filter(|_| self.ports.iter().all(|(_, name)| name != port_name)) {
            port_name.clone_from(name);
        }
    }
}

fn annotation<'s>(service: &'s Service, key: &str) -> Option<&'s str> {
    service.annotations().get(key).map(String::as_str)
}

fn service_type(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.type_.as_deref()
}

fn import(service: &Service, name: &str) -> Result<Import, String> {
    let name = service_name(IMPORT, name)?;
    refuse_circle(service)?;
    let tag = annotation(service, IMPORT_TAG).map(tag).transpose()?;

    let further = further_ports(service)?;
    let port = chosen_port(service, &further)?;
    if further.contains(&port) {
        return Err(format!(
            "{IMPORT_PORTS} must list only further ports, and not {}, which reaches the port that each instance \
             registered",
            port.port
        ));
    }

    let further_ports = further.into_iter().map(with_target).collect::<Result<_, _>>()?;
    Ok(Import { name, tag, port: Port::of(port), further_ports, owner: service.uid().unwrap_or_default() })
}

fn tag(text: &str) -> Result<String, String> {
    match text.trim() {
        tag if tag.is_empty() || tag.contains(',') => Err(format!("{IMPORT_TAG} must be one tag, not {text:?}")),
        tag => Ok(tag.to_owned()),
    }
}

/// Returns the listed ports in the Service's order, each once.
fn further_ports(service: &Service) -> Result<Vec<&ServicePort>, String> {
    let choices = annotation(service, IMPORT_PORTS).into_iter().flat_map(|list| list.split(',')).map(str::trim);
    let listed = choices.map(|choice| {
        find_port(service, choice).ok_or_else(|| {
            format!("{IMPORT_PORTS} must list names or numbers of the Service's ports, with commas, not {choice:?}")
        })
    });
    let listed = listed.collect::<Result<Vec<_>, _>>()?;
    Ok(ports(service).iter().filter(|port| listed.contains(port)).collect())
}

fn with_target(port: &ServicePort) -> Result<(Port, u16), String> {
    let number = match &port.target_port {
        None => port.port,
        Some(IntOrString::Int(number)) => *number,
        Some(IntOrString::String(name)) => {
            return Err(format!("{IMPORT_PORTS} needs a number as the targetPort of {}, not {name:?}", port.port));
        }
    };
    let number = number.try_into().map_err(|_| format!("the targetPort {number} is not a port number"))?;
    Ok((Port::of(port), number))
}

fn local_policy(service: &Service) -> Option<&'static str> {
    let spec = service.spec.as_ref()?;
    let policies = [
        ("externalTrafficPolicy", &spec.external_traffic_policy),
        ("internalTrafficPolicy", &spec.internal_traffic_policy),
    ];
    policies.into_iter().find(|(_, policy)| policy.as_deref() == Some("Local")).map(|(name, _)| name)
}

fn export(service: &Service, name: &str) -> Result<Export, String> {
    let name = service_name(EXPORT, name)?;
    refuse_circle(service)?;
    let port = chosen_port(service, &[])?;
    let with_zones = match annotation(service, EXPORT_METADATA) {
        None | Some("false") => false,
        Some("true") => true,
        Some(other) => return Err(format!("{EXPORT_METADATA} must be \"true\" or \"false\", not {other:?}")),
    };

    let addresses = match annotation(service, EXPORT_ADDRESS) {
        None | Some("pods") => Addresses::Pods { with_zones },
        Some("load-balancer") if service_type(service) != Some("LoadBalancer") => {
            return Err(format!("{EXPORT_ADDRESS}: load-balancer needs a Service of the type LoadBalancer"));
        }
        Some("load-balancer") => Addresses::LoadBalancer(load_balancer_addresses(service, port.port)),
        Some(other) => return Err(format!("{EXPORT_ADDRESS} must be pods or load-balancer, not {other:?}")),
    };
    Ok(Export { name, port_name: port.name.clone().unwrap_or_default(), addresses })
}

/// This is a mistake of both directions, because the one that was valid before continues.
fn refuse_circle(service: &Service) -> Result<(), String> {
    match (annotation(service, IMPORT), annotation(service, EXPORT), annotation(service, EXPORT_ADDRESS)) {
        (Some(name), Some(exported), Some("load-balancer")) if name == exported => Err(format!(
            "{EXPORT_ADDRESS}: load-balancer would send requests in a circle, as the Service imports {name}"
        )),
        _ => Ok(()),
    }
}

fn service_name(key: &str, name: &str) -> Result<String, String> {
    match Record::new("host:1").validate(name) {
        Ok(None) => Ok(name.to_owned()),
        _ => Err(format!(
            "{key} must be a service name of at most 128 letters, digits, '-', '_' and '.' that starts with a \
             letter or digit, not {name:?}"
        )),
    }
}

fn ports(service: &Service) -> &[ServicePort] {
    service.spec.as_ref().and_then(|spec| spec.ports.as_deref()).unwrap_or_default()
}

fn find_port<'s>(service: &'s Service, choice: &str) -> Option<&'s ServicePort> {
    ports(service).iter().find(|port| port.name.as_deref() == Some(choice) || choice.parse() == Ok(port.port))
}

/// If only one port is not among `further`, it needs no annotation.
fn chosen_port<'s>(service: &'s Service, further: &[&ServicePort]) -> Result<&'s ServicePort, String> {
    if service_type(service) == Some("ExternalName") {
        return Err("a Service of the type ExternalName has no endpoints to import or export".to_owned());
    }

    if ports(service).is_empty() {
        return Err("the Service needs a port".to_owned());
    }

    let others: Vec<_> = ports(service).iter().filter(|port| !further.contains(port)).collect();
    match (annotation(service, PORT), others.as_slice()) {
        (None, []) => Err(format!("{IMPORT_PORTS} must leave out the port that the instances registered")),
        (None, [port]) => Ok(port),
        (None, _) => Err(format!("the Service has several ports; choose one with {PORT}")),
        (Some(choice), _) => find_port(service, choice)
            .ok_or_else(|| format!("{PORT} must be the name or number of a port of the Service, not {choice:?}")),
    }
}

fn load_balancer_addresses(service: &Service, port: i32) -> Vec<String> {
    let points = service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
    let addresses = points.into_iter().flatten().filter_map(|point| {
        match point.ip.as_ref().and_then(|ip| ip.parse::<IpAddr>().ok()) {
            Some(ip) => Some(SocketAddr::new(ip, port.try_into().ok()?).to_string()),
            None => Some(format!("{}:{port}", point.hostname.as_ref()?)),
        }
    });
    addresses.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn intents(annotations: Value) -> Intents {
        let service = json!({
            "metadata": {"name": "web", "uid": "1", "annotations": annotations},
            "spec": {"type": "LoadBalancer", "ports": [{"name": "http", "port": 80}, {"name": "admin", "port": 81}]},
            "status": {"loadBalancer": {"ingress": [{"ip": "2001:db8::1"}, {"hostname": "lb.example"}]}},
        });
        Intents::of(&serde_json::from_value(service).expect("the Service is valid"))
    }

    #[test]
    fn a_port_is_chosen_by_name_or_number() {
        for choice in ["admin", "81"] {
            let import = intents(json!({IMPORT: "web", PORT: choice})).import;
            assert_eq!(import.map(|import| import.map(|import| import.port.name)), Some(Ok("admin".to_owned())));
        }
    }

    #[test]
    fn a_mistake_in_a_tag_or_in_further_ports_names_its_cause() {
        for (annotations, cause) in [
            (json!({IMPORT: "web", PORT: "80", IMPORT_TAG: " "}), "one tag"),
            (json!({IMPORT: "web", PORT: "80", IMPORT_TAG: "a,b"}), "one tag"),
            (json!({IMPORT: "web", IMPORT_PORTS: "admin,82"}), "\"82\""),
            (json!({IMPORT: "web", IMPORT_PORTS: "admin, 80"}), "leave out"),
            (json!({IMPORT: "web", PORT: "admin", IMPORT_PORTS: "81"}), "only further ports"),
        ] {
            let import = intents(annotations).import;
            assert!(matches!(&import, Some(Err(mistake)) if mistake.contains(cause)), "{import:?}");
        }
    }

    #[test]
    fn a_load_balancer_is_exported_with_the_port_of_the_service() {
        let export = intents(json!({EXPORT: "web", PORT: "http", EXPORT_ADDRESS: "load-balancer"})).export;
        let expected = Addresses::LoadBalancer(vec!["[2001:db8::1]:80".to_owned(), "lb.example:80".to_owned()]);
        assert_eq!(export.map(|export| export.map(|export| export.addresses)), Some(Ok(expected)));
    }

    #[test]
    fn a_mistake_names_its_cause() {
        for (annotations, cause) in [
            (json!({EXPORT: "", PORT: "80"}), "service name"),
            (json!({EXPORT: "a/b", PORT: "80"}), "service name"),
            (json!({EXPORT: "web"}), "several ports"),
            (json!({EXPORT: "web", PORT: "82"}), "\"82\""),
            (json!({EXPORT: "web", PORT: "80", EXPORT_METADATA: "yes"}), "\"yes\""),
            (json!({EXPORT: "web", PORT: "80", EXPORT_ADDRESS: "nodes"}), "\"nodes\""),
            (json!({EXPORT: "web", IMPORT: "web", PORT: "80", EXPORT_ADDRESS: "load-balancer"}), "circle"),
        ] {
            let export = intents(annotations).export;
            assert!(matches!(&export, Some(Err(mistake)) if mistake.contains(cause)), "{export:?}");
        }
    }
}

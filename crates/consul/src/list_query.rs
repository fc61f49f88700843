//! Answers the queries that span services: the lists of services, nodes and checks.

use conclave_api::Principal;
use conclave_registry::{Catalog, Health, UUID_BYTES, consul_records::Topic};

use crate::{
    Consul,
    listing::{Criteria, List, Listing},
    params::Params,
    reply::Reply,
    reply_filter::ReplyFilter,
};

/// Everything that a list's reply depends on.
#[derive(PartialEq, Eq, Hash)]
pub(crate) struct Question {
    list: List,
    argument: String,
    criteria: Criteria,
    expression: String,
    catalog_index: i64,
    members_index: Option<i64>,
    /// The user and the revision of its permissions, unless it may see everything.
    limited_user: Option<(String, u64)>,
}

impl Consul {
    /// `argument` is the node or the check state, if the route has one.
    pub(crate) async fn query_list(
        &self,
        list: List,
        argument: String,
        params: &Params,
        mut principal: Principal,
    ) -> Reply {
        let filter = ReplyFilter::parse(&params.expression)?;
        let query = self.start_catalog_query(params).await?;
        let catalog = query.catalog;

        let node = single_node(catalog, list, &argument);
        let awaited = topic(list, &argument, node.as_deref(), &principal);
        // A list of the whole catalog is built again only as often as the large services in it are.
        let is_paced = node.is_none() && query.seen_index > 0;
        let is_held = is_paced && catalog.all_held_until(query.seen_index).is_some();
        if is_held || catalog.topic_index(awaited) <= query.seen_index {
            let changed = async {
                catalog.topic_changed(awaited, query.seen_index).await;
                if is_paced {
                    Box::pin(catalog.any_released(query.seen_index)).await;
                }
            };
            principal = query.block(changed, &principal).await?;
        }

        // Read the indexes before the data. After a change in between, the client gets new data with the old index, and
        // its next query returns at once. In the other order, it would get old data with the new index, and block
        // without having seen the change.
        let node = single_node(catalog, list, &argument);
        let index = catalog.topic_index(topic(list, &argument, node.as_deref(), &principal));
        let limited_caller = principal.caller().filter(|_| !principal.may_see_all());
        let question = Question {
            list,
            argument: argument.clone(),
            criteria: params.criteria.clone(),
            expression: params.expression.clone(),
            catalog_index: catalog.index(),
            members_index: catalog.members().map(|members| members.index()),
            limited_user: limited_caller.map(|caller| (caller.user.clone(), caller.auth_revision)),
        };

        let encode = || {
            let mut services = Vec::from_iter(catalog.members());
            if node.is_none() {
                services.extend(catalog.services());
                // Nodes are stored as the instances of a hidden service.
                services.extend(catalog.node_records().filter(|_| list != List::Services));
                services.sort_by(|a, b| a.name().cmp(b.name()));
            }
            let listing = Listing {
                services,
                on_node: node.as_ref().map(|node| catalog.on_node(node)).unwrap_or_default(),
                limited_reader: (!principal.may_see_all()).then_some(principal),
                argument: node.unwrap_or(argument),
                criteria: params.criteria.clone(),
                datacenter: self.options.datacenter.clone(),
            };
            self.encode_filtered(filter, move |out, filter| listing.write(list, out, filter))
        };
        // Boxed, to keep the future of a blocked query small.
        let body = Box::pin(self.shared_lists.get(question, encode)).await?;
        Ok(self.indexed(body, index))
    }
}

/// Returns the name of the node that the list is about, or `None` if the list needs the whole catalog. That includes
/// the search for an ID that is derived from a node's name, and not stored.
fn single_node(catalog: &Catalog, list: List, argument: &str) -> Option<String> {
    match list {
        List::Services | List::Nodes | List::ChecksInState => None,
        List::NodeServiceMap | List::NodeServiceArray if argument.len() == UUID_BYTES => {
            catalog.node_spelling(argument).or_else(|| Some(catalog.nodes_with_id(argument).pop()?.node.to_string()))
        }
        List::NodeServiceMap | List::NodeServiceArray | List::NodeChecks => Some(argument.to_owned()),
    }
}

/// The smallest part of the catalog that includes everything in the list.
fn topic<'a>(list: List, argument: &str, node: Option<&'a str>, principal: &Principal) -> Topic<'a> {
    match (list, node) {
        (List::NodeChecks, Some(node)) => Topic::NodeChecks(node),
        (_, Some(node)) => Topic::Node(node),
        (List::ChecksInState, None) => Topic::Checks(Health::ALL.into_iter().find(|state| state.as_str() == argument)),
        // Other callers see a node only while it has an instance that they may read.
        (List::Nodes, None) if principal.may_see_all() || principal.rules().is_some() => Topic::Nodes,
        _ => Topic::Registrations,
    }
}

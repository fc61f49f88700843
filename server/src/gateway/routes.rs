//! Maps HTTP paths to methods and their message types.

use std::sync::{LazyLock, OnceLock};

use conclave_api::Method;
use conclave_wire::DESCRIPTORS;
use http::Uri;
use prost_reflect::{DescriptorPool, MessageDescriptor};

/// Paths under `/v3/`, from the `google.api.http` annotations of etcd's services (`golden/routes`). Some lease methods
/// also have a legacy path.
const PATHS: &[(&str, Method)] = &[
    ("kv/range", Method::Range),
    ("kv/put", Method::Put),
    ("kv/deleterange", Method::DeleteRange),
    ("kv/txn", Method::Txn),
    ("kv/compaction", Method::Compact),
    ("watch", Method::Watch),
    ("lease/grant", Method::LeaseGrant),
    ("lease/revoke", Method::LeaseRevoke),
    ("kv/lease/revoke", Method::LeaseRevoke),
    ("lease/keepalive", Method::LeaseKeepAlive),
    ("lease/timetolive", Method::LeaseTimeToLive),
    ("kv/lease/timetolive", Method::LeaseTimeToLive),
    ("lease/leases", Method::LeaseLeases),
    ("kv/lease/leases", Method::LeaseLeases),
    ("cluster/member/add", Method::MemberAdd),
    ("cluster/member/remove", Method::MemberRemove),
    ("cluster/member/update", Method::MemberUpdate),
    ("cluster/member/list", Method::MemberList),
    ("cluster/member/promote", Method::MemberPromote),
    ("maintenance/alarm", Method::Alarm),
    ("maintenance/status", Method::Status),
    ("maintenance/defragment", Method::Defragment),
    ("maintenance/hash", Method::Hash),
    ("maintenance/hashkv", Method::HashKv),
    ("maintenance/snapshot", Method::Snapshot),
    ("maintenance/transfer-leadership", Method::MoveLeader),
    ("maintenance/downgrade", Method::Downgrade),
    ("auth/enable", Method::AuthEnable),
    ("auth/disable", Method::AuthDisable),
    ("auth/status", Method::AuthStatus),
    ("auth/authenticate", Method::Authenticate),
    ("auth/user/add", Method::UserAdd),
    ("auth/user/get", Method::UserGet),
    ("auth/user/list", Method::UserList),
    ("auth/user/delete", Method::UserDelete),
    ("auth/user/changepw", Method::UserChangePassword),
    ("auth/user/grant", Method::UserGrantRole),
    ("auth/user/revoke", Method::UserRevokeRole),
    ("auth/role/add", Method::RoleAdd),
    ("auth/role/get", Method::RoleGet),
    ("auth/role/list", Method::RoleList),
    ("auth/role/delete", Method::RoleDelete),
    ("auth/role/grant", Method::RoleGrantPermission),
    ("auth/role/revoke", Method::RoleRevokePermission),
    ("lock/lock", Method::Lock),
    ("lock/unlock", Method::Unlock),
    ("election/campaign", Method::Campaign),
    ("election/proclaim", Method::Proclaim),
    ("election/leader", Method::Leader),
    ("election/observe", Method::Observe),
    ("election/resign", Method::Resign),
    // `conclave.v1`, which etcd does not have.
    ("conclave/locksession/run", Method::LockSession),
    ("conclave/lock/acquire", Method::LockAcquire),
    ("conclave/lock/release", Method::LockRelease),
    ("conclave/kv/putnumbered", Method::PutNumbered),
    ("conclave/watch", Method::WatchMany),
    ("conclave/registry/register", Method::RegistryRegister),
    ("conclave/registry/deregister", Method::RegistryDeregister),
    ("conclave/registry/setcheck", Method::RegistrySetCheck),
    ("conclave/registry/setmaintenance", Method::RegistrySetMaintenance),
    ("conclave/registry/addcheck", Method::RegistryAddCheck),
    ("conclave/registry/removecheck", Method::RegistryRemoveCheck),
    ("conclave/registry/reportabsence", Method::RegistryReportAbsence),
    ("conclave/registry/services", Method::RegistryListServices),
    ("conclave/registry/instances", Method::RegistryListInstances),
];

/// All routes of a member; its runtimes share them.
pub struct Routes {
    paths: Vec<(&'static str, Method)>,
    /// Built for the first request, because the descriptors take megabytes and many members serve only gRPC.
    routes: OnceLock<Vec<Route>>,
}

pub(super) struct Route {
    pub(super) path: &'static str,
    pub(super) method: Method,
    /// The method's gRPC path.
    pub(super) uri: Uri,
    pub(super) request_type: MessageDescriptor,
    pub(super) response_type: MessageDescriptor,
}

impl Route {
    /// # Panics
    /// Panics only if the built-in descriptors lack the method, which the tests rule out.
    fn describe(path: &'static str, method: Method) -> Self {
        static POOL: LazyLock<DescriptorPool> =
            LazyLock::new(|| DescriptorPool::decode(DESCRIPTORS).expect("the build script wrote valid descriptors"));

        let service = POOL.get_service_by_name(method.service()).expect("every service has a descriptor");
        let described = service.methods().find(|described| described.name() == method.name());
        let described = described.expect("every method has a descriptor");
        let uri = format!("/{}/{}", method.service(), method.name());
        Self {
            path,
            method,
            uri: uri.parse().expect("method names are valid in a URI"),
            request_type: described.input(),
            response_type: described.output(),
        }
    }
}

impl Routes {
    #[must_use]
    pub fn load() -> Self {
        Self::of(PATHS)
    }

    pub(crate) fn of(paths: &[(&'static str, Method)]) -> Self {
        Self { paths: paths.to_vec(), routes: OnceLock::new() }
    }

    /// Returns the paths under `/v3/` that call the method with this gRPC path.
    pub fn paths_of(&self, grpc_path: &str) -> impl Iterator<Item = &'static str> {
        self.all().iter().filter(move |route| route.uri.path() == grpc_path).map(|route| route.path)
    }

    /// Looks a route up by a request's full path.
    pub(super) fn find(&self, path: &str) -> Option<&Route> {
        self.get(path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"))?)
    }

    /// Looks a route up by its path in the table, which has no `/v3/`.
    pub(super) fn get(&self, path: &str) -> Option<&Route> {
        self.all().iter().find(|route| route.path == path)
    }

    pub(super) fn all(&self) -> &[Route] {
        self.routes.get_or_init(|| self.paths.iter().map(|&(path, method)| Route::describe(path, method)).collect())
    }
}

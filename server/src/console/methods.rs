//! The methods that the console may call, by their names under `/ui/api/`. No other method is reachable there.

use conclave_api::Method;

/// Methods that change no user data, whatever the request.
pub const READS: &[(&str, Method)] = &[
    ("Authenticate", Method::Authenticate),
    ("Overview", Method::InspectOverview),
    ("ListKeys", Method::InspectListKeys),
    ("ListDeletions", Method::InspectListDeletions),
    ("ListLeases", Method::InspectListLeases),
    ("ListLocks", Method::InspectListLocks),
    ("ListZnodeLocks", Method::InspectListZnodeLocks),
    ("Timeline", Method::InspectTimeline),
    ("ListTimelines", Method::InspectListTimelines),
    ("RevisionTimes", Method::InspectRevisionTimes),
    ("Activity", Method::InspectActivity),
    ("ListServices", Method::RegistryListServices),
    ("ListInstances", Method::RegistryListInstances),
    ("Range", Method::Range),
    ("Watch", Method::Watch),
    ("Znodes", Method::AdminZnodes),
    ("UserList", Method::UserList),
    ("UserGet", Method::UserGet),
    ("UserOptions", Method::AdminUserOptions),
    ("RoleList", Method::RoleList),
    ("RoleGet", Method::RoleGet),
];

/// Methods that `--console=read-only` rejects.
pub const WRITES: &[(&str, Method)] = &[
    ("Txn", Method::Txn),
    ("LeaseGrant", Method::LeaseGrant),
    ("LeaseRevoke", Method::LeaseRevoke),
    ("HandOver", Method::AdminHandOver),
    ("SetMaintenance", Method::RegistrySetMaintenance),
    ("Deregister", Method::RegistryDeregister),
    ("EditZnode", Method::AdminEditZnode),
    ("UserAdd", Method::UserAdd),
    ("UserDelete", Method::UserDelete),
    ("UserChangePassword", Method::UserChangePassword),
    ("UserGrantRole", Method::UserGrantRole),
    ("UserRevokeRole", Method::UserRevokeRole),
    ("RoleAdd", Method::RoleAdd),
    ("RoleDelete", Method::RoleDelete),
    ("RoleGrantPermission", Method::RoleGrantPermission),
    ("RoleRevokePermission", Method::RoleRevokePermission),
];

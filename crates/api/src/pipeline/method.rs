//! The list of all gRPC methods, which drives path lookup, metrics and dispatch.

use conclave_state::error::Code;

use super::status::Status;

/// Whether a method streams its requests or responses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shape {
    Unary,
    ServerStream,
    BidiStream,
}

impl Shape {
    /// The label that go-grpc-prometheus gives it.
    #[must_use]
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

macro_rules! methods {
    ($($service:literal { $($variant:ident = $name:literal $shape:ident,)* })*) => {
        /// A gRPC method. Its handler may still report it as unimplemented.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Method { $($($variant,)*)* }

        impl Method {
            /// All methods, in discriminant order.
            pub const ALL: &[Self] = &[$($(Self::$variant,)*)*];

            #[must_use]
            pub fn service(self) -> &'static str {
                match self { $($(Self::$variant => $service,)*)* }
            }

            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $($(Self::$variant => $name,)*)* }
            }

            #[must_use]
            pub fn shape(self) -> Shape {
                match self { $($(Self::$variant => Shape::$shape,)*)* }
            }

            fn by_path(path: &str) -> Option<Self> {
                match path {
                    $($(concat!("/", $service, "/", $name) => Some(Self::$variant),)*)*
                    _ => None,
                }
            }
        }

        const SERVICES: &[&str] = &[$($service,)*];
    };
}

// The most frequent methods come first, because lookup compares in this order.
methods! {
    "etcdserverpb.KV" {
        Range = "Range" Unary,
        Put = "Put" Unary,
        Txn = "Txn" Unary,
        DeleteRange = "DeleteRange" Unary,
        Compact = "Compact" Unary,
        RangeStream = "RangeStream" ServerStream,
    }
    "etcdserverpb.Watch" {
        Watch = "Watch" BidiStream,
    }
    "etcdserverpb.Lease" {
        LeaseKeepAlive = "LeaseKeepAlive" BidiStream,
        LeaseGrant = "LeaseGrant" Unary,
        LeaseRevoke = "LeaseRevoke" Unary,
        LeaseTimeToLive = "LeaseTimeToLive" Unary,
        LeaseLeases = "LeaseLeases" Unary,
    }
    "etcdserverpb.Maintenance" {
        Status = "Status" Unary,
        HashKv = "HashKV" Unary,
        Hash = "Hash" Unary,
        Alarm = "Alarm" Unary,
        Defragment = "Defragment" Unary,
        Snapshot = "Snapshot" ServerStream,
        MoveLeader = "MoveLeader" Unary,
        Downgrade = "Downgrade" Unary,
    }
    "etcdserverpb.Cluster" {
        MemberList = "MemberList" Unary,
        MemberAdd = "MemberAdd" Unary,
        MemberRemove = "MemberRemove" Unary,
        MemberUpdate = "MemberUpdate" Unary,
        MemberPromote = "MemberPromote" Unary,
    }
    "conclave.v1.LockSession" {
        LockSession = "Run" BidiStream,
    }
    "conclave.v1.Watch" {
        WatchMany = "Watch" BidiStream,
    }
    "conclave.v1.KV" {
        PutNumbered = "PutNumbered" Unary,
    }
    "conclave.v1.Lock" {
        LockAcquire = "Acquire" Unary,
        LockRelease = "Release" Unary,
    }
    "conclave.v1.Registry" {
        RegistryRegister = "Register" Unary,
        RegistryDeregister = "Deregister" Unary,
        RegistrySetCheck = "SetCheck" Unary,
        RegistrySetMaintenance = "SetMaintenance" Unary,
        RegistryAddCheck = "AddCheck" Unary,
        RegistryRemoveCheck = "RemoveCheck" Unary,
        RegistryReportAbsence = "ReportAbsence" Unary,
        RegistryListServices = "ListServices" Unary,
        RegistryListInstances = "ListInstances" Unary,
    }
    "conclave.admin.v1.Admin" {
        AdminProgress = "Progress" Unary,
        AdminCanRemove = "CanRemove" Unary,
        AdminCanStop = "CanStop" Unary,
        AdminReplace = "Replace" Unary,
        AdminAddReadReplica = "AddReadReplica" Unary,
        AdminReadReplicas = "ReadReplicas" Unary,
        AdminInfo = "Info" Unary,
        AdminFinalizeUpgrade = "FinalizeUpgrade" Unary,
        AdminDrain = "Drain" Unary,
        AdminCertificates = "Certificates" Unary,
        AdminSetQuota = "SetQuota" Unary,
        AdminSetStorageQuota = "SetStorageQuota" Unary,
        AdminQuotas = "Quotas" Unary,
        AdminUserOptions = "UserOptions" Unary,
        AdminZnodes = "Znodes" Unary,
        AdminEditZnode = "EditZnode" Unary,
        AdminImportZnodes = "ImportZnodes" Unary,
        AdminArchive = "Archive" ServerStream,
        AdminLog = "Log" Unary,
        AdminHandOver = "HandOver" Unary,
    }
    "grpc.health.v1.Health" {
        HealthCheck = "Check" Unary,
        HealthWatch = "Watch" ServerStream,
        HealthList = "List" Unary,
    }
    "conclave.admin.v1.Inspect" {
        InspectOverview = "Overview" Unary,
        InspectListKeys = "ListKeys" Unary,
        InspectListDeletions = "ListDeletions" Unary,
        InspectListLeases = "ListLeases" Unary,
        InspectListLocks = "ListLocks" Unary,
        InspectListZnodeLocks = "ListZnodeLocks" Unary,
        InspectActivity = "Activity" Unary,
        InspectTimeline = "Timeline" Unary,
        InspectListTimelines = "ListTimelines" Unary,
        InspectRevisionTimes = "RevisionTimes" Unary,
        InspectRevisionAt = "RevisionAt" Unary,
    }
    "etcdserverpb.Auth" {
        Authenticate = "Authenticate" Unary,
        AuthEnable = "AuthEnable" Unary,
        AuthDisable = "AuthDisable" Unary,
        AuthStatus = "AuthStatus" Unary,
        UserAdd = "UserAdd" Unary,
        UserGet = "UserGet" Unary,
        UserList = "UserList" Unary,
        UserDelete = "UserDelete" Unary,
        UserChangePassword = "UserChangePassword" Unary,
        UserGrantRole = "UserGrantRole" Unary,
        UserRevokeRole = "UserRevokeRole" Unary,
        RoleAdd = "RoleAdd" Unary,
        RoleGet = "RoleGet" Unary,
        RoleList = "RoleList" Unary,
        RoleDelete = "RoleDelete" Unary,
        RoleGrantPermission = "RoleGrantPermission" Unary,
        RoleRevokePermission = "RoleRevokePermission" Unary,
    }
    "v3lockpb.Lock" {
        Lock = "Lock" Unary,
        Unlock = "Unlock" Unary,
    }
    "v3electionpb.Election" {
        Campaign = "Campaign" Unary,
        Proclaim = "Proclaim" Unary,
        Leader = "Leader" Unary,
        Observe = "Observe" ServerStream,
        Resign = "Resign" Unary,
    }
    "grpc.reflection.v1.ServerReflection" {
        Reflection = "ServerReflectionInfo" BidiStream,
    }
    "grpc.reflection.v1alpha.ServerReflection" {
        ReflectionAlpha = "ServerReflectionInfo" BidiStream,
    }
}

impl Method {
    pub(crate) fn is_registry(self) -> bool {
        self.service() == Self::RegistryRegister.service()
    }

    pub(crate) fn is_etcd_api(self) -> bool {
        ["etcdserverpb.", "v3lockpb.", "v3electionpb."].iter().any(|package| self.service().starts_with(package))
    }
}

/// Returns the method at `path`, or grpc-go's error for an unknown path.
pub(crate) fn lookup(path: &str) -> Result<Method, Status> {
    if let Some(method) = Method::by_path(path) {
        return Ok(method);
    }
    // As in grpc-go, strip one leading slash and split service from method at the last one.
    let Some((service, name)) = path.strip_prefix('/').unwrap_or(path).rsplit_once('/') else {
        return Err(Status::with(Code::Unimplemented, format!("malformed method name: {path:?}")));
    };
    let text = if SERVICES.contains(&service) {
        format!("unknown method {name} for service {service}")
    } else {
        format!("unknown service {service}")
    };
    Err(Status::with(Code::Unimplemented, text))
}

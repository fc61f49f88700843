from conclave.v1 import header_pb2 as _header_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Health(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    HEALTH_UNSPECIFIED: _ClassVar[Health]
    PASSING: _ClassVar[Health]
    WARNING: _ClassVar[Health]
    CRITICAL: _ClassVar[Health]
    MAINTENANCE: _ClassVar[Health]

class Absence(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ABSENCE_UNSPECIFIED: _ClassVar[Absence]
    STARTING: _ClassVar[Absence]
    FAILING: _ClassVar[Absence]
HEALTH_UNSPECIFIED: Health
PASSING: Health
WARNING: Health
CRITICAL: Health
MAINTENANCE: Health
ABSENCE_UNSPECIFIED: Absence
STARTING: Absence
FAILING: Absence

class ServiceInstance(_message.Message):
    __slots__ = ("service", "id", "node", "host", "port", "tags", "meta", "zone", "weight", "warning_weight", "checks", "health", "maintenance_reason", "managed", "mod_revision", "absence", "node_checks", "record_format")
    class MetaEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    HOST_FIELD_NUMBER: _ClassVar[int]
    PORT_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    META_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    WARNING_WEIGHT_FIELD_NUMBER: _ClassVar[int]
    CHECKS_FIELD_NUMBER: _ClassVar[int]
    HEALTH_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_REASON_FIELD_NUMBER: _ClassVar[int]
    MANAGED_FIELD_NUMBER: _ClassVar[int]
    MOD_REVISION_FIELD_NUMBER: _ClassVar[int]
    ABSENCE_FIELD_NUMBER: _ClassVar[int]
    NODE_CHECKS_FIELD_NUMBER: _ClassVar[int]
    RECORD_FORMAT_FIELD_NUMBER: _ClassVar[int]
    service: str
    id: str
    node: str
    host: str
    port: int
    tags: _containers.RepeatedScalarFieldContainer[str]
    meta: _containers.ScalarMap[str, str]
    zone: str
    weight: int
    warning_weight: int
    checks: _containers.RepeatedCompositeFieldContainer[InstanceCheck]
    health: Health
    maintenance_reason: str
    managed: bool
    mod_revision: int
    absence: Absence
    node_checks: _containers.RepeatedCompositeFieldContainer[InstanceCheck]
    record_format: str
    def __init__(self, service: _Optional[str] = ..., id: _Optional[str] = ..., node: _Optional[str] = ..., host: _Optional[str] = ..., port: _Optional[int] = ..., tags: _Optional[_Iterable[str]] = ..., meta: _Optional[_Mapping[str, str]] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., warning_weight: _Optional[int] = ..., checks: _Optional[_Iterable[_Union[InstanceCheck, _Mapping]]] = ..., health: _Optional[_Union[Health, str]] = ..., maintenance_reason: _Optional[str] = ..., managed: _Optional[bool] = ..., mod_revision: _Optional[int] = ..., absence: _Optional[_Union[Absence, str]] = ..., node_checks: _Optional[_Iterable[_Union[InstanceCheck, _Mapping]]] = ..., record_format: _Optional[str] = ...) -> None: ...

class InstanceCheck(_message.Message):
    __slots__ = ("id", "name", "notes", "ttl_ms", "http", "tcp", "grpc", "method", "headers", "grpc_tls", "tls_skip_verify", "interval_ms", "timeout_ms", "success_before_passing", "failures_before_warning", "failures_before_critical", "deregister_after_ms", "status", "output")
    class HeadersEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    HTTP_FIELD_NUMBER: _ClassVar[int]
    TCP_FIELD_NUMBER: _ClassVar[int]
    GRPC_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    HEADERS_FIELD_NUMBER: _ClassVar[int]
    GRPC_TLS_FIELD_NUMBER: _ClassVar[int]
    TLS_SKIP_VERIFY_FIELD_NUMBER: _ClassVar[int]
    INTERVAL_MS_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    SUCCESS_BEFORE_PASSING_FIELD_NUMBER: _ClassVar[int]
    FAILURES_BEFORE_WARNING_FIELD_NUMBER: _ClassVar[int]
    FAILURES_BEFORE_CRITICAL_FIELD_NUMBER: _ClassVar[int]
    DEREGISTER_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    id: str
    name: str
    notes: str
    ttl_ms: int
    http: str
    tcp: str
    grpc: str
    method: str
    headers: _containers.ScalarMap[str, str]
    grpc_tls: bool
    tls_skip_verify: bool
    interval_ms: int
    timeout_ms: int
    success_before_passing: int
    failures_before_warning: int
    failures_before_critical: int
    deregister_after_ms: int
    status: Health
    output: str
    def __init__(self, id: _Optional[str] = ..., name: _Optional[str] = ..., notes: _Optional[str] = ..., ttl_ms: _Optional[int] = ..., http: _Optional[str] = ..., tcp: _Optional[str] = ..., grpc: _Optional[str] = ..., method: _Optional[str] = ..., headers: _Optional[_Mapping[str, str]] = ..., grpc_tls: _Optional[bool] = ..., tls_skip_verify: _Optional[bool] = ..., interval_ms: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., success_before_passing: _Optional[int] = ..., failures_before_warning: _Optional[int] = ..., failures_before_critical: _Optional[int] = ..., deregister_after_ms: _Optional[int] = ..., status: _Optional[_Union[Health, str]] = ..., output: _Optional[str] = ...) -> None: ...

class RegistryResponse(_message.Message):
    __slots__ = ("header",)
    HEADER_FIELD_NUMBER: _ClassVar[int]
    header: _header_pb2.ResponseHeader
    def __init__(self, header: _Optional[_Union[_header_pb2.ResponseHeader, _Mapping]] = ...) -> None: ...

class RegisterRequest(_message.Message):
    __slots__ = ("instance", "keep_other_checks")
    INSTANCE_FIELD_NUMBER: _ClassVar[int]
    KEEP_OTHER_CHECKS_FIELD_NUMBER: _ClassVar[int]
    instance: ServiceInstance
    keep_other_checks: bool
    def __init__(self, instance: _Optional[_Union[ServiceInstance, _Mapping]] = ..., keep_other_checks: _Optional[bool] = ...) -> None: ...

class DeregisterRequest(_message.Message):
    __slots__ = ("service", "id", "node")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    service: str
    id: str
    node: str
    def __init__(self, service: _Optional[str] = ..., id: _Optional[str] = ..., node: _Optional[str] = ...) -> None: ...

class SetCheckRequest(_message.Message):
    __slots__ = ("service", "id", "node", "check_id", "status", "output")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    CHECK_ID_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    OUTPUT_FIELD_NUMBER: _ClassVar[int]
    service: str
    id: str
    node: str
    check_id: str
    status: Health
    output: str
    def __init__(self, service: _Optional[str] = ..., id: _Optional[str] = ..., node: _Optional[str] = ..., check_id: _Optional[str] = ..., status: _Optional[_Union[Health, str]] = ..., output: _Optional[str] = ...) -> None: ...

class SetMaintenanceRequest(_message.Message):
    __slots__ = ("service", "id", "node", "enable", "reason")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    ENABLE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    service: str
    id: str
    node: str
    enable: bool
    reason: str
    def __init__(self, service: _Optional[str] = ..., id: _Optional[str] = ..., node: _Optional[str] = ..., enable: _Optional[bool] = ..., reason: _Optional[str] = ...) -> None: ...

class AddCheckRequest(_message.Message):
    __slots__ = ("service", "id", "node", "check")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    CHECK_FIELD_NUMBER: _ClassVar[int]
    service: str
    id: str
    node: str
    check: InstanceCheck
    def __init__(self, service: _Optional[str] = ..., id: _Optional[str] = ..., node: _Optional[str] = ..., check: _Optional[_Union[InstanceCheck, _Mapping]] = ...) -> None: ...

class RemoveCheckRequest(_message.Message):
    __slots__ = ("service", "id", "node", "check_id")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    CHECK_ID_FIELD_NUMBER: _ClassVar[int]
    service: str
    id: str
    node: str
    check_id: str
    def __init__(self, service: _Optional[str] = ..., id: _Optional[str] = ..., node: _Optional[str] = ..., check_id: _Optional[str] = ...) -> None: ...

class ReportAbsenceRequest(_message.Message):
    __slots__ = ("key", "record", "absence", "reason", "maintenance_reason")
    KEY_FIELD_NUMBER: _ClassVar[int]
    RECORD_FIELD_NUMBER: _ClassVar[int]
    ABSENCE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_REASON_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    record: bytes
    absence: Absence
    reason: str
    maintenance_reason: str
    def __init__(self, key: _Optional[bytes] = ..., record: _Optional[bytes] = ..., absence: _Optional[_Union[Absence, str]] = ..., reason: _Optional[str] = ..., maintenance_reason: _Optional[str] = ...) -> None: ...

class ReportAbsenceResponse(_message.Message):
    __slots__ = ("header", "maintenance_reason")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_REASON_FIELD_NUMBER: _ClassVar[int]
    header: _header_pb2.ResponseHeader
    maintenance_reason: str
    def __init__(self, header: _Optional[_Union[_header_pb2.ResponseHeader, _Mapping]] = ..., maintenance_reason: _Optional[str] = ...) -> None: ...

class ListServicesRequest(_message.Message):
    __slots__ = ("limit", "page_token", "serializable")
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SERIALIZABLE_FIELD_NUMBER: _ClassVar[int]
    limit: int
    page_token: str
    serializable: bool
    def __init__(self, limit: _Optional[int] = ..., page_token: _Optional[str] = ..., serializable: _Optional[bool] = ...) -> None: ...

class ServiceSummary(_message.Message):
    __slots__ = ("name", "passing", "warning", "critical", "maintenance", "starting")
    NAME_FIELD_NUMBER: _ClassVar[int]
    PASSING_FIELD_NUMBER: _ClassVar[int]
    WARNING_FIELD_NUMBER: _ClassVar[int]
    CRITICAL_FIELD_NUMBER: _ClassVar[int]
    MAINTENANCE_FIELD_NUMBER: _ClassVar[int]
    STARTING_FIELD_NUMBER: _ClassVar[int]
    name: str
    passing: int
    warning: int
    critical: int
    maintenance: int
    starting: int
    def __init__(self, name: _Optional[str] = ..., passing: _Optional[int] = ..., warning: _Optional[int] = ..., critical: _Optional[int] = ..., maintenance: _Optional[int] = ..., starting: _Optional[int] = ...) -> None: ...

class ListServicesResponse(_message.Message):
    __slots__ = ("header", "services", "next_page_token")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    header: _header_pb2.ResponseHeader
    services: _containers.RepeatedCompositeFieldContainer[ServiceSummary]
    next_page_token: str
    def __init__(self, header: _Optional[_Union[_header_pb2.ResponseHeader, _Mapping]] = ..., services: _Optional[_Iterable[_Union[ServiceSummary, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

class ListInstancesRequest(_message.Message):
    __slots__ = ("service", "limit", "page_token", "serializable", "tags", "healthy_only", "absent_only")
    SERVICE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    SERIALIZABLE_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    HEALTHY_ONLY_FIELD_NUMBER: _ClassVar[int]
    ABSENT_ONLY_FIELD_NUMBER: _ClassVar[int]
    service: str
    limit: int
    page_token: str
    serializable: bool
    tags: _containers.RepeatedScalarFieldContainer[str]
    healthy_only: bool
    absent_only: bool
    def __init__(self, service: _Optional[str] = ..., limit: _Optional[int] = ..., page_token: _Optional[str] = ..., serializable: _Optional[bool] = ..., tags: _Optional[_Iterable[str]] = ..., healthy_only: _Optional[bool] = ..., absent_only: _Optional[bool] = ...) -> None: ...

class ListInstancesResponse(_message.Message):
    __slots__ = ("header", "instances", "next_page_token")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    INSTANCES_FIELD_NUMBER: _ClassVar[int]
    NEXT_PAGE_TOKEN_FIELD_NUMBER: _ClassVar[int]
    header: _header_pb2.ResponseHeader
    instances: _containers.RepeatedCompositeFieldContainer[ServiceInstance]
    next_page_token: str
    def __init__(self, header: _Optional[_Union[_header_pb2.ResponseHeader, _Mapping]] = ..., instances: _Optional[_Iterable[_Union[ServiceInstance, _Mapping]]] = ..., next_page_token: _Optional[str] = ...) -> None: ...

from conclave.v1 import session_pb2 as _session_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class LockSessionRequest(_message.Message):
    __slots__ = ("start", "beat", "close", "acquire", "release", "others")
    START_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    CLOSE_FIELD_NUMBER: _ClassVar[int]
    ACQUIRE_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    OTHERS_FIELD_NUMBER: _ClassVar[int]
    start: StartSession
    beat: _session_pb2.Beat
    close: _session_pb2.Close
    acquire: AcquireLock
    release: ReleaseLock
    others: _containers.RepeatedCompositeFieldContainer[SessionStream]
    def __init__(self, start: _Optional[_Union[StartSession, _Mapping]] = ..., beat: _Optional[_Union[_session_pb2.Beat, _Mapping]] = ..., close: _Optional[_Union[_session_pb2.Close, _Mapping]] = ..., acquire: _Optional[_Union[AcquireLock, _Mapping]] = ..., release: _Optional[_Union[ReleaseLock, _Mapping]] = ..., others: _Optional[_Iterable[_Union[SessionStream, _Mapping]]] = ...) -> None: ...

class SessionStream(_message.Message):
    __slots__ = ("session", "stream")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    session: int
    stream: int
    def __init__(self, session: _Optional[int] = ..., stream: _Optional[int] = ...) -> None: ...

class StartSession(_message.Message):
    __slots__ = ("open", "key_prefix", "process", "resumed")
    OPEN_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    PROCESS_FIELD_NUMBER: _ClassVar[int]
    RESUMED_FIELD_NUMBER: _ClassVar[int]
    open: _session_pb2.Open
    key_prefix: bytes
    process: ClientProcess
    resumed: int
    def __init__(self, open: _Optional[_Union[_session_pb2.Open, _Mapping]] = ..., key_prefix: _Optional[bytes] = ..., process: _Optional[_Union[ClientProcess, _Mapping]] = ..., resumed: _Optional[int] = ...) -> None: ...

class ClientProcess(_message.Message):
    __slots__ = ("host", "pid", "program")
    HOST_FIELD_NUMBER: _ClassVar[int]
    PID_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_FIELD_NUMBER: _ClassVar[int]
    host: str
    pid: int
    program: str
    def __init__(self, host: _Optional[str] = ..., pid: _Optional[int] = ..., program: _Optional[str] = ...) -> None: ...

class AcquireLock(_message.Message):
    __slots__ = ("id", "name", "value", "permits", "shared", "no_wait", "last", "etcd_key", "can_hand_over", "release")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    PERMITS_FIELD_NUMBER: _ClassVar[int]
    SHARED_FIELD_NUMBER: _ClassVar[int]
    NO_WAIT_FIELD_NUMBER: _ClassVar[int]
    LAST_FIELD_NUMBER: _ClassVar[int]
    ETCD_KEY_FIELD_NUMBER: _ClassVar[int]
    CAN_HAND_OVER_FIELD_NUMBER: _ClassVar[int]
    RELEASE_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: bytes
    value: bytes
    permits: int
    shared: bool
    no_wait: bool
    last: LockEvent
    etcd_key: bool
    can_hand_over: bool
    release: ReleaseLock
    def __init__(self, id: _Optional[int] = ..., name: _Optional[bytes] = ..., value: _Optional[bytes] = ..., permits: _Optional[int] = ..., shared: _Optional[bool] = ..., no_wait: _Optional[bool] = ..., last: _Optional[_Union[LockEvent, _Mapping]] = ..., etcd_key: _Optional[bool] = ..., can_hand_over: _Optional[bool] = ..., release: _Optional[_Union[ReleaseLock, _Mapping]] = ...) -> None: ...

class ReleaseLock(_message.Message):
    __slots__ = ("id", "writes_completed")
    ID_FIELD_NUMBER: _ClassVar[int]
    WRITES_COMPLETED_FIELD_NUMBER: _ClassVar[int]
    id: int
    writes_completed: bool
    def __init__(self, id: _Optional[int] = ..., writes_completed: _Optional[bool] = ...) -> None: ...

class LockSessionResponse(_message.Message):
    __slots__ = ("events", "status", "max_request_bytes", "key_prefix", "others_safe_ms", "leave")
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    MAX_REQUEST_BYTES_FIELD_NUMBER: _ClassVar[int]
    KEY_PREFIX_FIELD_NUMBER: _ClassVar[int]
    OTHERS_SAFE_MS_FIELD_NUMBER: _ClassVar[int]
    LEAVE_FIELD_NUMBER: _ClassVar[int]
    events: _containers.RepeatedCompositeFieldContainer[LockEvent]
    status: _session_pb2.HoldResponse
    max_request_bytes: int
    key_prefix: bytes
    others_safe_ms: _containers.RepeatedScalarFieldContainer[int]
    leave: LeaveRequest
    def __init__(self, events: _Optional[_Iterable[_Union[LockEvent, _Mapping]]] = ..., status: _Optional[_Union[_session_pb2.HoldResponse, _Mapping]] = ..., max_request_bytes: _Optional[int] = ..., key_prefix: _Optional[bytes] = ..., others_safe_ms: _Optional[_Iterable[int]] = ..., leave: _Optional[_Union[LeaveRequest, _Mapping]] = ...) -> None: ...

class LeaveRequest(_message.Message):
    __slots__ = ("id", "state")
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    id: int
    state: LockEvent.State
    def __init__(self, id: _Optional[int] = ..., state: _Optional[_Union[LockEvent.State, str]] = ...) -> None: ...

class LockEvent(_message.Message):
    __slots__ = ("id", "state", "key", "token", "revision", "since_unix_ms", "code", "message")
    class State(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
        __slots__ = ()
        UNSPECIFIED: _ClassVar[LockEvent.State]
        WAITING: _ClassVar[LockEvent.State]
        HELD: _ClassVar[LockEvent.State]
        RELEASED: _ClassVar[LockEvent.State]
        LOST: _ClassVar[LockEvent.State]
        BUSY: _ClassVar[LockEvent.State]
        REJECTED: _ClassVar[LockEvent.State]
    UNSPECIFIED: LockEvent.State
    WAITING: LockEvent.State
    HELD: LockEvent.State
    RELEASED: LockEvent.State
    LOST: LockEvent.State
    BUSY: LockEvent.State
    REJECTED: LockEvent.State
    ID_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    TOKEN_FIELD_NUMBER: _ClassVar[int]
    REVISION_FIELD_NUMBER: _ClassVar[int]
    SINCE_UNIX_MS_FIELD_NUMBER: _ClassVar[int]
    CODE_FIELD_NUMBER: _ClassVar[int]
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    id: int
    state: LockEvent.State
    key: bytes
    token: int
    revision: int
    since_unix_ms: int
    code: int
    message: str
    def __init__(self, id: _Optional[int] = ..., state: _Optional[_Union[LockEvent.State, str]] = ..., key: _Optional[bytes] = ..., token: _Optional[int] = ..., revision: _Optional[int] = ..., since_unix_ms: _Optional[int] = ..., code: _Optional[int] = ..., message: _Optional[str] = ...) -> None: ...

from conclave.v1 import header_pb2 as _header_pb2
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Open(_message.Message):
    __slots__ = ("session", "stream", "ttl_ms", "grace_ms", "delay_ms", "ends_with_promise")
    SESSION_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    GRACE_MS_FIELD_NUMBER: _ClassVar[int]
    DELAY_MS_FIELD_NUMBER: _ClassVar[int]
    ENDS_WITH_PROMISE_FIELD_NUMBER: _ClassVar[int]
    session: int
    stream: int
    ttl_ms: int
    grace_ms: int
    delay_ms: int
    ends_with_promise: bool
    def __init__(self, session: _Optional[int] = ..., stream: _Optional[int] = ..., ttl_ms: _Optional[int] = ..., grace_ms: _Optional[int] = ..., delay_ms: _Optional[int] = ..., ends_with_promise: _Optional[bool] = ...) -> None: ...

class Beat(_message.Message):
    __slots__ = ("number",)
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    number: int
    def __init__(self, number: _Optional[int] = ...) -> None: ...

class Close(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: EndReason
    def __init__(self, reason: _Optional[_Union[EndReason, _Mapping]] = ...) -> None: ...

class EndReason(_message.Message):
    __slots__ = ("program_exited", "program_killed", "failed_check", "handed_over")
    PROGRAM_EXITED_FIELD_NUMBER: _ClassVar[int]
    PROGRAM_KILLED_FIELD_NUMBER: _ClassVar[int]
    FAILED_CHECK_FIELD_NUMBER: _ClassVar[int]
    HANDED_OVER_FIELD_NUMBER: _ClassVar[int]
    program_exited: str
    program_killed: str
    failed_check: str
    handed_over: bool
    def __init__(self, program_exited: _Optional[str] = ..., program_killed: _Optional[str] = ..., failed_check: _Optional[str] = ..., handed_over: _Optional[bool] = ...) -> None: ...

class HoldResponse(_message.Message):
    __slots__ = ("header", "session", "beat", "safe_ms", "ended")
    HEADER_FIELD_NUMBER: _ClassVar[int]
    SESSION_FIELD_NUMBER: _ClassVar[int]
    BEAT_FIELD_NUMBER: _ClassVar[int]
    SAFE_MS_FIELD_NUMBER: _ClassVar[int]
    ENDED_FIELD_NUMBER: _ClassVar[int]
    header: _header_pb2.ResponseHeader
    session: int
    beat: int
    safe_ms: int
    ended: bool
    def __init__(self, header: _Optional[_Union[_header_pb2.ResponseHeader, _Mapping]] = ..., session: _Optional[int] = ..., beat: _Optional[int] = ..., safe_ms: _Optional[int] = ..., ended: _Optional[bool] = ...) -> None: ...

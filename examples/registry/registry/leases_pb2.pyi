from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Claim(_message.Message):
    __slots__ = ("name", "owner", "seconds")
    NAME_FIELD_NUMBER: _ClassVar[int]
    OWNER_FIELD_NUMBER: _ClassVar[int]
    SECONDS_FIELD_NUMBER: _ClassVar[int]
    name: str
    owner: str
    seconds: int
    def __init__(self, name: _Optional[str] = ..., owner: _Optional[str] = ..., seconds: _Optional[int] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("owner", "expires_ms")
    OWNER_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    owner: str
    expires_ms: int
    def __init__(self, owner: _Optional[str] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class State(_message.Message):
    __slots__ = ("leases",)
    class LeasesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Lease
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Lease, _Mapping]] = ...) -> None: ...
    LEASES_FIELD_NUMBER: _ClassVar[int]
    leases: _containers.MessageMap[str, Lease]
    def __init__(self, leases: _Optional[_Mapping[str, Lease]] = ...) -> None: ...

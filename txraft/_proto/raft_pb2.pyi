from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class EntryKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    COMMAND: _ClassVar[EntryKind]
    NOOP: _ClassVar[EntryKind]
    CONFIGURATION: _ClassVar[EntryKind]
    SESSION: _ClassVar[EntryKind]
    CHECK: _ClassVar[EntryKind]

class ConnectionRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    MESSAGES: _ClassVar[ConnectionRole]
    SNAPSHOT: _ClassVar[ConnectionRole]
    JOIN: _ClassVar[ConnectionRole]

class RefusalReason(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    UNKNOWN: _ClassVar[RefusalReason]
    LEADER: _ClassVar[RefusalReason]
    VOTED: _ClassVar[RefusalReason]
    LOG: _ClassVar[RefusalReason]
    NO_VOTE: _ClassVar[RefusalReason]
    STALLED_DISK: _ClassVar[RefusalReason]
    STRANGER: _ClassVar[RefusalReason]

class ProposeOutcome(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    APPENDED: _ClassVar[ProposeOutcome]
    NOT_LEADING: _ClassVar[ProposeOutcome]
    OVERLOADED: _ClassVar[ProposeOutcome]
    NOT_RECEIVED: _ClassVar[ProposeOutcome]
COMMAND: EntryKind
NOOP: EntryKind
CONFIGURATION: EntryKind
SESSION: EntryKind
CHECK: EntryKind
MESSAGES: ConnectionRole
SNAPSHOT: ConnectionRole
JOIN: ConnectionRole
UNKNOWN: RefusalReason
LEADER: RefusalReason
VOTED: RefusalReason
LOG: RefusalReason
NO_VOTE: RefusalReason
STALLED_DISK: RefusalReason
STRANGER: RefusalReason
APPENDED: ProposeOutcome
NOT_LEADING: ProposeOutcome
OVERLOADED: ProposeOutcome
NOT_RECEIVED: ProposeOutcome

class EntryRun(_message.Message):
    __slots__ = ("first_index", "term", "kind", "time_ms", "data", "elapsed_ms")
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    first_index: int
    term: int
    kind: EntryKind
    time_ms: int
    data: _containers.RepeatedScalarFieldContainer[bytes]
    elapsed_ms: int
    def __init__(self, first_index: _Optional[int] = ..., term: _Optional[int] = ..., kind: _Optional[_Union[EntryKind, str]] = ..., time_ms: _Optional[int] = ..., data: _Optional[_Iterable[bytes]] = ..., elapsed_ms: _Optional[int] = ...) -> None: ...

class Hello(_message.Message):
    __slots__ = ("protocol_version", "cluster_id", "server_id", "receiver_id", "incarnation", "client_address", "admin_address", "refusal", "role", "machine", "heartbeat_ms", "election_ms", "start", "start_term", "start_index", "is_outdated", "level", "version", "wish", "receiver_incarnation", "join", "address")
    PROTOCOL_VERSION_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    ADMIN_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    HEARTBEAT_MS_FIELD_NUMBER: _ClassVar[int]
    ELECTION_MS_FIELD_NUMBER: _ClassVar[int]
    START_FIELD_NUMBER: _ClassVar[int]
    START_TERM_FIELD_NUMBER: _ClassVar[int]
    START_INDEX_FIELD_NUMBER: _ClassVar[int]
    IS_OUTDATED_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    WISH_FIELD_NUMBER: _ClassVar[int]
    RECEIVER_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    JOIN_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    protocol_version: int
    cluster_id: str
    server_id: str
    receiver_id: str
    incarnation: int
    client_address: str
    admin_address: str
    refusal: str
    role: ConnectionRole
    machine: str
    heartbeat_ms: int
    election_ms: int
    start: int
    start_term: int
    start_index: int
    is_outdated: bool
    level: int
    version: str
    wish: str
    receiver_incarnation: int
    join: bytes
    address: str
    def __init__(self, protocol_version: _Optional[int] = ..., cluster_id: _Optional[str] = ..., server_id: _Optional[str] = ..., receiver_id: _Optional[str] = ..., incarnation: _Optional[int] = ..., client_address: _Optional[str] = ..., admin_address: _Optional[str] = ..., refusal: _Optional[str] = ..., role: _Optional[_Union[ConnectionRole, str]] = ..., machine: _Optional[str] = ..., heartbeat_ms: _Optional[int] = ..., election_ms: _Optional[int] = ..., start: _Optional[int] = ..., start_term: _Optional[int] = ..., start_index: _Optional[int] = ..., is_outdated: bool = ..., level: _Optional[int] = ..., version: _Optional[str] = ..., wish: _Optional[str] = ..., receiver_incarnation: _Optional[int] = ..., join: _Optional[bytes] = ..., address: _Optional[str] = ...) -> None: ...

class Envelope(_message.Message):
    __slots__ = ("group", "pre_vote", "pre_vote_response", "request_vote", "request_vote_response", "append_entries", "append_entries_response", "timeout_now", "propose", "proposed", "read_index", "read_index_response", "report")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_FIELD_NUMBER: _ClassVar[int]
    PRE_VOTE_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_VOTE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_VOTE_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    APPEND_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    APPEND_ENTRIES_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_NOW_FIELD_NUMBER: _ClassVar[int]
    PROPOSE_FIELD_NUMBER: _ClassVar[int]
    PROPOSED_FIELD_NUMBER: _ClassVar[int]
    READ_INDEX_FIELD_NUMBER: _ClassVar[int]
    READ_INDEX_RESPONSE_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    group: int
    pre_vote: PreVote
    pre_vote_response: PreVoteResponse
    request_vote: RequestVote
    request_vote_response: RequestVoteResponse
    append_entries: AppendEntries
    append_entries_response: AppendEntriesResponse
    timeout_now: TimeoutNow
    propose: Propose
    proposed: Proposed
    read_index: ReadIndex
    read_index_response: ReadIndexResponse
    report: Report
    def __init__(self, group: _Optional[int] = ..., pre_vote: _Optional[_Union[PreVote, _Mapping]] = ..., pre_vote_response: _Optional[_Union[PreVoteResponse, _Mapping]] = ..., request_vote: _Optional[_Union[RequestVote, _Mapping]] = ..., request_vote_response: _Optional[_Union[RequestVoteResponse, _Mapping]] = ..., append_entries: _Optional[_Union[AppendEntries, _Mapping]] = ..., append_entries_response: _Optional[_Union[AppendEntriesResponse, _Mapping]] = ..., timeout_now: _Optional[_Union[TimeoutNow, _Mapping]] = ..., propose: _Optional[_Union[Propose, _Mapping]] = ..., proposed: _Optional[_Union[Proposed, _Mapping]] = ..., read_index: _Optional[_Union[ReadIndex, _Mapping]] = ..., read_index_response: _Optional[_Union[ReadIndexResponse, _Mapping]] = ..., report: _Optional[_Union[Report, _Mapping]] = ...) -> None: ...

class Report(_message.Message):
    __slots__ = ("payload",)
    PAYLOAD_FIELD_NUMBER: _ClassVar[int]
    payload: bytes
    def __init__(self, payload: _Optional[bytes] = ...) -> None: ...

class PreVote(_message.Message):
    __slots__ = ("term", "round", "last_log_index", "last_log_term", "voter_incarnation")
    TERM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    VOTER_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    term: int
    round: int
    last_log_index: int
    last_log_term: int
    voter_incarnation: int
    def __init__(self, term: _Optional[int] = ..., round: _Optional[int] = ..., last_log_index: _Optional[int] = ..., last_log_term: _Optional[int] = ..., voter_incarnation: _Optional[int] = ...) -> None: ...

class PreVoteResponse(_message.Message):
    __slots__ = ("term", "round", "granted", "refusal")
    TERM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    term: int
    round: int
    granted: bool
    refusal: Refusal
    def __init__(self, term: _Optional[int] = ..., round: _Optional[int] = ..., granted: bool = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ...) -> None: ...

class Refusal(_message.Message):
    __slots__ = ("reason", "server_id", "last_log_index", "last_log_term")
    REASON_FIELD_NUMBER: _ClassVar[int]
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    reason: RefusalReason
    server_id: str
    last_log_index: int
    last_log_term: int
    def __init__(self, reason: _Optional[_Union[RefusalReason, str]] = ..., server_id: _Optional[str] = ..., last_log_index: _Optional[int] = ..., last_log_term: _Optional[int] = ...) -> None: ...

class RequestVote(_message.Message):
    __slots__ = ("term", "last_log_index", "last_log_term", "told_by_leader", "voter_incarnation")
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    TOLD_BY_LEADER_FIELD_NUMBER: _ClassVar[int]
    VOTER_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    term: int
    last_log_index: int
    last_log_term: int
    told_by_leader: bool
    voter_incarnation: int
    def __init__(self, term: _Optional[int] = ..., last_log_index: _Optional[int] = ..., last_log_term: _Optional[int] = ..., told_by_leader: bool = ..., voter_incarnation: _Optional[int] = ...) -> None: ...

class RequestVoteResponse(_message.Message):
    __slots__ = ("term", "granted", "refusal")
    TERM_FIELD_NUMBER: _ClassVar[int]
    GRANTED_FIELD_NUMBER: _ClassVar[int]
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    term: int
    granted: bool
    refusal: Refusal
    def __init__(self, term: _Optional[int] = ..., granted: bool = ..., refusal: _Optional[_Union[Refusal, _Mapping]] = ...) -> None: ...

class AppendEntries(_message.Message):
    __slots__ = ("term", "prev_log_index", "prev_log_term", "leader_commit", "round", "runs", "silent_voters", "elapsed_ms", "checksum", "term_checksum", "unapplied")
    TERM_FIELD_NUMBER: _ClassVar[int]
    PREV_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREV_LOG_TERM_FIELD_NUMBER: _ClassVar[int]
    LEADER_COMMIT_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    SILENT_VOTERS_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TERM_CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    UNAPPLIED_FIELD_NUMBER: _ClassVar[int]
    term: int
    prev_log_index: int
    prev_log_term: int
    leader_commit: int
    round: int
    runs: _containers.RepeatedScalarFieldContainer[bytes]
    silent_voters: _containers.RepeatedScalarFieldContainer[str]
    elapsed_ms: int
    checksum: int
    term_checksum: int
    unapplied: int
    def __init__(self, term: _Optional[int] = ..., prev_log_index: _Optional[int] = ..., prev_log_term: _Optional[int] = ..., leader_commit: _Optional[int] = ..., round: _Optional[int] = ..., runs: _Optional[_Iterable[bytes]] = ..., silent_voters: _Optional[_Iterable[str]] = ..., elapsed_ms: _Optional[int] = ..., checksum: _Optional[int] = ..., term_checksum: _Optional[int] = ..., unapplied: _Optional[int] = ...) -> None: ...

class AppendEntriesResponse(_message.Message):
    __slots__ = ("term", "round", "match_index", "refused", "prev_log_index", "hint_index", "hint_term", "lacks_room", "apply_ns", "readiness", "priority", "unapplied", "is_receiving", "is_patient")
    TERM_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    MATCH_INDEX_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    PREV_LOG_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_INDEX_FIELD_NUMBER: _ClassVar[int]
    HINT_TERM_FIELD_NUMBER: _ClassVar[int]
    LACKS_ROOM_FIELD_NUMBER: _ClassVar[int]
    APPLY_NS_FIELD_NUMBER: _ClassVar[int]
    READINESS_FIELD_NUMBER: _ClassVar[int]
    PRIORITY_FIELD_NUMBER: _ClassVar[int]
    UNAPPLIED_FIELD_NUMBER: _ClassVar[int]
    IS_RECEIVING_FIELD_NUMBER: _ClassVar[int]
    IS_PATIENT_FIELD_NUMBER: _ClassVar[int]
    term: int
    round: int
    match_index: int
    refused: bool
    prev_log_index: int
    hint_index: int
    hint_term: int
    lacks_room: bool
    apply_ns: int
    readiness: int
    priority: int
    unapplied: int
    is_receiving: bool
    is_patient: bool
    def __init__(self, term: _Optional[int] = ..., round: _Optional[int] = ..., match_index: _Optional[int] = ..., refused: bool = ..., prev_log_index: _Optional[int] = ..., hint_index: _Optional[int] = ..., hint_term: _Optional[int] = ..., lacks_room: bool = ..., apply_ns: _Optional[int] = ..., readiness: _Optional[int] = ..., priority: _Optional[int] = ..., unapplied: _Optional[int] = ..., is_receiving: bool = ..., is_patient: bool = ...) -> None: ...

class TimeoutNow(_message.Message):
    __slots__ = ("term", "is_ordered")
    TERM_FIELD_NUMBER: _ClassVar[int]
    IS_ORDERED_FIELD_NUMBER: _ClassVar[int]
    term: int
    is_ordered: bool
    def __init__(self, term: _Optional[int] = ..., is_ordered: bool = ...) -> None: ...

class CommandRun(_message.Message):
    __slots__ = ("kind", "data")
    KIND_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    kind: EntryKind
    data: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, kind: _Optional[_Union[EntryKind, str]] = ..., data: _Optional[_Iterable[bytes]] = ...) -> None: ...

class Propose(_message.Message):
    __slots__ = ("term", "stream", "id", "runs")
    TERM_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    RUNS_FIELD_NUMBER: _ClassVar[int]
    term: int
    stream: int
    id: int
    runs: _containers.RepeatedCompositeFieldContainer[CommandRun]
    def __init__(self, term: _Optional[int] = ..., stream: _Optional[int] = ..., id: _Optional[int] = ..., runs: _Optional[_Iterable[_Union[CommandRun, _Mapping]]] = ...) -> None: ...

class Proposed(_message.Message):
    __slots__ = ("term", "stream", "id", "outcome", "first_index", "bound", "limit")
    TERM_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    FIRST_INDEX_FIELD_NUMBER: _ClassVar[int]
    BOUND_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    term: int
    stream: int
    id: int
    outcome: ProposeOutcome
    first_index: int
    bound: str
    limit: int
    def __init__(self, term: _Optional[int] = ..., stream: _Optional[int] = ..., id: _Optional[int] = ..., outcome: _Optional[_Union[ProposeOutcome, str]] = ..., first_index: _Optional[int] = ..., bound: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ReadIndex(_message.Message):
    __slots__ = ("term", "stream", "id", "needs_round")
    TERM_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NEEDS_ROUND_FIELD_NUMBER: _ClassVar[int]
    term: int
    stream: int
    id: int
    needs_round: bool
    def __init__(self, term: _Optional[int] = ..., stream: _Optional[int] = ..., id: _Optional[int] = ..., needs_round: bool = ...) -> None: ...

class ReadIndexResponse(_message.Message):
    __slots__ = ("term", "stream", "id", "index")
    TERM_FIELD_NUMBER: _ClassVar[int]
    STREAM_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    term: int
    stream: int
    id: int
    index: int
    def __init__(self, term: _Optional[int] = ..., stream: _Optional[int] = ..., id: _Optional[int] = ..., index: _Optional[int] = ...) -> None: ...

class SnapshotFrame(_message.Message):
    __slots__ = ("offer", "position", "data", "end")
    OFFER_FIELD_NUMBER: _ClassVar[int]
    POSITION_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    offer: SnapshotOffer
    position: SnapshotPosition
    data: SnapshotData
    end: SnapshotEnd
    def __init__(self, offer: _Optional[_Union[SnapshotOffer, _Mapping]] = ..., position: _Optional[_Union[SnapshotPosition, _Mapping]] = ..., data: _Optional[_Union[SnapshotData, _Mapping]] = ..., end: _Optional[_Union[SnapshotEnd, _Mapping]] = ...) -> None: ...

class SnapshotOffer(_message.Message):
    __slots__ = ("cluster_id", "last_index", "last_term", "time_ms", "membership", "membership_index", "size", "digest", "elapsed_ms", "chain")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    LAST_TERM_FIELD_NUMBER: _ClassVar[int]
    TIME_MS_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_FIELD_NUMBER: _ClassVar[int]
    MEMBERSHIP_INDEX_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    DIGEST_FIELD_NUMBER: _ClassVar[int]
    ELAPSED_MS_FIELD_NUMBER: _ClassVar[int]
    CHAIN_FIELD_NUMBER: _ClassVar[int]
    cluster_id: str
    last_index: int
    last_term: int
    time_ms: int
    membership: bytes
    membership_index: int
    size: int
    digest: bytes
    elapsed_ms: int
    chain: bytes
    def __init__(self, cluster_id: _Optional[str] = ..., last_index: _Optional[int] = ..., last_term: _Optional[int] = ..., time_ms: _Optional[int] = ..., membership: _Optional[bytes] = ..., membership_index: _Optional[int] = ..., size: _Optional[int] = ..., digest: _Optional[bytes] = ..., elapsed_ms: _Optional[int] = ..., chain: _Optional[bytes] = ...) -> None: ...

class SnapshotPosition(_message.Message):
    __slots__ = ("offset",)
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    offset: int
    def __init__(self, offset: _Optional[int] = ...) -> None: ...

class SnapshotData(_message.Message):
    __slots__ = ("offset", "data")
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    offset: int
    data: bytes
    def __init__(self, offset: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class SnapshotEnd(_message.Message):
    __slots__ = ("refusal",)
    REFUSAL_FIELD_NUMBER: _ClassVar[int]
    refusal: str
    def __init__(self, refusal: _Optional[str] = ...) -> None: ...

class LogRecord(_message.Message):
    __slots__ = ("runs", "commit_index")
    RUNS_FIELD_NUMBER: _ClassVar[int]
    COMMIT_INDEX_FIELD_NUMBER: _ClassVar[int]
    runs: _containers.RepeatedScalarFieldContainer[bytes]
    commit_index: int
    def __init__(self, runs: _Optional[_Iterable[bytes]] = ..., commit_index: _Optional[int] = ...) -> None: ...

class State(_message.Message):
    __slots__ = ("term", "voted_for", "cluster_id", "server_id", "incarnation", "machine", "join_mark")
    TERM_FIELD_NUMBER: _ClassVar[int]
    VOTED_FOR_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SERVER_ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    MACHINE_FIELD_NUMBER: _ClassVar[int]
    JOIN_MARK_FIELD_NUMBER: _ClassVar[int]
    term: int
    voted_for: str
    cluster_id: str
    server_id: str
    incarnation: int
    machine: str
    join_mark: bytes
    def __init__(self, term: _Optional[int] = ..., voted_for: _Optional[str] = ..., cluster_id: _Optional[str] = ..., server_id: _Optional[str] = ..., incarnation: _Optional[int] = ..., machine: _Optional[str] = ..., join_mark: _Optional[bytes] = ...) -> None: ...

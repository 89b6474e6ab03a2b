"""A typed machine that applies entries without a cluster."""

from txraft.typed.calls.methods import decode_outcome, encode_call
from txraft.typed.state_machine import TypedStateMachine


class Log:
    """A replica, and all entries that it has applied."""

    def __init__(self, machine, first=None):
        self.replica, self.entries = TypedStateMachine(machine), []
        self.append(TypedStateMachine(first or machine).upgrade)

    @classmethod
    def of_level(cls, level, machine, first=None):
        """Return a log that began with the release of this level, and so with its revision of the parts."""
        log = cls(machine)
        log.replica, log.entries = TypedStateMachine(machine), []
        log.append(TypedStateMachine(first or machine).versions_entry(level))
        return log

    def append(self, entry):
        self.entries.append(entry)
        return self.replica.apply(len(self.entries), [entry], 1000)[0]

    def call(self, method, *args, **kwargs):
        return decode_outcome(method, self.append(encode_call(method, args, kwargs)))

    def ask(self, method, *args):
        return decode_outcome(method, self.replica.query(encode_call(method, args, {})))

    def begin(self, *level):
        """Return the entry that ends the attempt. `level` is that of all members, if it matters."""
        switching = self.replica.switching
        self.append(switching.begin(*level))
        attempt = switching.attempt()
        [*attempt.load(attempt.compute(lambda: None))]
        return switching.end(len(self.entries), attempt.digest, attempt.problem)

    def migrate(self, *level):
        """Return the problem."""
        self.append(self.begin(*level))
        return self.replica.switching.problem

    def replayed(self, machine):
        replica = TypedStateMachine(machine)
        replica.apply(1, self.entries, 1000)
        return replica

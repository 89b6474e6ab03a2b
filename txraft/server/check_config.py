"""For `--check-config`: checks that the installed code can run with the stored data, even while the server runs."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from itertools import chain

from txraft import features
from txraft.config.keys import Config
from txraft.config.plugins import counted_values
from txraft.config_values import plain_key, service_keys_of
from txraft.core.log import EntryKind
from txraft.core.membership import Membership
from txraft.deploy.rules.own_code import difference_from, id_of, wants_protection
from txraft.deploy.source_archive.collecting import codes_of, keyed_code
from txraft.deploy.texts import NEEDS_OPT_IN, changes
from txraft.errors import CannotStart, StorageError
from txraft.interfaces import IStateMachine
from txraft.machine_extras import ClassPlugin
from txraft.server.history.replay_plan import fingerprints_in
from txraft.server.history.service import make_history
from txraft.server.plan import Plan
from txraft.server.stored_state import stored_state
from txraft.sessions.active_code import Activate
from txraft.sessions.comparisons import ComparisonTable
from txraft.sessions.table import comparisons_after
from txraft.storage.peeking import Peeked, peek
from txraft.storage.stopped import Paths, ReadOnlyFiles, is_about_to_start
from txraft.user_code.dependencies import with_keys
from txraft.user_code.fingerprint import Code, code_of


def check_fit(plan: Plan, machine: IStateMachine, is_thorough: bool = False) -> list[str]:
    """
    Check the installed code against the stored data, and return the lines to print for the operator.

    These are notes on changed code, keys or versions, or a warning if the data can't be read. This runs no code from a
    source archive. It loads the state and replays the log only after an edit of a class whose objects may be stored.

    :param is_thorough: whether to also compile a class's SQL, or restore the snapshot with a plugin's changed code.
    :raises ConfigError: the server would refuse to start with this class.
    :raises CannotStart: the server would stop, because the plugin's `restore` fails; or a statement is wrong.
    """
    config, plugin = plan.config, plan.plugin
    code = None if isinstance(plugin, ClassPlugin) else code_of(type(machine))
    if not isinstance(plugin, ClassPlugin) and code is None:
        return []
    wrong_copy, on_version = "", list[str]()
    try:
        data, table = _read(config)
        active = table.code
        if isinstance(plugin, ClassPlugin):
            earlier, load = fingerprints_in(make_history(config).archive), functools.partial(stored_state, plan)
            code, wrong_copy, on_version = features.check_class(plugin.machine, config, data, active, earlier, load)
            # A wrong statement mustn't keep a server down.
            if is_thorough and features.has_store(plugin.machine) and not is_about_to_start(config.data_dir):
                on_version += features.check_sql(plugin.machine, data.first_chunk, data.entries(EntryKind.COMMAND))
    except (StorageError, ValueError) as error:
        return [f"warning: the code wasn't checked against the data in {config.data_dir}: {error}"]
    if wrong_copy:
        return [wrong_copy]
    has_past = data.first_chunk is not None or any(chain(*map(data.entries, (EntryKind.COMMAND, EntryKind.SESSION))))
    # A typed class's snapshots have txraft's own format, and `check_class` has compared their schemas.
    tries_restore = is_thorough and has_past and not isinstance(plugin, ClassPlugin)
    on_restore = [*_notes_on_restore(plan, machine, code, data, active)] if tries_restore and code else []
    if has_past and not (active or table.no_code) and wants_protection(plugin, machine) is None:
        return [f"warning: {NEEDS_OPT_IN}", *on_restore]
    return [*_notes_on_code(code, active), *_notes_on_keys(plan, code, active), *on_version, *on_restore]


def is_active(plan: Plan, machine: IStateMachine) -> bool:
    """Return whether the stored data shows that the installed code is the cluster's active code."""
    try:
        active = _read(plan.config)[1].code
    except (StorageError, ValueError):
        return False
    return active is not None and any(
        each.has_fingerprint(active.fingerprint) for each in codes_of(plan.plugin, machine)[:1]
    )


def certificate_warnings(config: Config) -> list[str]:
    """Return a warning if the stored membership omits this server, so that the members refuse its certificate."""
    try:
        data = _read(config)[0]
        stored = [data.membership, *(entry for _, entry in data.entries(EntryKind.CONFIGURATION))][-1]
        if not stored or config.server_id in Membership.decode(stored).members:
            return []
    except (StorageError, ValueError):
        return []  # `check_fit` reports this.
    return [
        f"{config.server_id} isn't a member according to its data, so the members' client ports refuse its "
        "certificate. Add this server, or give this host's programs a certificate from `raftctl certs --client NAME`"
    ]


def _read(config: Config) -> tuple[Peeked, ComparisonTable]:
    data = peek(ReadOnlyFiles(), Paths(config.data_dir, config.log_file, config.core_map_file, config.snapshot_dir))
    return data, comparisons_after(data.sessions, data.entries(EntryKind.CHECK))


def _notes_on_restore(
    plan: Plan, machine: IStateMachine, code: Code, data: Peeked, active: Activate | None
) -> Iterator[str]:
    """Try a plugin's `restore`, unless the installed code is the active code, and has written the snapshot."""
    writer = comparisons_after(data.sessions, ()).code if data.first_chunk else active
    keyed = keyed_code(plan.plugin, codes_of(plan.plugin, machine), plan.config.machine_options)
    if all(each and not difference_from(each, id_of(keyed, each)) for each in (writer, active)):
        return
    advice = f"Run `raftctl snapshot {plan.config.server_id}`, and check again"
    if not data.first_chunk:
        yield f"note: `restore` wasn't checked: this server has no snapshot of its state yet. {advice}"
        return
    # Imported only if needed, because it starts the replay's child.
    from txraft.server.check_restore import check_restore

    # A server writes another snapshot when it stops, and the installed code starts from that one.
    is_outdated = active and writer and writer.fingerprint != active.fingerprint
    notes = [f"note: the snapshot predates the active code, whose format may differ. {advice}"] if is_outdated else []
    try:
        yield check_restore(plan, machine, code.modules, bool(writer and not code.has_fingerprint(writer.fingerprint)))
    except CannotStart as error:
        raise CannotStart("\n".join([str(error), *notes])) from None
    if active and not code.has_fingerprint(active.fingerprint):
        yield from notes


def _notes_on_code(code: Code | None, active: Activate | None) -> Iterator[str]:
    if active and code and ((where := changes(code, active)) or not code.has_fingerprint(active.fingerprint)):
        yield f"note: the code has changed{where}, so starting it is a deployment; see docs/deploy.md"


def _notes_on_keys(plan: Plan, code: Code | None, active: Activate | None) -> Iterator[str]:
    # The hashes of keys are salted with the source, so they can't be compared if the code has changed.
    if not (active and code and code.has_fingerprint(active.fingerprint)):
        return
    keyed = with_keys(code, counted_values(plan.plugin, plan.config.machine_options))
    for name in active.differing_keys(id_of(keyed, active)):
        if plain_key(name) in service_keys_of(plan.plugin):
            yield f"note: the key {name} was added to service_keys, so it won't count as code after this deployment"
            continue
        yield (
            f"note: the key {name} has changed, so starting this server is a deployment. If no command depends on "
            "it, list it in the plugin's service_keys; see docs/plugin-keys.md#change-a-key-of-a-plugin"
        )

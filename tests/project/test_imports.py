"""The shape of the source: who may import whom, and what may stand nowhere."""

from __future__ import annotations

import ast
import functools
import graphlib
import pathlib
import re
import sys
from collections.abc import Iterator

import pytest
from twisted.trial.unittest import SynchronousTestCase

import txraft
from txraft import features

ROOT = pathlib.Path(__file__).parents[2]

# Part of txraft -> what of txraft it may import beside itself. The longest name that fits a module counts.
RULES = {
    "": "server.embedded.embedding typed user_code.loaded user_code.old_imports util.exports",
    "_proto": "",
    "util": "",
    "util.home_loop": "errors",
    "util.records": "util.fields util.written",
    "call_signatures": "errors features.Machine",
    "features": "api client.embedded kv parts typed util.exports",
    "errors": "",
    "reason_codes": "",
    "user_code": "util.written errors util.patches util.system",
    "user_code.tracer": "config_values user_code util.breakpoints util.patches",
    "source_check": "errors interfaces machine_extras user_code util.decorators util.fields util.loading util.written",
    "machine_extras": "user_code util.failure_log",
    "core": "",
    "interfaces": "seams",
    "seams": "core.levels core.log core.membership core.messages core.snapshot errors",
    "formats": "_proto core.log core.machine_id core.messages core.snapshot errors seams",
    "formats.framing": "",
    "sessions": "core.levels core.quorum errors",
    "storage": "core.cluster_id core.levels core.log core.machine_id core.messages core.snapshot errors formats seams "
    "util",
    "net": "__version__ core.cluster_id core.levels core.machine_id core.membership core.messages "
    "errors formats seams util",
    "net.lookups": "util.green",
    "net.socket_owners": "net.addresses util.system",
    "net.tcp": "net.addresses net.lookups net.trust",
    "net.trust": "",
    "node": "__version__ core errors formats.sentences interfaces machine_extras reason_codes seams sessions util",
    "deploy": "core errors formats.sentences interfaces machine_extras node reason_codes seams sessions user_code util",
    "deploy.replay.initial_state": "interfaces node.machine.state storage.files util.atomic",
    "deploy.switch.result_codec": "sessions.results user_code.fingerprint user_code.ownership util.fields util.records",
    "node.child_output": "",
    "node.forking": "errors node.child_output util.breakpoints util.system",
    "monitoring": "__version__ core deploy formats.sentences machine_extras reason_codes seams node util",
    "config_values": "errors net.addresses util.durations",
    "frontend": "config_values errors interfaces net.accounts net.addresses net.listening net.open_files net.tcp node "
    "reason_codes sessions util",
    "client": "call_signatures errors net.addresses net.client_tls net.lookups net.socket_owners net.tcp net.tls "
    "net.trust typed.calls "
    "typed.model.machine typed.model.numbering typed.model.parts typed.values.generics util.durations util.exports "
    "util.green util.home_loop util.real_time util.signals",
    "client.embedded": "client deploy.raft_node errors frontend machine_extras net.addresses node typed.calls util",
    "typed.admin.active_code": "admin.cli config core.log deploy.source_archive.archives errors sessions storage "
    "typed user_code util.development",
    "typed.admin": "admin config.plugins errors features machine_extras typed user_code util",
    "typed.spelling": "core.log sessions.table typed util.masking",
    "typed.startup": "config.keys core.log deploy.source_archive deploy.texts errors sessions storage typed user_code",
    "typed": "core.levels errors formats.sentences interfaces machine_extras source_check user_code util.decorators "
    "util.development util.differences "
    "util.duplicates util.durations util.fields util.real_time util.records util.replay util.signals "
    "util.failure_log util.masking util.patches util.tracebacks util.written",
    "typed.backups": "config_values core.machine_id errors interfaces storage.backup_file typed",
    "typed.plugin": "errors frontend interfaces machine_extras typed user_code.fingerprint",
    "typed.port": "errors frontend sessions.table typed.calls typed.relay util.presence util.slices",
    "typed.relay": "errors frontend typed.calls",
    "typed.calls.wire": "errors formats.framing",
    "api": "errors frontend net.http_heads net.origins sessions.idempotency typed util.presence",
    "parts": "Machine before_sending command helper on_leader query client.Remote errors util.exports",
    "parts.database": "Machine errors formats.sentences typed.calls.withheld typed.versions.scripts util.breakpoints "
    "util.space util.system",
    "parts.database.exporting": "errors parts.database storage.backup_file storage.files typed",
    "parts.database.operators": "errors parts.database typed",
    "parts.database.sums": "errors machine_extras parts.database",
    "parts.database.typos": "errors formats.sentences parts.database source_check typed",
    "parts.database.values": "errors parts.database.revision_rules parts.database.times typed.calls.withheld "
    "typed.model.scope typed.values util.fields",
    "parts.feed": "Machine helper query client.Remote errors parts typed.calls typed.model.machine typed.model.parts "
    "typed.model.scope typed.values.generics util.signals",
    "parts.jobs": "Machine command helper query client.Remote core.levels errors parts typed.calls.narrowing "
    "typed.calls.round_trip typed.calls.untyped typed.model.hooks typed.model.machine typed.model.parts "
    "typed.model.revisions typed.values.encoding typed.values.records util.exports util.fields util.signals",
    "parts.admin": "admin client errors machine_extras net.addresses parts typed",
    "parts.database.admin": "admin config.plugins core errors machine_extras parts.database storage typed util",
    "parts.database.machine_files": "deploy.raft_node errors machine_extras node reason_codes typed.model.stores util",
    "parts.jobs.admin": "admin errors parts.admin typed",
    "parts.locks.admin": "admin config.sources errors parts.admin typed",
    "kv": "errors frontend interfaces net.addresses net.tcp reason_codes sessions.users",
    "kv.store": "errors interfaces machine_extras sessions.users",
    "config": "config_values core.machine_id errors features frontend interfaces net.addresses user_code.libraries "
    "util",
    "config.disk": "config.data_paths config.keys core.machine_id errors storage",
    "admin": "__version__ config config_values core deploy errors features formats.sentences frontend interfaces "
    "machine_extras monitoring net node reason_codes seams sessions storage util",
    "admin.operations.entries": "core features machine_extras sessions util.masking",
    "admin.operations.watching": "frontend util.presence",
    "server": "admin call_signatures config config_values core.quorum deploy errors features frontend interfaces "
    "source_check.undeclared "
    "machine_extras net node reason_codes storage user_code.ownership util",
    "server.process.user_logging": "server.process.log_streams user_code.libraries user_code.ownership util",
    "server.check_config": "config.keys config.plugins core.log deploy.source_archive.collecting errors user_code "
    "core.membership interfaces deploy.rules deploy.texts server.plan "
    "config_values features machine_extras server.check_restore server.history server.stored_state sessions storage",
    "server.check_restore": "config_values deploy errors interfaces node server storage user_code",
    "server.restore_child": "config.plugins config_values deploy errors interfaces node seams server.isolation "
    "server.service user_code util",
    "server.rehearsal": "admin config config_values core deploy errors features interfaces machine_extras node "
    "server.history server.isolation sessions storage user_code util",
    "server.own_files": "config.disk config_values deploy errors interfaces node server storage user_code",
    "server.own_files_child": "config.plugins config_values core.log deploy node storage user_code util",
    "server.secret_values": "config_values errors user_code.redaction",
    "deploy.source_archive": "config.keys config.plugins config_values core.levels core.log deploy errors interfaces "
    "machine_extras node seams sessions storage.files storage.writer user_code util",
    "server.history": "admin.operations.entries config.keys core errors formats.sentences interfaces machine_extras "
    "node deploy server.plan sessions storage user_code util",
    "server.collector": "core.leader core.raft deploy.raft_node node util",
    "server.tap": "__version__ config config_values errors net.open_files server storage.writer util",
    "server.assembly": "admin config config_values deploy errors features frontend interfaces machine_extras "
    "monitoring net node reason_codes server source_check.check storage user_code util.development util.exiting",
    "dev": "source_check.check admin.cli admin.client admin.private_files config deploy.source_archive errors "
    "config_values formats.sentences interfaces machine_extras net.client_tls "
    "reason_codes server storage.stopped typed user_code util",
    "dev.ports": "config config_values dev.cluster errors interfaces",
    "dev.carry_over": "core deploy.source_archive dev.channel errors formats.sentences parts server.history "
    "sessions storage typed util",
    "testing.memory": "source_check.check client core.levels errors node.settings parts sessions typed "
    "machine_extras util.home_loop",
    "testing": "config.plugins config_values core deploy errors features formats interfaces machine_extras net node "
    "seams source_check storage typed user_code.launching util.exports util.tracebacks util.working_directory",
}
MAY_IMPORT = {
    f"txraft.{part}".rstrip("."): [f"txraft.{name}" for name in [part, *allowed.split()]]
    for part, allowed in RULES.items()
}
LAYERS = [tuple(re.findall(r"`(\w+)`", line)) for line in re.findall(r"(?m)^\d\. .*", txraft.__doc__)]
FORBIDDEN_MODULES = {"pickle", "cPickle", "marshal", "shelve", "dill", "yaml", "twisted.persisted", "twisted.spread"}
FORBIDDEN_CALLS = {"eval", "exec", "compile", "__import__"}
MAX_FUNCTION_LINES = 50


@functools.cache
def modules() -> list[tuple[str, ast.Module, str]]:
    """Name, tree and text of every module that we wrote and ship."""
    found = []
    for path in sorted([*ROOT.glob("txraft/**/*.py"), *ROOT.glob("twisted/plugins/*.py")]):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if not name.startswith("txraft._proto."):
            text = path.read_text()
            tree = ast.parse(text, str(path))
            if name == "txraft.node":
                # This import only tells type checkers the public path of `RaftNode`.
                tree = ast.parse(text.replace("    from txraft.deploy.raft_node import RaftNode", "    pass"))
            found.append((name, tree, text))
    return found


def imported(tree: ast.AST) -> Iterator[str]:
    """Every module that the tree imports anywhere; `from a import b` gives a.b, since b may be a module."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, "a relative import"
            names = (f"{node.module}.{alias.name}" for alias in node.names)
            yield from (name.replace("txraft.node.RaftNode", "txraft.deploy.raft_node.RaftNode") for name in names)


def is_within(name: str, package: str) -> bool:
    return name == package or name.startswith(f"{package}.")


def is_in(name: str, packages: tuple[str, ...]) -> bool:
    return any(is_within(name, f"txraft.{package}") for package in packages)


def is_of_service(name: str) -> bool:
    """Whether a module must work without layer 4: those of the layers below it, and those beside the layers."""
    return name.startswith("txraft.") and not is_in(name, (*LAYERS[3], *LAYERS[4], "features"))


def imports_between(importers: tuple[str, ...], targets: tuple[str, ...]) -> list[str]:
    trees = ((name, tree) for name, tree, _ in modules() if is_in(name, importers))
    return [f"{name}: {found}" for name, tree in trees for found in imported(tree) if is_in(found, targets)]


def package_of(path: str) -> str:
    """The package right below txraft that defines `path`: "typed" for txraft.typed.port, and for txraft.Machine."""
    name = path.split(".")[1]
    home = getattr(getattr(txraft, name, None), "__module__", None)
    return home.split(".")[1] if home else name


def wrong_imports(module: str, tree: ast.AST) -> list[str]:
    """What `module` imports of txraft and may not."""
    part = max((part for part in MAY_IMPORT if is_within(module, part)), key=len)
    allowed = MAY_IMPORT[part]
    return [
        name
        for name in imported(tree)
        if is_within(name, "txraft") and not any(is_within(name, package) for package in allowed)
    ]


def top_level_reactor_imports(tree: ast.Module) -> list[int]:
    """Lines on which importing the module imports the reactor."""
    inside = {id(node) for scope in ast.walk(tree) if is_function(scope) for node in ast.walk(scope)}
    return [
        node.lineno
        for node in ast.walk(tree)
        if isinstance(node, ast.Import | ast.ImportFrom)
        and id(node) not in inside
        and "twisted.internet.reactor" in imported(ast.Module([node], []))
    ]


def is_function(node: ast.AST) -> bool:
    return isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)


def forbidden(tree: ast.AST) -> list[str]:
    """Ways in which bytes could become code."""
    calls = [
        f"{node.func.id}() on line {node.lineno}"
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id in FORBIDDEN_CALLS
    ]
    return [name for name in imported(tree) if any(is_within(name, module) for module in FORBIDDEN_MODULES)] + calls


class ImportTests(SynchronousTestCase):
    @pytest.mark.gate
    def test_nothing_is_imported_upward_or_sideways(self) -> None:
        ours = [(name, tree) for name, tree, _ in modules() if is_within(name, "txraft")]
        wrong = {name: found for name, tree in ours if (found := wrong_imports(name, tree))}
        self.assertEqual(wrong, {})

    def test_the_modules_of_the_node_import_each_other_in_no_circle(self) -> None:
        """That holds for imports under `TYPE_CHECKING`, too."""
        trees = {name: tree for name, tree, _ in modules() if name.startswith("txraft.node.")}
        needs = {
            name: {path for found in imported(tree) for path in trees if is_within(found, path)}
            for name, tree in trees.items()
        }
        order = list(graphlib.TopologicalSorter(needs).static_order())
        self.assertGreater(order.index("txraft.node.node"), order.index("txraft.node.requests.forwarding"))

    @pytest.mark.gate
    def test_the_packages_import_each_other_in_no_circle(self) -> None:
        """
        Imports inside functions count, too. `txraft` itself only gathers names: each counts for its own package.
        `features` is the deliberate way up, and imports nothing until a name is used.
        """
        needs: dict[str, set[str]] = {}
        for name, tree, _ in modules():
            if name.startswith("txraft.") and name != "txraft.features":
                used = {package_of(found) for found in imported(tree) if found.startswith("txraft.")}
                needs.setdefault(package_of(name), set()).update(used - {package_of(name)})
        order = list(graphlib.TopologicalSorter(needs).static_order())
        self.assertGreater(order.index("client"), order.index("typed"))
        self.assertGreater(order.index("config"), order.index("frontend"))

    def test_the_package_and_the_architecture_show_each_package_in_the_same_layer(self) -> None:
        sections = re.findall(r"(?ms)^### \d\. .*?(?=^###)", (ROOT / "ARCHITECTURE.md").read_text())
        self.assertEqual([tuple(re.findall(r"(?m)^\| `(\w+)` \|", each)) for each in sections], LAYERS)
        packages = [path.parent.name for path in ROOT.glob("txraft/*/__init__.py")]
        self.assertEqual(sorted(packages), sorted(sum(LAYERS, ("_proto", "util"))))

    @pytest.mark.gate
    def test_raft_imports_no_other_layer(self) -> None:
        self.assertEqual(imports_between(LAYERS[0], sum(LAYERS[1:], ())), [])

    @pytest.mark.gate
    def test_the_service_imports_no_ready_made_machine(self) -> None:
        """Nor do the modules beside the layers, except for `features`. A name such as `txraft.Machine` counts, too."""
        found = [
            f"{name}: {path}"
            for name, tree, _ in modules()
            if is_of_service(name)
            for path in imported(tree)
            if path.startswith("txraft.") and package_of(path) in LAYERS[3]
        ]
        self.assertEqual(found, [])

    @pytest.mark.gate
    def test_the_service_names_ready_made_machines_only_in_its_tables(self) -> None:
        """A string counts, since it could be imported."""
        found = {
            name
            for name, tree, _ in modules()
            if is_of_service(name)
            for each in ast.walk(tree)
            if isinstance(each, ast.Constant) and isinstance(each.value, str) and is_in(each.value, LAYERS[3])
        }
        tables = {"txraft.admin.cli.raftctl", "txraft.user_code.old_imports"}
        # These only compare the module of a stack frame or of a class.
        self.assertEqual(found, tables | {"txraft.server.process.hangs", "txraft.admin.operations.entries"})

    def test_each_name_of_a_feature_has_the_same_home_for_type_checkers(self) -> None:
        declared = imported(ast.parse(pathlib.Path(features.__file__).read_text()))
        listed = [f"{home}.{name}" for home, names in features._NAMES.items() for name in names.split()]
        self.assertEqual(sorted(each for each in declared if is_in(each, LAYERS[3])), sorted(listed))

    @pytest.mark.gate
    def test_no_other_layer_imports_the_tools_for_development(self) -> None:
        self.assertEqual(imports_between(sum(LAYERS[:-1], ()), LAYERS[-1]), [])

    @pytest.mark.gate
    def test_ports_reach_the_server_only_through_the_frontend(self) -> None:
        """What reads the source archives, and the services for a database's file, aren't ports."""
        found = imports_between(("api", "kv", "parts", "typed"), ("node", "deploy", "server"))
        others = "txraft.typed.startup.", "txraft.typed.admin.active_code:", "txraft.parts.database.machine_files:"
        self.assertEqual([each for each in found if not each.startswith(others)], [])

    def test_monitoring_and_admin_read_the_node_only_through_its_inspector(self) -> None:
        """Beside the node's own interface, they only call the components that execute an operator's command."""
        components = "applier|admission|deployments|migrations|replicas|rollout|sessions|snapshots|succession|upgrades"
        found = {
            used
            for name, _, text in modules()
            if is_in(name, ("monitoring",)) or "admin" in name.split(".")
            for used in re.findall(rf"(?<!txraft\.)\bnode\.((?:{components})\.\w+|_\w+)", text)
        }
        commands = {"migrations.retry", "replicas.check", "replicas.rebuild", "snapshots.hold"}
        self.assertEqual(found, commands | {"rollout.keys_of_one_host", "rollout.warn_of_keys"})
        self.assertEqual([name for name, _, text in modules() if re.search(r"inspector\.(_|server\b)", text)], [])

    def test_the_operations_of_features_reach_the_machine_through_a_host(self) -> None:
        """Like a plugin, they don't use the node, except to find the machine and to run an operator's slow SQL."""
        texts = [text for name, _, text in modules() if is_in(name, LAYERS[3]) and "admin" in name.split(".")]
        found = {used for text in texts for used in re.findall(r"\b(?:operations|ops)\.node\b[.\w]*", text)}
        allowed = {"node.machine", "node.slow_queries", "node.inspector.is_rolling"}
        self.assertEqual({each.partition(".")[2] for each in found}, allowed)

    @pytest.mark.gate
    def test_only_raftctl_names_the_package_of_raftctl_dev(self) -> None:
        """Even a string counts, since it could be imported."""
        found = [
            name
            for name, tree, _ in modules()
            if not is_within(name, "txraft.dev")
            for path in [*imported(tree), *(each.value for each in ast.walk(tree) if isinstance(each, ast.Constant))]
            if isinstance(path, str) and is_within(path, "txraft.dev")
        ]
        self.assertEqual({*found}, {"txraft.admin.cli.raftctl"})

    @pytest.mark.gate
    def test_a_module_that_this_test_does_not_know_is_refused(self) -> None:
        unknown = [
            name
            for name, _, _ in modules()
            if name.startswith("txraft.") and not any(is_within(name, part) for part in MAY_IMPORT if part != "txraft")
        ]
        self.assertEqual(unknown, [])

    def test_the_core_imports_the_standard_library_only(self) -> None:
        for name, tree, _ in modules():
            if is_within(name, "txraft.core"):
                foreign = [
                    module
                    for module in imported(tree)
                    if module.split(".")[0] not in sys.stdlib_module_names and not is_within(module, "txraft.core")
                ]
                self.assertEqual(foreign, [], name)

    @pytest.mark.gate
    def test_framing_needs_a_checksum_and_nothing_else(self) -> None:
        for name, tree, _ in modules():
            if name == "txraft.formats.framing":
                foreign = {module.split(".")[0] for module in imported(tree)} - sys.stdlib_module_names
                self.assertEqual(foreign, {"google_crc32c"})

    @pytest.mark.gate
    def test_only_the_codec_imports_the_generated_module(self) -> None:
        importers = [name for name, tree, _ in modules() if any("raft_pb2" in module for module in imported(tree))]
        self.assertEqual(importers, ["txraft.formats.codec"])

    @pytest.mark.gate
    def test_no_module_imports_the_reactor_as_it_is_imported(self) -> None:
        found = {name: lines for name, tree, _ in modules() if (lines := top_level_reactor_imports(tree))}
        self.assertEqual(found, {})

    @pytest.mark.gate
    def test_nothing_turns_bytes_into_code(self) -> None:
        """T09. These three compile only the source of the user's imported modules, and never data."""
        found = {name: {it.split()[0] for it in each} for name, tree, _ in modules() if (each := forbidden(tree))}
        allowed = {"undo.twins": "compile()", "model.decimals": "exec()", "versions.literals": "eval()"}
        self.assertEqual(found, {f"txraft.typed.{name}": {call} for name, call in allowed.items()})

    @pytest.mark.gate
    def test_no_test_file_imports_another(self) -> None:
        """What tests share belongs in tests/support."""
        found = [
            f"{path.relative_to(ROOT)}: {name}"
            for path in sorted(ROOT.glob("tests/**/*.py"))
            for name in imported(ast.parse(path.read_text()))
            if any(part.startswith("test_") for part in name.split("."))
        ]
        self.assertEqual(found, [])

    def test_twisted_plugins_stays_a_directory_without_init(self) -> None:
        self.assertEqual([*ROOT.glob("twisted/__init__.py"), *ROOT.glob("twisted/plugins/__init__.py")], [])


@pytest.mark.gate
class SizeTests(SynchronousTestCase):
    def test_no_function_is_too_long_to_read(self) -> None:
        long = {
            f"{name}.{node.name}": length
            for name, tree, _ in modules()
            for node in ast.walk(tree)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
            and (length := (node.end_lineno or node.lineno) - node.lineno + 1) > MAX_FUNCTION_LINES
        }
        self.assertEqual(long, {})


class SelfTests(SynchronousTestCase):
    """The rules above find what they look for."""

    def test_planted_imports_are_found(self) -> None:
        cases = [
            ("txraft.core.log", "import txraft.errors", ["txraft.errors"]),
            ("txraft.net.peers", "from txraft.storage import wal", ["txraft.storage.wal"]),
            ("txraft.storage.wal", "def f():\n import txraft.node", ["txraft.node"]),
            ("txraft.kv.store.scripts", "def f():\n import txraft.kv.server", ["txraft.kv.server"]),
            ("txraft.kv.server.info", "import txraft.node.diagnosis.memory", ["txraft.node.diagnosis.memory"]),
            (
                "txraft.parts.jobs.admin.operations",
                "from txraft.node import RaftNode",
                ["txraft.deploy.raft_node.RaftNode"],
            ),
            ("txraft.typed.port", "from txraft.node import Session", ["txraft.node.Session"]),
            ("txraft.storage.wal", "from txraft.core.log import Log", []),
        ]
        for module, source, found in cases:
            self.assertEqual(wrong_imports(module, ast.parse(source)), found)

    def test_planted_reactors_are_found(self) -> None:
        self.assertEqual(top_level_reactor_imports(ast.parse("from twisted.internet import defer, reactor")), [1])
        self.assertEqual(top_level_reactor_imports(ast.parse("if 1:\n import twisted.internet.reactor")), [2])
        self.assertEqual(top_level_reactor_imports(ast.parse("def f():\n from twisted.internet import reactor")), [])

    def test_planted_loopholes_are_found(self) -> None:
        self.assertEqual(forbidden(ast.parse("import pickle")), ["pickle"])
        self.assertEqual(forbidden(ast.parse("from yaml import load")), ["yaml.load"])
        self.assertEqual(forbidden(ast.parse("x = eval('1')")), ["eval() on line 1"])

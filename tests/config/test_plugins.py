"""Finding the state machine that `state_machine` names, and the errors if there is none."""

from __future__ import annotations

import os
import pathlib
import sys
import tempfile

import pytest
import twisted.plugins
from twisted.trial.unittest import SynchronousTestCase

from txraft.config.plugins import command_from_text, find_state_machine, id_of, installed_state_machines
from txraft.errors import CommandRefused, ConfigError
from txraft.kv.store.entries import Query
from txraft.kv.store.machine import KeyValueMachine

PLUGIN = """
from zope.interface import implementer
from txraft.interfaces import IStateMachinePlugin

@implementer(IStateMachinePlugin)
class Plugin:
    name = {name!r}
    description = "for a test"

plugin = Plugin()
"""


class PluginTests(SynchronousTestCase):
    def install(self, file: str, name: str) -> pathlib.Path:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.patch(twisted.plugins, "__path__", [*twisted.plugins.__path__, directory.name])
        path = pathlib.Path(directory.name) / f"{file}.py"
        path.write_text(PLUGIN.format(name=name))
        return path

    def problem(self, wanted: str) -> str:
        return self.assertRaises(ConfigError, find_state_machine, wanted).problem

    def test_a_plugin_is_found_by_its_name(self) -> None:
        self.install("acme_found", "acme")
        self.assertEqual(find_state_machine("acme").description, "for a test")

    def test_kv_is_installed(self) -> None:
        self.assertEqual(find_state_machine("kv").name, "kv")

    def test_an_error_for_an_unknown_name_lists_the_installed_ones(self) -> None:
        self.install("acme_listed", "acme")
        advice = "use acme, coordinator, kv, or module:Class for your own class"
        self.assertEqual(self.problem("acne"), f"state_machine=acne is not installed; {advice}")

    def test_an_error_for_two_plugins_with_one_name_shows_both_files(self) -> None:
        first, second = sorted([self.install("acme_first", "acme"), self.install("acme_second", "acme")])
        self.assertEqual(
            self.problem("acme"), f"state_machine=acme is the name of 2 plugins; keep one of {first} and {second}"
        )

    def test_two_plugins_with_one_name_do_not_hide_other_plugins(self) -> None:
        self.install("acme_third", "acme")
        self.install("acme_fourth", "acme")
        self.assertEqual(find_state_machine("kv").name, "kv")

    def test_installed_plugins_are_sorted_by_name(self) -> None:
        self.install("acme_sorted", "zebra")
        self.assertEqual([plugin.name for plugin in installed_state_machines()], ["coordinator", "kv", "zebra"])

    def test_module_and_attribute_need_no_plugin_file(self) -> None:
        found = find_state_machine("twisted.plugins.txraft_machines:kv")
        self.assertEqual(found.name, "kv")

    def test_a_module_in_the_current_directory_is_found(self) -> None:
        directory = self.install("acme_here", "acme").parent
        # A script such as twistd has its own directory in the path instead.
        self.patch(sys, "path", [entry for entry in sys.path if entry not in ("", os.getcwd())])
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(directory)
        self.assertEqual(find_state_machine("acme_here:plugin").name, "acme")

    def test_a_plugin_file_in_the_current_directory_is_found(self) -> None:
        home = self.install("acme_unused", "unused").parent / "project"
        (home / "twisted" / "plugins").mkdir(parents=True)
        (home / "acme_code.py").write_text(PLUGIN.format(name="acme"))
        (home / "twisted" / "plugins" / "acme_local.py").write_text("from acme_code import plugin")
        self.patch(sys, "path", [entry for entry in sys.path if entry not in ("", os.getcwd())])
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(home)
        self.assertEqual(find_state_machine("acme").name, "acme")

    def test_a_class_in_the_place_of_an_instance_is_explained(self) -> None:
        path = self.install("acme_class", "acme")
        path.write_text(path.read_text().replace("Plugin()", "Plugin"))
        for wanted in ("acme", "twisted.plugins.acme_class:Plugin"):
            self.assertIn("add the line `plugin = Plugin()` to its file", self.problem(wanted))

    def test_a_plugin_is_found_although_twisteds_cache_has_missed_a_correction(self) -> None:
        path = self.install("acme_stale", "acme")
        path.write_text("from acme_stale_code import plugin")
        os.utime(path, (0, 0))
        self.patch(sys, "path", [*sys.path, str(home := path.parent / "code.d")])
        home.mkdir()
        right = PLUGIN.format(name="acme")
        (home / "acme_stale_code.py").write_text(right.replace("@implementer(IStateMachinePlugin)", ""))
        self.assertIn("decorate it with `@implementer(IStateMachinePlugin)`", self.problem("acme"))
        (home / "acme_stale_code.py").write_text(right)
        del sys.modules["acme_stale_code"], sys.modules["twisted.plugins.acme_stale"]
        self.assertEqual(find_state_machine("acme").name, "acme")
        self.assertIn("acme", [plugin.name for plugin in installed_state_machines()])

    def test_a_plugin_file_may_have_a_hyphen_in_its_name(self) -> None:
        self.install("twisted_acme-plugin", "acme")
        self.assertEqual(find_state_machine("acme").name, "acme")

    def install_beside_broken_file(self, file: str, broken: str) -> None:
        self.addCleanup(sys.modules.pop, f"twisted.plugins.{file}", None)
        self.install(file, "meter").with_name(f"{broken}.py").write_text("import removed_by_a_release")

    def test_an_old_copy_does_not_replace_a_plugin_file_that_is_broken(self) -> None:
        for copy, broken in [("acme_m-old", "acme_m"), ("acme-m (copy)", "acme-m"), ("old-meter", "meter")]:
            self.install_beside_broken_file(copy, broken)
            self.assertRegex(self.problem("meter"), f"plugins.{broken} can't be imported: .*removed_by_a_release")
            twisted.plugins.__path__.pop()
        self.flushLoggedErrors(ImportError)

    def test_an_unrelated_broken_file_does_not_stop_a_plugin_with_a_hyphen(self) -> None:
        self.install_beside_broken_file("acme-meter", "acme-meter-old")
        self.install("acme", "other").write_text("import removed_by_a_release")
        self.assertEqual(find_state_machine("meter").name, "meter")
        self.flushLoggedErrors(ImportError)

    def test_a_broken_file_whose_name_is_only_part_of_a_word_is_unrelated(self) -> None:
        self.install_beside_broken_file("acmeter-tools", "acme")
        self.assertEqual(find_state_machine("meter").name, "meter")
        self.flushLoggedErrors(ImportError)

    def test_an_error_blames_a_dot_in_the_name_of_a_plugin_file(self) -> None:
        path = self.install("acme.plugin", "acme")
        self.assertIn(f"{path} has a dot in its name; rename it", self.problem("acme"))

    def test_no_other_file_is_imported_if_twisted_finds_the_plugin(self) -> None:
        self.install("acme-unwanted", "unwanted")
        find_state_machine("kv")
        self.assertNotIn("twisted.plugins.acme-unwanted", sys.modules)

    def test_an_error_says_why_a_module_cannot_be_imported(self) -> None:
        why = f"there is no module no in {os.getcwd()}, and none is installed; run this command in its directory"
        self.assertEqual(self.problem("no.such:thing"), f"state_machine=no.such:thing can't be imported: {why}")
        self.assertIn("can't be imported: AttributeError", self.problem("txraft.errors:Nothing"))

    def test_an_attribute_that_is_not_a_plugin_is_an_error(self) -> None:
        self.assertEqual(
            self.problem("txraft.errors:ConfigError"),
            "state_machine=txraft.errors:ConfigError is not a plugin; name a subclass of txraft.Machine, or an "
            "object that provides IStateMachinePlugin",
        )

    def test_the_id_of_a_machine_has_the_version_if_the_plugin_has_one(self) -> None:
        self.install("acme_id", "acme")
        self.assertEqual(id_of(find_state_machine("acme")), "acme")
        self.assertEqual(id_of(find_state_machine("kv")), "kv/4")

    def test_a_plugin_that_takes_no_text_gets_none(self) -> None:
        self.install("acme_text", "acme")
        refusal = self.assertRaises(CommandRefused, command_from_text, find_state_machine("acme"), {}, "hello")
        self.assertIn("the state machine acme takes no commands as text", str(refusal))


def test_kv_takes_the_writes_that_telnet_clients_type() -> None:
    kv, machine = find_state_machine("kv"), KeyValueMachine()
    commands = [command_from_text(kv, {}, text) for text in ("set fruit red apple", "set nut x", "del nut")]
    machine.apply(1, commands, 0)
    assert [machine.query(bytes([Query.GET]) + key) for key in (b"fruit", b"nut")] == [b"red apple", None]


@pytest.mark.parametrize("text", ["", "hello", "get fruit", "set fruit", "SET fruit apple", "set fruit long"])
def test_kv_refuses_other_text_and_says_why(text: str) -> None:
    why = "kv_max_value_bytes=3" if text.endswith("long") else "expected set KEY VALUE or del KEY"
    with pytest.raises(CommandRefused, match=f"not a command for the state machine kv: .*{why}"):
        command_from_text(find_state_machine("kv"), {"kv_max_value_bytes": "3"}, text)

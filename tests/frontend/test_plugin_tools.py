"""What helps a plugin's author: commands as text, the TLS of a port, and warnings."""

from types import SimpleNamespace

import pytest
from twisted.application.internet import TCPServer
from twisted.internet.protocol import Factory
from twisted.protocols.policies import TimeoutFactory
from zope.interface import alsoProvides

from txraft import interfaces, load_backup
from txraft.admin.operations.entries import spelling_of
from txraft.config.plugins import find_state_machine
from txraft.frontend import Plugin, set_tls
from txraft.frontend.port import tls_of
from txraft.source_check.undeclared import undeclared_interfaces


@pytest.mark.parametrize(
    ("to_text", "shown"),
    [
        (bytes.hex, "61ff"),
        (None, r"a\xff"),
        (lambda command: "", r"a\xff"),
        (lambda command: "é\udcff", r"é\udcff"),
        (bytes.decode, r"a\xff (command_to_text failed with UnicodeDecodeError)"),
        (lambda command: None, r"a\xff (command_to_text failed with TypeError)"),
    ],
)
def test_each_command_has_a_text_whatever_the_plugin_does(to_text, shown):
    assert spelling_of(object(), SimpleNamespace(command_to_text=to_text))(b"a\xff") == [shown]


def test_a_tls_mode_holds_for_one_factory_and_its_wrappers():
    set_tls(factory := Factory(), "off")
    assert [*map(tls_of, (factory, TimeoutFactory(factory), Factory()))] == ["off", "off", "mutual"]


def test_wrong_arguments_are_refused():
    with pytest.raises(ValueError, match="use mutual, server or off"):
        set_tls(Factory(), False)
    for wrong in (Factory, TCPServer(0, Factory())):
        with pytest.raises(TypeError, match="the port's factory"):
            set_tls(wrong, "off")
    with pytest.raises(TypeError, match="a plugin instance"):
        load_backup(Plugin, "backup")


@pytest.mark.parametrize(
    ("interface", "name", "member"),
    [
        ("IComparedMachine", "digest", lambda self, _progress: {}),
        ("IComparedMachine", "digest", lambda self: {}),
        ("IComparedMachine", "digest_method", "1"),
        ("ITimedStateMachine", "next_timer_ms", property(lambda self: 1 / 0)),
        ("ITimeOfDayMachine", "next_time_ms", None),
        ("ISlicedMachine", "apply_until", lambda self, first_index, commands, time_ms, is_late: []),
        ("IPreparedRestore", "restoring", lambda self: None),
        ("ITextPlugin", "command_from_text", lambda self, text, options: b""),
    ],
)
def test_a_member_without_its_interface_gives_a_warning(interface, name, member):
    own = type("Own", (), {name: member})()
    [warning] = undeclared_interfaces(own, own)
    assert f"Own.{name}," in warning and f"@implementer({interface})" in warning
    alsoProvides(own, getattr(interfaces, interface))
    assert not [*undeclared_interfaces(own, own)]


def test_members_with_another_purpose_give_no_warning():
    class Own:
        restoring = False

        def advance(self, player, x, y): ...
        def chunks(self): ...
        def __getattr__(self, name): ...

    assert not [*undeclared_interfaces(Own(), Own())]
    for plugin in map(find_state_machine, ("kv", "coordinator")):
        assert not [*undeclared_interfaces(plugin, plugin.build({}))]

"""A plugin lists the keys that only its service gets."""

import os
import traceback

import pytest
from twisted.internet.testing import MemoryReactorClock
from twisted.python.usage import UsageError
from zope.interface import implementer
from zope.interface.verify import verifyObject

from txraft.config.embedded import write_settings
from txraft.config.plugins import command_from_text, counted_values, counted_variables
from txraft.config.report import origins
from txraft.config_values import build_with, service_keys_of
from txraft.errors import CannotStart, ConfigError
from txraft.frontend import Plugin
from txraft.frontend.options import TEXT, YES_NO, Key, Kind, parse_keys, whole
from txraft.interfaces import IStateMachinePlugin, ITextPlugin
from txraft.kv.store.machine import KeyValueMachine
from txraft.server.assembly import build_machine, make_server
from txraft.server.plan import make_plan
from txraft.server.tap import Options

OPTIONS = {"seats_fee": "5", "seats_token": "hunter2"}


@implementer(ITextPlugin)
class Undeclared(Plugin):
    """Its machine is whatever `read` makes of the options."""

    name, description = "seats", "Sells seats."

    def __init__(self, service_keys=None, read=lambda plugin, options: options):
        self.read = read
        if service_keys is not None:
            self.service_keys = service_keys

    def build(self, options):
        return self.read(self, options)

    def command_from_text(self, text, options):
        return self.read(self, options)


class Declared(Undeclared):
    keys = {
        "seats_fee": Key(whole(0, 99), "0", ""),
        "seats_token": Key(TEXT, None, ""),
        "seats_debug": Key(YES_NO, "${DEBUG:-no}", ""),
    }


@pytest.fixture
def plan(tmp_path):
    def plan(plugin, options=OPTIONS):
        return make_plan(None, [f"data_dir={tmp_path}", *map("=".join, options.items())], plugin)

    return plan


def test_the_attribute_is_optional():
    assert verifyObject(IStateMachinePlugin, Undeclared())


@pytest.mark.parametrize("kind", [set, frozenset, list, tuple])
@pytest.mark.parametrize("plugin_class", [Declared, Undeclared])
def test_build_gets_no_listed_key(plan, plugin_class, kind):
    made = plan(plugin_class(kind(["seats_token"])))
    assert (build_machine(made), made.warnings()) == ({"seats_fee": "5"}, [])
    assert made.config.machine_options == OPTIONS


@pytest.mark.parametrize("listed", ["seats_api_key", "SEATS_API_KEY", "seats-api-key"])
@pytest.mark.parametrize("written", ["seats_api_key", "SEATS_API_KEY", "seats_Api-Key"])
def test_the_spelling_of_a_listed_key_does_not_matter(plan, tmp_path, listed, written):
    made = plan(Undeclared({listed}), {written: "hunter2"})
    write_settings(made.config, "", service_keys_of(made.plugin))
    assert build_machine(made) == {} and "hunter2" not in (tmp_path / "embedded.conf").read_text()


def test_check_config_shows_no_listed_value_but_an_address(plan):
    made = plan(Undeclared({"seats_pin", "seats_port"}), {"seats_pin": "4711", "seats_fee": "5", "seats_port": "1"})
    shown = [line.split()[0] for line in origins(made.config, service_keys_of(made.plugin))]
    assert shown[1:] == ["seats_pin=...", "seats_fee=5", "seats_port=1"]


def test_parse_omits_them_only_where_the_machine_is_concerned():
    plugin = Declared({"seats_token", "seats_debug"}, lambda plugin, options: plugin.parse({**options}))
    assert build_with(plugin, OPTIONS) == command_from_text(plugin, OPTIONS, "") == {"seats_fee": 5}
    assert plugin.parse({}) == {"seats_fee": 0, "seats_token": None, "seats_debug": False}


def test_neither_a_listed_key_nor_its_variable_counts():
    plugin, options = Declared({"seats_token", "seats_debug"}), OPTIONS | {"seats_token": "${TOKEN:-a}"}
    assert (counted_values(plugin, options), counted_variables(plugin, options)) == ({"seats_fee": "5"}, {})


@pytest.mark.parametrize(
    ("read", "named"),
    [
        (lambda plugin, options: options["seats_token"], "seats_token"),
        (lambda plugin, options: plugin.parse(options)["seats_debug"], "seats_debug"),
        (lambda plugin, options: int(options.get("seats_token", "")), "seats_debug, seats_token"),
    ],
)
def test_a_build_that_needs_a_listed_key_is_told_why_it_lacks_it(plan, read, named):
    with pytest.raises(CannotStart, match=f"doesn't get {named}, which the plugin lists in service_keys"):
        build_machine(plan(Declared({"seats_token", "seats_debug"}, read)))


def test_a_bug_in_build_keeps_its_traceback_and_gains_a_note(plan):
    with pytest.raises(AttributeError) as caught:
        build_machine(plan(Declared({"seats_token"}, lambda plugin, options: options.get("seats_token").encode())))
    assert "doesn't get seats_token, which the plugin lists in service_keys" in caught.value.__notes__[0]


def test_without_a_list_the_service_and_the_hashes_get_what_build_has_made_of_the_options(plan):
    """As in release 0.8. With other hashes, the upgrade would be a deployment."""
    made = plan(Undeclared(read=lambda plugin, options: options.setdefault("seats_rows", "9")))
    build_machine(made)
    assert made.config.machine_options == OPTIONS | {"seats_rows": "9"}


def test_an_error_about_another_key_stays_as_it_is():
    with pytest.raises(ConfigError, match=r"^seats_fee=many [^`]*$"):
        build_with(Declared({"seats_token"}, Plugin.parse), {"seats_fee": "many"})


@pytest.mark.parametrize(
    ("plugin", "advice"),
    [
        (Declared("seats_token"), "is a string; write a set"),
        (Undeclared("token"), "is a string; write a set"),
        (Declared({"token"}), "has 'token', .* did you mean seats_token"),
        (Undeclared({"token"}), "has 'token', .* did you mean seats_token"),
        (Undeclared({"shop_token"}), "has 'shop_token', .* did you mean seats_token"),
        (Declared({"seats_tokn"}), "has 'seats_tokn', .* did you mean seats_token"),
        (Undeclared({"seats_token", "verbose"}), "has 'verbose', .* begin with seats_"),
        (Undeclared({"seats_token, seats_debug"}), "isn't one of its keys"),
        (Undeclared({"seats_tokenseats_debug"}), "is a comma missing after seats_token"),
        (Undeclared({"seats_debugseats_token"}), "is a comma missing after seats_debug"),
        (Undeclared({"seats_*"}), "list full names"),
        (Undeclared({"admin_token_file"}), "has 'admin_token_file', "),
    ],
)
def test_a_wrong_list_is_refused(plan, plugin, advice):
    with pytest.raises(CannotStart, match=f"^service_keys of the plugin seats .*{advice}"):
        plan(plugin)


def test_a_possible_typo_among_undeclared_keys_is_a_warning(plan):
    [warning] = plan(Undeclared({"seats_tokn", "seats_debug"})).warnings()
    assert "seats_tokn, but the settings have seats_token," in warning and "plugin or in the settings" in warning


@pytest.mark.parametrize("is_set", [False, True])
@pytest.mark.parametrize("name", ["seats_max_seats_per_row", "seats_loveseats_pin"])
def test_a_key_may_have_the_prefix_twice(plan, name, is_set):
    made = plan(Undeclared({name}), {"seats_max": "9"} | ({name: "4"} if is_set else {}))
    assert (build_machine(made), made.warnings()) == ({"seats_max": "9"}, [])


def test_the_list_is_no_key_of_raft_conf(plan):
    with pytest.raises(CannotStart, match="service_keys is an attribute of the plugin"):
        plan(Undeclared(), {"service_keys": "seats_token"})


def test_a_wrong_value_of_another_key_is_not_blamed_on_the_list(plan):
    plugin = Undeclared({"seats_token"}, lambda plugin, options: int(options["seats_fee"]))
    with pytest.raises(CannotStart, match="'five'") as caught:
        build_machine(plan(plugin, OPTIONS | {"seats_fee": "five"}))
    assert "seats_token" not in str(caught.value)


@pytest.mark.parametrize("value", [{"billing": "sk-123"}, ["sk-123"], {"sk-123"}, "sk-123", [123], len, True])
def test_an_attribute_with_another_purpose_is_ignored(plan, value):
    made = plan(Declared(value))
    [warning] = made.warnings()
    assert build_machine(made) == OPTIONS and "ignores Declared.service_keys" in warning and "123" not in warning


def test_a_property_that_works_only_later_is_ignored(plan):
    class Older(Declared):
        service_keys = property(lambda self: 1 / 0)

    assert build_machine(plan(Older())) == OPTIONS


def refusal_without_secret(function, *arguments):
    """Return the message. Neither it nor a cause may show the beginning or the end of a secret."""
    with pytest.raises((CannotStart, UsageError)) as caught:
        function(*arguments)
    printed = "".join(traceback.format_exception(caught.value))
    assert "Xy7" not in printed and "kq2" not in printed
    return str(caught.value)


def with_token(kind):
    plugin = Declared({"seats_token"})
    plugin.keys = {"seats_token": Key(kind, None, "")}
    return plugin


@pytest.mark.parametrize("text", ["'Xy7$kq2'", "Xy7${kq2}", "$kq2", "Xy7{kq2}", '"Xy7<kq2>" ; old'])
def test_a_secret_that_looks_like_a_template_is_hidden_and_the_advice_works(plan, monkeypatch, text):
    plugin = with_token(TEXT)
    assert "write seats_token=$VARIABLE" in refusal_without_secret(plan, plugin, {"seats_token": text})
    monkeypatch.setenv("VARIABLE", text)
    assert plugin.parse(plan(plugin, {"seats_token": "$VARIABLE"}).config.machine_options) == {"seats_token": text}


@pytest.mark.parametrize("text", ["Xy7", "Xy7kq2", "'Xy7 kq2'", "Xy7\\kq2", "Xy7\u200bäkq2", "$TOKEN"])
@pytest.mark.parametrize("kind", [YES_NO, Kind("", int), Kind("", lambda text: {}[text.encode()])])
def test_a_wrong_value_of_a_listed_key_is_hidden(plan, monkeypatch, kind, text):
    monkeypatch.setenv("TOKEN", "Xy7äkq2")
    assert "seats_token" in refusal_without_secret(plan, with_token(kind), {"seats_token": text})


def test_a_short_value_does_not_garble_the_advice(plan):
    message = refusal_without_secret(plan, with_token(whole(1, 9)), {"seats_token": "a"})
    assert message == "--set seats_token: seats_token=... is not a whole number; use 1 to 9"


def test_a_warning_hides_it_too(plan):
    made = plan(with_token(Kind("", str.upper, doubt=lambda value: "is weak")), {"seats_token": "Xy7kq2"})
    assert made.warnings() == ["--set seats_token: seats_token=... is weak"]


def raise_with_cause(options):
    raise RuntimeError("no login") from KeyError(options["seats_token"])


def with_front_end(use):
    plugin = Undeclared({"seats_token"}, lambda plugin, options: KeyValueMachine())
    plugin.front_end = lambda host, machine, options: use(options)
    return plugin


@pytest.mark.parametrize(
    "use",
    [
        lambda options: int(options["seats_token"]),
        lambda options: os.stat(options["seats_token"]),
        lambda options: parse_keys(Declared.keys, options),
        raise_with_cause,
    ],
)
def test_an_error_of_the_service_hides_it(plan, use):
    refusal_without_secret(make_server, plan(with_front_end(use), {"seats_token": "Xy7$kq2"}), MemoryReactorClock())


def test_another_error_of_the_service_keeps_its_traceback(plan):
    with pytest.raises(ZeroDivisionError):
        make_server(plan(with_front_end(lambda options: 1 / 0)), MemoryReactorClock())


@pytest.mark.parametrize("rest", [":Xy7$kq2==", " Xy7kq2", " Xy7kq2==", "'Xy7kq2'"])
def test_a_mistyped_setting_hides_it(rest):
    message = refusal_without_secret(make_plan, None, [f"seats_token{rest}"], with_token(TEXT))
    assert message.startswith("--set seats_token: ")


@pytest.mark.parametrize("line", ["seats_token=Xy7kq2", "--set seats_token Xy7kq2", "--set seats_token=Xy7 kq2"])
def test_a_stray_argument_hides_it(line):
    assert "seats_token" in refusal_without_secret(Options().parseOptions, line.split())

"""A value with variables gets the shell's value or is refused, and a plugin's key never changes its value."""

import random
import shutil
import subprocess

import pytest

from txraft.config.keys import KEYS
from txraft.config.plugins import counted_values, counted_variables
from txraft.config.reading import parse_config
from txraft.config_values import PATH, TEXT, Key, whole
from txraft.errors import ConfigError
from txraft.frontend import Plugin

VARIABLES = {"HOME": "/home/ann", "A": "a", "PORT": "4000", "ODD": "$A {x} 'y'", "EMPTY": ""}


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    for name, value in VARIABLES.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("UNSET", raising=False)


def parse(line, key=None):
    keys = key and {"till_x": key}
    return parse_config(f"state_machine=till\n{line}", "/etc/raft/raft.conf", machine_keys=lambda _: keys)


def problem(line, key=None):
    with pytest.raises(ExceptionGroup) as caught:
        parse(line, key)
    return "\n".join(map(str, caught.value.exceptions))


def random_text(rng, depth=0):
    def piece():
        name = rng.choice([*VARIABLES, "UNSET", "UNSET"])
        if depth < 6 and rng.random() < 0.45:
            operator, quote = rng.choice([":-", ":-", ":-", "-", "-", ":?", ":+", "%"]), rng.choice(["", "", '"'])
            return f"${{{name}{operator}{quote}{random_text(rng, depth + 1)}{quote}}}"
        return rng.choice([f"${name}/", f"${{{name}}}", "x", "/y", ".z", "a b", "-", ":", "$(echo c)", "`echo c`"])

    return "".join(piece() for _ in range(rng.randint(1, 2)))


@pytest.mark.gate
@pytest.mark.skipif(not shutil.which("bash"), reason="bash is the judge")
def test_an_accepted_value_is_the_one_that_bash_gives():
    rng, accepted = random.Random(1), []
    for text in sorted({random_text(rng) for _ in range(2000)}):
        for key in (KEYS["state_machine"], Key(TEXT, None, "")):
            try:
                if not key.is_ambiguous(text):
                    accepted.append((text, key.parse("x", text)))
            except ConfigError:
                pass
    script = "".join(f'printf "%s\\n" "{text}"\n' for text, _ in accepted)
    done = subprocess.run([shutil.which("bash")], input=script, env=VARIABLES, capture_output=True, text=True)
    assert accepted == [*zip((text for text, _ in accepted), done.stdout.splitlines(), strict=True)]
    assert sum(text.count("${") > 2 for text, _ in accepted) > 100


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("${UNSET:-$HOME/.local/share}/raft", "/home/ann/.local/share/raft"),
        ("${UNSET:-${HOME}}/x", "/home/ann/x"),
        ("${HOME:-${UNSET}}/x", "/home/ann/x"),
        ("${UNSET:-${EMPTY:-~/x}}", "/home/ann/x"),
        ('${UNSET:-"$HOME"/x}', "/home/ann/x"),
        ("${UNSET:-'/my data'}", "/my data"),
        ("${UNSET-/x}", "/x"),
        ("/x${EMPTY-y}", "/x"),
        ("${HOME:?set it}/x", "/home/ann/x"),
        ("${HOME:-$(pwd)}", "/home/ann"),
    ],
)
def test_a_path_gets_the_value_of_the_shell(text, path):
    assert parse(f"data_dir={text}").data_dir == path


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("${EMPTY:?}", "variable EMPTY"),
        ("${EMPTY:-$UNSET/x}", "variable UNSET"),
        ("${UNSET:-$(pwd)}", "at $("),
        ("${UNSET:-`pwd`}", "at `"),
        ("${HOME:+x}", "at ${"),
        ("${HOME:-${A}", "at ${"),
        ("%AppData%/raft", "at %AppData%"),
        ("$$HOME/raft", "at $$"),
        ("\\$HOME/raft", "at \\$"),
    ],
)
def test_other_forms_are_refused_with_their_cause(text, cause):
    assert cause in problem(f"data_dir={text}")


@pytest.mark.parametrize(
    ("text", "value"),
    [
        *((text, text) for text in ("pa$$", "5$", "a}b{", "%pw%", "~/x")),
        *((f"${{UNSET:-{text}}}", text) for text in ("~/x", '{"a": 1}', '["a"]', "<none>", "it's", "5$", "\\t")),
        ("$$A", "$a"),
        ("$ODD", VARIABLES["ODD"]),
        ("${A:-$HOME}", "a"),
    ],
)
def test_a_key_of_a_plugin_keeps_its_value(text, value):
    key = Key(TEXT, None, "")
    assert key.parse("till_x", parse(f"till_x={text}", key).machine_options["till_x"]) == value


def test_a_plugin_that_declares_no_keys_gets_the_text():
    assert parse("till_x=${UNSET:-$HOME}$(a)").machine_options == {"till_x": "${UNSET:-$HOME}$(a)"}


@pytest.mark.parametrize("kind", [TEXT, PATH])
@pytest.mark.parametrize(
    ("text", "archived"), [("${UNSET:-$HOME/x}", "$HOME/x"), ("${A:-${HOME}}", "a}"), ("${UNSET:-Xy7$kq2}", "Xy7$kq2")]
)
def test_a_key_of_a_plugin_is_refused_instead_of_changed_but_an_archive_keeps_its_value(kind, text, archived):
    key = Key(kind, None, "")
    for refusal in (problem(f"till_x={text}", key), problem("", Key(kind, text, ""))):
        assert "write till_x=$VARIABLE" in refusal and archived not in refusal
    plugin = type("Till", (Plugin,), {"name": "till", "keys": {"till_x": key}})()
    assert key.parse("till_x", text) == counted_values(plugin, {"till_x": text})["till_x"] == archived


def test_a_number_of_a_plugin_may_have_a_variable_in_its_default_which_is_archived():
    key = Key(whole(1, 9999), None, "")
    options = parse("till_x=${UNSET:-$PORT}", key).machine_options
    plugin = type("Till", (Plugin,), {"name": "till", "keys": {"till_x": key}})()
    assert key.parse("till_x", options["till_x"]) == 4000
    assert counted_variables(plugin, options) == {"UNSET": None, "PORT": "4000"}

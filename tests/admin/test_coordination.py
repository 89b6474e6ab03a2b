"""Locks, jobs and schedules at the admin port and in `raftctl`, on simulated servers."""

from __future__ import annotations

import io
import json
import shlex
import signal
from datetime import timedelta
from types import SimpleNamespace

import attrs
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.support.coordinated import ESCAPES, Site
from tests.support.http import started
from txraft import Machine, command
from txraft.admin.cli import raftctl
from txraft.admin.client.asking import ErrorResponse
from txraft.admin.problems import Unreachable
from txraft.config.sources import from_environment
from txraft.parts import Coordinator, Jobs, Locks
from txraft.parts.admin import local
from txraft.parts.locks.admin import command as lock
from txraft.typed.calls.methods import encode_call
from txraft.typed.model.parts import layout_of

TAKE = {"name": "a", "claim": "x", "lease_ms": 30_000, "owner": "ann"}


class Mailer(Machine):
    jobs: Jobs[str]

    @command
    def put_odd(self) -> None:
        self.jobs.put("\ud83d")
        self.jobs.put("x" * 1_000_000)


def metrics(site):
    families = text_string_to_metric_families(site.admin.ask("GET", "/metrics").text)
    return {(each.name, *sorted(each.labels.values())): each.value for family in families for each in family.samples}


@pytest.mark.gate
def test_raftctl_jobs_shows_queues_locks_and_slots_and_keeps_text_as_text(monkeypatch):
    site = Site()
    site.fail(ESCAPES, ESCAPES)
    site.call(Coordinator.jobs.put, 1)
    site.call(Coordinator.jobs.put, 2, delay=timedelta(days=1))
    site.call(Coordinator.locks.acquire, ESCAPES, "x", timedelta(days=1), "ann")
    site.call(Coordinator.schedule.add, "nightly", every=timedelta(days=1))
    site.cluster.run(5)
    status, text = site.raftctl(monkeypatch)
    rows = [" ".join(line.split()) for line in text.splitlines()]
    assert status == 0
    assert {r"jobs \x1b[2J<b>\n 0 0 1 -", "jobs - 2 (1 due) 0 0 due for 5 s"} <= {*rows}
    [holder] = site.admin.ask("GET", "/v1/jobs").json["locks"][0]["holders"]
    since = site.call_query(Coordinator.locks.holders, ESCAPES)[0].since
    assert holder == {"owner": "ann", "token": 1, "since_s": since.timestamp()}
    assert rf"locks \x1b[2J<b>\n ann {since:%Y-%m-%d %H:%M:%S} 1 0" in rows
    assert [row for row in rows if row.startswith("schedule nightly every 1 d") and "00:00:00" in row]
    assert site.raftctl(monkeypatch, "failed")[1].count(r"\x1b[2J<b>\n") == 3
    assert json.loads(site.raftctl(monkeypatch, "failed", "--json")[1])["jobs"][0]["payload"] == ESCAPES


class Tenants(Machine):
    jobs: Jobs[int]

    @command
    def fill(self, idle: int, failing: int) -> None:
        for number in range(idle + failing):
            self.jobs.put(number, queue=(queue := f"{number:0256}"), attempts=1)
            if number >= idle and (job := self.jobs.claim("ann", queue=queue)):
                self.jobs.fail(job.id, job.token, "no")


@pytest.mark.gate
def test_failed_jobs_are_found_behind_a_thousand_other_queues(monkeypatch):
    site = Site(Tenants)
    site.call(Tenants.fill, 1000, 3)
    assert [job["id"] for job in json.loads(site.raftctl(monkeypatch, "failed", "--json")[1])["jobs"]] == [
        1001,
        1002,
        1003,
    ]
    assert site.raftctl(monkeypatch, "drop", "1001") == (0, "Dropped: 1 failed job.\n")
    assert site.raftctl(monkeypatch, "retry", "--all") == (0, "Queued again: 2 failed jobs.\n")


@pytest.mark.gate
def test_all_means_more_queues_than_a_follower_can_pass_on_in_one_message(monkeypatch):
    site = Site(Tenants)
    site.node.settings = site.node._server.settings = attrs.evolve(site.node.settings, max_append_bytes=300_000)
    site.call(Tenants.fill, 0, 1100)
    assert site.raftctl(monkeypatch, "drop", "--all") == (0, "Dropped: 1,100 failed jobs.\n")


def test_retrying_all_reports_the_jobs_whose_key_is_in_use(monkeypatch):
    site = Site()
    for payload in "ab":
        site.call(Coordinator.jobs.put, payload, key="sync", attempts=1)
        job = site.call(Coordinator.jobs.claim, "ann")
        site.call(Coordinator.jobs.fail, job.id, job.token, "no")
    status, text = site.raftctl(monkeypatch, "retry", "--all")
    assert status == 0
    assert text.startswith("Queued again: 1 failed job.\nSome jobs are still failed, because other jobs have their")
    assert [job.payload for job in site.call_query(Coordinator.jobs.failed)] == ["b"]


def test_failed_jobs_are_retried_and_dropped(monkeypatch):
    site = Site()
    for queue in "aaabb":
        site.fail("x", queue)
    assert site.raftctl(monkeypatch, "retry", "1") == (0, "Queued again: 1 failed job.\n")
    status, text = site.raftctl(monkeypatch, "drop", "2", "1")
    assert status == 1
    assert text.startswith("Dropped: 1 failed job.\nSkipped 1: there is no such failed job. `drop --force` deletes")
    assert site.raftctl(monkeypatch, "drop", "--all", "--queue", "b") == (0, "Dropped: 2 failed jobs.\n")
    assert site.admin.post("/v1/jobs/retry", {"all": True}).json == {"count": 1, "skipped": []}
    [queue] = site.admin.ask("GET", "/v1/jobs").json["queues"]
    assert (queue["name"], queue["waiting"], queue["failed"]) == ("a", 2, 0)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("linesep", "typed", "payload"), [("\r\n", b"a\r\n", "a"), ("\r\n", b"a\n", "a"), ("\n", b"a\r\n", "a\r")]
)
def test_a_payload_from_stdin_loses_the_line_end_of_its_system(monkeypatch, linesep, typed, payload):
    site = Site(Mailer)
    monkeypatch.setattr("os.linesep", linesep)
    monkeypatch.setattr("sys.stdin", SimpleNamespace(buffer=io.BytesIO(typed)))
    assert site.raftctl(monkeypatch, "put", "-")[0] == 0
    assert json.loads(site.raftctl(monkeypatch, "waiting", "--json")[1])["jobs"][0]["payload"] == payload


def test_any_job_is_listed_and_dropped(monkeypatch):
    site = Site(Mailer)
    for _ in range(2):
        site.call(Mailer.put_odd)
    site.call(Mailer.jobs.put, "fine", key="k")
    # The answer can't be delivered.
    site.servers.result(site.node.propose(encode_call(Mailer.jobs.claim, ("ann",), {})))
    listed = "".join(site.raftctl(monkeypatch, state)[1] for state in ("waiting", "running", "failed"))
    assert (listed.count(r"\ud83d"), listed.count("xxx..."), listed.count("fine")) == (2, 2, 1)
    assert site.raftctl(monkeypatch, "drop", "--force", "1", "2", "3", "4", "9") == (
        1,
        "Dropped: 4 jobs.\nSkipped 9: there is no such job.\n",
    )
    assert [job["id"] for job in json.loads(site.raftctl(monkeypatch, "waiting", "--json")[1])["jobs"]] == [5]


def test_a_waiting_job_is_cancelled_by_id_or_key_and_a_running_one_is_not(monkeypatch):
    site = Site()
    for key in "abc":
        assert site.raftctl(monkeypatch, "put", "--queue", "q", "--key", key, key) == (0, f"{'abc'.index(key) + 1}\n")
    site.call(Coordinator.jobs.claim, "ann", queue="q")
    assert site.raftctl(monkeypatch, "running")[1].split()[-9:] == ["jobs", "q", "1", "ann", "1", "of", "10", "a", "a"]
    assert "last part, use --part jobs --after 2" in site.raftctl(monkeypatch, "waiting", "--count", "1")[1]
    status, text = site.raftctl(monkeypatch, "cancel", "1", "2")
    assert (status, text.startswith("Cancelled: 1 waiting job.\nSkipped 1: there is no such waiting job")) == (1, True)
    assert site.raftctl(monkeypatch, "cancel", "--key", "c")[0] == 1
    assert site.raftctl(monkeypatch, "cancel", "--key", "c", "--queue", "q") == (0, "Cancelled: 1 waiting job.\n")
    assert site.raftctl(monkeypatch, "waiting") == (0, "There are no waiting jobs.\n")


def test_a_put_without_an_answer_is_not_repeated(monkeypatch):
    site = Site()
    site.servers.lose_answer_of = "/v1/jobs/put"
    status, text = site.raftctl(monkeypatch, "put", "x")
    assert (status, "It is unknown whether" in text, site.call_query(Coordinator.jobs.totals).put) == (1, True, 1)


@pytest.mark.gate
def test_the_last_run_is_shown_and_measured(monkeypatch):
    site = Site()

    def run(claim, status):
        turn = {"name": "backup", "claim": claim}
        assert site.admin.post("/v1/locks/once", turn | {"period_ms": 60_000, "owner": "db1:7"}).json["is_turn"]
        assert "no end recorded" in site.raftctl(monkeypatch)[1]
        site.admin.post("/v1/locks/acquire", TAKE | turn | {"owner": "db1:7"})
        assert "running" in site.raftctl(monkeypatch)[1].split("once per")[1]
        site.cluster.run(3)
        site.admin.post("/v1/locks/finish", turn | {"status": status, "give_back": True})
        site.admin.post("/v1/locks/release", turn)
        return site.call_query(Coordinator.locks.last_run, "backup")

    good, bad = run("a", 0), run("b", 3)
    row = f"backup 1 min {bad.started:%F %T} db1:7 3 s failed: status 3 {good.ended:%F %T}"
    assert row in " ".join(site.raftctl(monkeypatch)[1].split())
    found = metrics(site)
    assert found["txraft_once_started_timestamp_seconds", "backup", "db1", "locks"] == bad.started.timestamp()
    assert found["txraft_once_succeeded_timestamp_seconds", "backup", "locks"] == good.ended.timestamp()
    assert found["txraft_once_exit_status", "backup", "locks"] == 3
    assert round(found["txraft_once_duration_seconds", "backup", "locks"]) == 3


def test_answers_are_bounded_and_say_so():
    site = Site()
    for queue in "aab":
        site.fail(["x" * 10_000] * 20, queue)
    overview = site.admin.ask("GET", "/v1/jobs?count=1").json
    assert (len(overview["queues"]), overview["cut"]) == (1, ["queues"])
    page = site.admin.ask("GET", "/v1/jobs/failed?count=2&payloads=true").json
    assert ([(job["id"], len(job["payload"])) for job in page["jobs"]], page["is_cut"]) == ([(1, 503), (2, 503)], True)
    page = site.admin.ask("GET", "/v1/jobs/failed?count=2&after=1").json
    assert ([job["id"] for job in page["jobs"]], page["is_cut"]) == ([2, 3], False)


def test_a_monitor_sees_numbers_but_no_payload_or_error_and_takes_no_lock():
    site, monitor = Site(token=b"o" * 16, monitor_token=b"m" * 16), {"authorization": f"Bearer {'m' * 16}"}
    site.fail("private")
    assert [*site.admin.ask("GET", "/v1/jobs/failed", **monitor).json["jobs"][0]] == [
        *("part", "queue", "id", "attempts", "time_s")
    ]
    assert site.admin.ask("GET", "/v1/jobs/failed?payloads=true", **monitor).code == 403
    site.call(Coordinator.jobs.put, "private", key="private")
    assert "private" not in site.admin.ask("GET", "/v1/jobs/waiting", **monitor).text
    for state in ("waiting", "running"):
        assert site.admin.ask("GET", f"/v1/jobs/{state}?payloads=true", **monitor).code == 403
    for path, body in (("locks/acquire", TAKE), ("jobs/put", {"payload": "x"}), ("jobs/cancel", {"ids": [2]})):
        assert site.admin.post(f"/v1/{path}", body, **monitor).code == 403
    assert site.admin.ask("GET", "/v1/jobs").code == 401


class Twice(Machine):
    a: Locks
    b: Locks
    mails: Jobs[str]
    faxes: Jobs[str]


@pytest.mark.gate
def test_raftctl_does_not_guess_between_two_parts(monkeypatch):
    site = Site(Twice)
    assert "a and b; choose one with --part" in site.admin.post("/v1/locks/acquire", TAKE).text
    assert "use 'a' or 'b'" in site.admin.post("/v1/locks/acquire", TAKE | {"part": "mails"}).text
    assert site.admin.post("/v1/locks/acquire", TAKE | {"part": "b"}).json["token"] == 1
    site.fail("x", jobs=Twice.mails)
    site.fail("x", jobs=Twice.faxes)
    assert "choose one with --part" in site.raftctl(monkeypatch, "drop", "1")[1]
    assert site.raftctl(monkeypatch, "drop", "--part", "faxes", "1")[0] == 0
    assert [job["part"] for job in site.admin.ask("GET", "/v1/jobs/failed").json["jobs"]] == ["mails"]


@pytest.mark.gate
def test_the_machine_itself_may_be_the_part():
    assert Site(Locks).admin.post("/v1/locks/acquire", TAKE).json["token"] == 1
    site = Site(Jobs[str])
    site.fail("x", jobs=SimpleNamespace(**layout_of(Jobs[str]).methods))
    assert site.admin.post("/v1/jobs/drop", {"ids": [1]}).json["count"] == 1


def test_a_machine_without_parts_says_what_to_use():
    _, admin = started()
    assert admin.ask("GET", "/v1/jobs").json["parts"] == {}
    for answer in (admin.post("/v1/locks/acquire", TAKE), admin.post("/v1/jobs/drop", {"all": True})):
        assert (answer.code, "state_machine=coordinator" in answer.text) == (400, True)


def test_a_waiter_is_answered_at_its_turn_and_a_dead_one_gets_no_whole_lease(monkeypatch):
    site, waiter = Site(), TAKE | {"claim": "y", "wait_ms": 5000, "lease_ms": 3_600_000}
    site.admin.post("/v1/locks/acquire", TAKE)
    assert site.admin.post("/v1/locks/acquire", waiter | {"wait_ms": 100}).json["owner"] == "ann"
    waiting = site.admin.begin(
        "POST", "/v1/locks/acquire", json.dumps(waiter).encode(), content_type="application/json"
    )
    site.cluster.run(1)
    assert not waiting.is_answered
    monkeypatch.setattr(local, "MAX_WAITING", 1)
    assert site.admin.post("/v1/locks/acquire", waiter).json["pause_ms"] == 1000
    site.admin.post("/v1/locks/release", {"name": "a", "claim": "x"})
    assert site.cluster.run_until(lambda: waiting.is_answered, 0.1)
    site.cluster.run(11)
    assert site.admin.ask("GET", "/v1/jobs").json["locks"] == []


def test_a_holder_goes_on_with_members_that_it_was_not_told_about():
    site = Site()
    client = site.client()
    site.servers.lose_answer_of = "/v1/locks/renew"
    assert site.servers.result(client.lock("acquire", TAKE, 3, 0))["token"] == 1
    site.cluster.crash(site.node.settings.server_id)
    renewal = {"name": "a", "token": 1, "lease_ms": 1000}
    assert site.servers.result(client.lock("renew", renewal, 3, 0))["is_held"]
    assert isinstance(site.servers.result(site.client().lock("renew", renewal, 3, 60), 0.1), Unreachable)


def test_without_a_majority_a_holder_is_told_so_and_not_that_its_first_server_is_down():
    site = Site()
    client = site.client()
    site.servers.result(client.lock("acquire", TAKE, 3, 0))
    for node in (site.node, site.leader):
        site.cluster.crash(node.settings.server_id)
    out = io.StringIO()
    lock._LockScreen(out, out).failed(site.servers.result(client.lock("acquire", TAKE, 3, 0)))
    assert out.getvalue().endswith(": timeout; the cluster may have no majority, see `raftctl health`.\n")


def test_a_holder_takes_no_answer_from_another_cluster():
    site = Site()
    assert site.admin.post("/v1/locks/acquire", TAKE | {"cluster_id": "another"}).code == 404
    client = site.client()
    cluster_id = site.servers.result(client.lock("acquire", TAKE, 3, 0))["cluster_id"]
    sent, request = [], site.servers.request
    site.servers.request = lambda *args, **options: sent.append(options["json"]) or request(*args, **options)
    site.servers.result(client.lock("acquire", TAKE, 3, 0))
    assert sent[0]["cluster_id"] == cluster_id != ""


@pytest.mark.parametrize("is_named", [True, False])
def test_a_holder_learns_of_a_restored_cluster_only_at_an_address_that_it_was_given(is_named):
    site = Site()
    client = site.client()
    site.servers.result(client.lock("acquire", TAKE, 3, 0))
    # As after a restore: these servers aren't the cluster that has answered. Their token 1 is another holder's.
    client._cluster = {"cluster_id": "before the restore"}
    if not is_named:
        site.cluster.crash(site.node.settings.server_id)
    answer = site.servers.result(client.lock("renew", {"name": "a", "token": 1, "lease_ms": 1000}, 3, 0))
    if is_named:
        assert answer["is_held"] is False
        site.servers.result(client.lock("release", {"name": "a", "claim": "x"}, 3, 0))
        assert site.call_query(Coordinator.locks.size) == 0
    else:
        assert "isn't part of the cluster" in str(answer)


def test_a_semaphore_of_the_same_name_is_refused_at_once():
    site = Site()
    site.call(Coordinator.locks.acquire, "a", "z", count=2)
    error = site.servers.result(site.client().lock("acquire", TAKE, 3, 60), 1)
    assert isinstance(error, ErrorResponse)
    assert "count=2" in str(error)


def test_queues_and_locks_have_metrics():
    site = Site()
    site.fail("x", 'a"\n')
    site.call(Coordinator.jobs.put, "x")
    site.admin.post("/v1/locks/acquire", TAKE)
    site.cluster.run(7)
    found = metrics(site)
    assert found["txraft_queue_jobs", 'a"\n', "failed", "jobs"] == found["txraft_locks", "locks"] == 1
    assert found["txraft_jobs_total", "jobs", "put"] == 2
    assert round(found["txraft_queue_overdue_seconds", "", "jobs"]) == 7


def test_the_command_gets_all_words_after_the_first_dashes():
    line = "lock a --server x,y:1 --server z --once-per 1h30m -- git --wait log -- file"
    options = raftctl.parse(line.split())
    assert options.command == ["git", "--wait", "log", "--", "file"]
    assert (options.server, options.once_per) == (["x:29998", "y:1", "z:29998"], 5400)
    assert (options.wait, raftctl.parse(["lock", "--no-wait", "a", "--", "x"]).wait) == (float("inf"), 0)


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("lock a make backup", "must follow `--`, as in: raftctl lock NAME -- make backup"),
        ("lock a --", "must follow `--`"),
        ("lock -- make", "required: NAME"),
        ("lock a b -- make", "before `--`: b"),
        ("lock a --once-per hourly -- make", "write it like 30s"),
        ("lock a --once-per 1 -- make", "'1' is not a time with a unit"),
        ("lock a --once-per 1h30 -- make", "'1h30' is not a time with a unit"),
        ("lock '' -- make", "NAME of the lock is empty"),
        ("lock a --lease 0s -- make", "use 1s to 366d"),
        ("lock a --wait 1s --no-wait -- make", "not allowed with"),
        ("jobs retry", "either ids or --all"),
        ("jobs drop 1 --all", "either ids or --all"),
        ("jobs drop 1 --queue a", "--queue has no meaning"),
        ("jobs failed 1", "an id has no meaning"),
        ("jobs drop x", "'x' is not the id of a job"),
        ("jobs drop --all --force", "--force has no meaning"),
        ("jobs cancel", "either ids or --key"),
        ("jobs cancel 1 --all", "either ids or --key or --all"),
        ("jobs cancel --key a --all", "either ids or --key or --all"),
        ("jobs cancel 1 --queue a", "--queue has no meaning"),
        ("jobs put", "needs one payload"),
        ("jobs put two words", "needs one payload"),
        ("jobs put x --delay 5", "not a time with a unit"),
        ("jobs put x --tomorrow", "unrecognized arguments: --tomorrow"),
        ("jobs failed --connect a", "--connect is only for put"),
        ("jobs put x --connect a --server a", "--server is for the admin port"),
        ("lock a --user ann -- true", "--user needs --connect"),
        ("lock a --connect a --password-file f -- true", "needs --user"),
        ("lock a --give-back -- true", "--give-back needs --once-per"),
    ],
)
def test_a_wrong_command_line_says_what_to_write(line, said, capsys):
    with pytest.raises(SystemExit, match="2"):
        raise SystemExit(raftctl.main(shlex.split(line)))
    assert signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, ())
    assert said in capsys.readouterr().err


def test_the_token_is_no_setting_of_a_server_or_of_raftctl():
    assert from_environment({"TXRAFT_TOKEN": "7"}) == []

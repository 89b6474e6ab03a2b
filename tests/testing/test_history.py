"""Client histories: the recorder."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from txraft.testing.checks.history import HistoryRecorder, Operation


class RecorderTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.now_ns = 0
        self.recorder = HistoryRecorder(lambda: self.now_ns)

    def test_an_operation_records_its_call_and_return_times(self) -> None:
        self.now_ns = 10
        call = self.recorder.call(b"k", "write", b"v")
        self.now_ns = 30
        call.returned(True)
        self.assertEqual(self.recorder.history(), [Operation(0, b"k", "write", b"v", True, 10, 30)])

    def test_an_operation_that_never_returns_stays_open(self) -> None:
        self.recorder.call(b"k", "write", b"v")
        (operation,) = self.recorder.history()
        self.assertTrue(operation.is_open)
        self.assertEqual((operation.result, operation.return_ns), (None, None))

    def test_an_operation_without_effect_leaves_the_history(self) -> None:
        kept, refused = self.recorder.call(b"k", "write", b"1"), self.recorder.call(b"k", "write", b"2")
        refused.refused()
        kept.returned(True)
        self.assertEqual([operation.argument for operation in self.recorder.history()], [b"1"])

    def test_events_at_the_same_time_keep_their_order(self) -> None:
        first = self.recorder.call(b"k", "write", b"1")
        first.returned(True)
        self.recorder.call(b"k", "read")
        one, two = self.recorder.history()
        self.assertLess(one.return_ns, two.call_ns)

    def test_a_process_does_one_operation_at_a_time_and_none_after_an_open_one(self) -> None:
        first, _open, third = (self.recorder.call(b"k", "read") for _ in range(3))
        third.returned(b"")
        first.refused()
        for _ in range(3):
            self.recorder.call(b"k", "read")
        self.assertEqual([operation.process for operation in self.recorder.history()], [1, 2, 0, 2, 3])

    def test_an_operation_ends_once(self) -> None:
        call = self.recorder.call(b"k", "read")
        call.returned(b"1")
        self.assertRaises(ValueError, call.returned, b"2")
        self.assertRaises(ValueError, call.refused)
        refused = self.recorder.call(b"k", "read")
        refused.refused()
        self.assertRaises(ValueError, refused.returned, b"2")

    def test_none_is_not_a_result(self) -> None:
        call = self.recorder.call(b"k", "read")
        self.assertRaises(ValueError, call.returned, None)

    def test_inconsistent_results_and_times_are_refused(self) -> None:
        for result, return_ns in [(None, 5), (b"", None), (b"", 3)]:
            self.assertRaises(ValueError, Operation, 0, b"k", "read", None, result, 4, return_ns)

"""
An index of job ids in ascending order, so that a page of a listing doesn't have to read all jobs.

Each server derives it from the jobs. It isn't part of the state, and no result depends on how it was built.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from txraft.parts.jobs.records import _Job, _Queue
from txraft.typed.model.transactions import Undo

BLOCK_IDS = 1024
"""How many consecutive ids form a block. This must be a power of two."""


@dataclass(slots=True)
class _IdsByQueue:
    """
    A set of job ids for each queue.

    Ids are consecutive, so a bit for each is much smaller than a sorted list, and quicker to change.
    """

    # By the last id of a block, and then by queue: a mask whose bit n stands for that id minus n. No mask is 0.
    blocks: dict[int, dict[str, int]] = field(default_factory=dict)

    def toggle(self, queue: str, job_id: int, undo: Undo | None = None) -> None:
        """Add an id to a queue's set, or remove it if it is there. So a second call undoes the first."""
        if undo is not None and undo.depth:
            undo.call(self.toggle, queue, job_id)
        last = job_id | (BLOCK_IDS - 1)
        if (masks := self.blocks.get(last)) is None:
            masks = self.blocks[last] = {}
        if mask := masks.get(queue, 0) ^ (1 << (last - job_id)):
            masks[queue] = mask
        elif len(masks) > 1:
            del masks[queue]
        else:
            del self.blocks[last]

    def above(self, after: int, queue: str | None) -> Iterator[int]:
        """Yield the ids of a queue that are higher than `after`, in ascending order. None means all queues."""
        for last in sorted(self.blocks):
            masks = self.blocks[last]
            if last <= after or not (queue is None or queue in masks):
                continue
            mask = functools.reduce(operator.or_, masks.values()) if queue is None else masks[queue]
            while mask:
                bit = mask.bit_length() - 1
                mask ^= 1 << bit
                if last - bit > after:
                    yield last - bit


@dataclass(slots=True)
class JobIndex:
    """The ids of the dict `jobs`, in two disjoint sets. An unfinished job is waiting or running."""

    jobs: Mapping[int, _Job[Any]]
    unfinished: _IdsByQueue = field(default_factory=_IdsByQueue)
    failed: _IdsByQueue = field(default_factory=_IdsByQueue)

    @classmethod
    def of(cls, jobs: Mapping[int, _Job[Any]], queues: Mapping[str, _Queue]) -> JobIndex:
        """Build the index of these jobs, which takes one pass over them."""
        index = cls(jobs)
        for job_id, job in jobs.items():
            index.unfinished.toggle(job.queue, job_id)
        for name, queue in queues.items():
            for job_id in queue.failed:
                index.move(name, job_id)
        return index

    def move(self, queue: str, job_id: int, undo: Undo | None = None) -> None:
        """Move a job to the other set, because it has failed or is retried."""
        self.unfinished.toggle(queue, job_id, undo)
        self.failed.toggle(queue, job_id, undo)

"""A till that queues delayed jobs."""

from datetime import timedelta

from txraft import Machine, command
from txraft.parts import Jobs


class Till(Machine):
    mails: Jobs[str]

    @command
    def put(self, text: str, delay_s: int) -> int:
        return self.mails.put(text, delay=timedelta(seconds=delay_s))

    @command
    def take(self, worker: str) -> str | None:
        job = self.mails.claim(worker)
        return job and job.payload

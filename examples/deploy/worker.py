"""
A job worker that stops gracefully: python worker.py SERVERS TLS_DIR. txraft-worker.service runs it under systemd.

It sends the mails of the class in docs/tutorial.md. Replace that class, its queue and `send` with your own.
"""

import logging
import signal
import sys

from tickets import Tickets

from txraft.client import connect
from txraft.parts import Job


def send(job: Job[str]) -> None:
    """A job may run twice, so give `job.id` to the receiver as an idempotency key."""
    logging.info("mail %d: %s", job.id, job.payload)


def main(servers: str, tls_dir: str) -> None:
    logging.basicConfig(level=logging.INFO)
    with connect(Tickets, servers, tls_dir=tls_dir) as tickets:
        worker = tickets.mails.work()
        # Without a handler, SIGTERM would abort the running job, which would run again when its lease expires.
        signal.signal(signal.SIGTERM, lambda *_: worker.stop())
        for job in worker:
            with job:
                send(job)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""A worker process of `jobs.py`. Each kind imports only its own library, since RQ's forks copy the process."""

import os
import time


def job(payload: str) -> None:
    """Tell the benchmark when this job began."""
    os.write(int(os.environ["REPORT_FD"]), b"%f\n" % time.monotonic())


def work(kind: str, address: str, batch: int = 1) -> None:
    """Work until killed. `kind` is txraft, or the name of a class of RQ. `batch` is for txraft."""
    if kind == "txraft":
        from txraft.client import connect
        from txraft.parts import Coordinator

        with connect(Coordinator, address) as coordinator:
            job("the worker has started")
            for each in coordinator.jobs.work(f"batch {batch}", batch=batch):
                with each:
                    job(each.payload)
    else:
        import redis
        import rq

        worker = getattr(rq, kind)([kind], connection=redis.Redis("127.0.0.1", int(address)))
        job("the worker has started")
        worker.work(logging_level="WARNING")

"""The import path of release 0.1 for what a user of `txraft.admin.client.AdminClient` needs."""

from txraft.admin.client import Asker, problem_in
from txraft.admin.client import Download as Saving
from txraft.admin.client import ErrorResponse as Answered

__all__ = ["Answered", "Asker", "Saving", "problem_in"]

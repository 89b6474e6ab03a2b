"""The types that the routes for jobs and locks share."""

from typing import Annotated, TypedDict

from txraft.admin.answers import about
from txraft.admin.http.schema import Fields, Rows

Part = Annotated[str, about("the part's attribute path, such as schedule.jobs; only needed if several parts match")]


class JobsPage(Fields):
    count: Annotated[Rows, about("the maximum number of rows in each list")] = 50


class Row(TypedDict):
    part: Annotated[str, about("the part's attribute path; empty for the state machine itself")]
    name: str

"""The admin port. Start at `service`. `api` has the routes under `/v1`, `schema` their types, `page` the dashboard."""

FILE_TYPE = "application/octet-stream"
"""The content type of a backup."""

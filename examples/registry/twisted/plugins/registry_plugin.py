from registry.plugin import plugin  # noqa: F401

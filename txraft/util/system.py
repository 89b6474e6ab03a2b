"""
Guards for Unix-only modules. Clients and tests also run on Windows, and they import most of the server's modules.

So import `fcntl`, `pwd` and `resource` from here, and use them only inside functions. On Windows, they are None.
"""

IS_WINDOWS = False
try:
    import fcntl as fcntl
    import pwd as pwd
    import resource as resource
except ImportError:
    IS_WINDOWS = True
    fcntl = pwd = resource = None  # type: ignore[assignment]


def needs_wsl(what: str) -> str:
    """Return the error message which says that `what` can't run on native Windows."""
    return f"{what} can't run on Windows itself; run it in WSL, the Windows Subsystem for Linux"

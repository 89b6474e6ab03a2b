"""
Password hashing, and the rules for valid passwords and user names.

A hash is `scrypt$N$r$p$salt$key` with salt and key in base64 (RFC 7914).
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import secrets

import attrs

MIN_PASSWORD_BYTES = 8
MAX_PASSWORD_BYTES = 256

_USER = re.compile(r"[A-Za-z0-9_.-]{1,64}")
_HASH = re.compile(
    r"scrypt\$(\d{1,9})\$(\d{1,3})\$(\d{1,3})\$([A-Za-z0-9+/=]{1,999})\$([A-Za-z0-9+/=]{1,999})", re.ASCII
)
_COST, _BLOCK_SIZE, _PARALLEL = 1 << 15, 8, 1
_MAX_MEMORY_BYTES = 256 << 20
_KEY_BYTES = _SALT_BYTES = 32


@attrs.frozen
class PasswordHash:
    """The scrypt hash of a password, with its parameters."""

    cost: int
    block_size: int
    parallel: int
    salt: bytes = attrs.field(repr=False)
    key: bytes = attrs.field(repr=False)

    @classmethod
    def of(cls, password: bytes, cost: int = _COST) -> PasswordHash:
        """Return the hash of a new password, with a random salt. `cost` is a power of two."""
        new = cls(cost, _BLOCK_SIZE, _PARALLEL, secrets.token_bytes(_SALT_BYTES), bytes(_KEY_BYTES))
        return attrs.evolve(new, key=new._derive(password))

    @classmethod
    def parse(cls, text: str) -> PasswordHash:
        """
        Parse a hash from the format that `str` produces.

        :raises ValueError: `text` isn't a hash, or checking a password would take more than 256 MiB.
        """
        match = _HASH.fullmatch(text)
        if match is None:
            raise ValueError("expected scrypt$N$r$p$salt$key")
        cost, block_size, parallel = map(int, match.groups()[:3])
        try:
            salt, key = (base64.b64decode(part, validate=True) for part in match.groups()[3:])
        except binascii.Error as error:
            raise ValueError(f"salt or key is not base64: {error}") from None
        # scrypt needs 128 * N * r bytes, and 128 * r * p more.
        is_valid = cost > 1 and cost & (cost - 1) == 0 and min(block_size, parallel) >= 1
        if not is_valid or 256 * cost * block_size * parallel > _MAX_MEMORY_BYTES:
            raise ValueError(f"scrypt can't use N={cost}, r={block_size}, p={parallel}")
        if min(len(salt), len(key)) < 16:
            raise ValueError("salt and key must have at least 16 bytes")
        return cls(cost, block_size, parallel, salt, key)

    def __str__(self) -> str:
        salt, key = (base64.b64encode(part).decode() for part in (self.salt, self.key))
        return f"scrypt${self.cost}${self.block_size}${self.parallel}${salt}${key}"

    def matches(self, password: bytes) -> bool:
        """Return whether `password` is right. This takes about 0.1 s, so don't call it in the reactor's thread."""
        return hmac.compare_digest(self._derive(password), self.key)

    def _derive(self, password: bytes) -> bytes:
        return hashlib.scrypt(
            password,
            salt=self.salt,
            n=self.cost,
            r=self.block_size,
            p=self.parallel,
            maxmem=_MAX_MEMORY_BYTES,
            dklen=len(self.key),
        )


def check_user(name: str) -> None:
    """Raise `ValueError` unless `name` is a valid user name. The message omits the name, since it may be a password."""
    if not _USER.fullmatch(name):
        raise ValueError("a user name must have 1 to 64 characters from A-Z a-z 0-9 _ . -")


def check_password(password: bytes) -> None:
    """Raise `ValueError` if a new password is too short or too long."""
    if not MIN_PASSWORD_BYTES <= len(password) <= MAX_PASSWORD_BYTES:
        raise ValueError(f"the password has {len(password)} bytes; use {MIN_PASSWORD_BYTES} to {MAX_PASSWORD_BYTES}")

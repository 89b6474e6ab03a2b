import re

from txraft.frontend import LineConnection

# The port checks each number. If a wrong command reached `apply`, it would stop every server.
is_number = re.compile(rb"[+-]?\d{1,18}").fullmatch


class CounterConnection(LineConnection):
    how_to_log_in = "this cluster has users; send login NAME PASSWORD"

    async def answer(self, line: bytes) -> bytes:
        match line.split(maxsplit=2):
            case [amount] if is_number(amount):
                return b"%d" % await self.propose(amount, timeout=5)
            case [b"?"]:
                return b"%d" % await self.read(b"", timeout=5)
            case [b"watch", seen] if is_number(seen):
                return b"%d" % await self.watch(b"", lambda total: total != int(seen))
            case [b"login", name, password]:
                is_right = await self.log_in(name.decode(errors="replace"), password)
                return b"OK" if is_right else b"ERROR wrong user or password"
        self.host.metrics["wrong_lines_total"] += 1
        return b"ERROR expected a number, ?, watch NUMBER or login NAME PASSWORD"

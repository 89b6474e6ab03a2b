"""`raftctl dev` shows the warning about a variable that a restart would forget."""

import pytest

from tests.support.developer import Developer
from tests.support.projects import bank

pytestmark = pytest.mark.process


@pytest.mark.full
@pytest.mark.parametrize("nodes", [1, 3])
def test_a_changed_variable_is_shown_once_while_the_cluster_runs(tmp_path, stack, nodes):
    dev = Developer(tmp_path, stack, "bank:Bank", nodes)
    # The comment satisfies the source check, but doesn't silence the warning, because its line doesn't bind `ids`.
    dev.save("bank.py", bank("self.total = next(ids)  # deterministic", "import itertools\nids = itertools.count(1)"))
    dev.start()
    assert dev.call("add", amount=0) == 1
    dev.sees("warning: bank.py:3: ids has changed")
    assert dev.call("add", amount=0) == 2
    assert dev.stop() == 0
    assert dev.output.count("has changed") == 1
    assert "Degraded" not in dev.output

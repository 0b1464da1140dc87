"""A short run of wallet_deployments.py, without the earlier release."""

import pytest

from support.wallets import THIS_RELEASE, Bank

pytestmark = [pytest.mark.process, pytest.mark.server, pytest.mark.slow]


def test_wallet_balances_are_conserved_through_node_kills_and_generated_code_changes(tmp_path):
    with Bank(tmp_path, seed=1) as bank:
        bank.is_atomic = True
        bank.open(THIS_RELEASE)
        for _ in range(3):
            bank.edit()
        bank.kill()
        assert bank.check()["atomic transfers"]

"""A few random schedules of faults, and proof that their oracle can fail. ``make soak`` runs thousands."""

import pytest
from effort import in_soak

from gossiper.testing import Crossing, Fault, FaultKind
from tests.simulation.schedules import MODES, OracleError, Schedule


@pytest.mark.slow
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", [0, 1, *in_soak(2, 3)])
def test_cluster_comes_to_rest_and_convicts_no_healthy_member(seed: int, mode: str) -> None:
    Schedule(seed, mode).run()


@pytest.mark.slow
def test_schedule_is_reproducible() -> None:
    first, second = Schedule(0, "monitors"), Schedule(0, "monitors")
    first.run()
    second.run()
    assert first.history == second.history


@pytest.mark.slow
@pytest.mark.parametrize(("lost_messages", "reason"), [(300, "healthy_convicted"), *in_soak((10**9, "views"))])
def test_oracle_detects_outage_that_is_not_in_the_schedule(lost_messages: int, reason: str) -> None:
    schedule = Schedule(1, "monitors")
    choose_fault = schedule.network.faults
    assert choose_fault is not None
    lost_count = 0

    def add_outage(message: Crossing) -> Fault | None:
        nonlocal lost_count
        has_published = any(len(host.published) > 1 for host in schedule.hosts)
        if has_published and lost_count < lost_messages:
            lost_count += 1
            return Fault(FaultKind.DROP)
        return choose_fault(message)

    schedule.network.faults = add_outage
    with pytest.raises(OracleError) as error:
        schedule.run()
    assert error.value.reason == reason

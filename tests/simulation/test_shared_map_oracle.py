"""Shows that the simulation of the shared map notices when a rule is broken."""

from typing import Any
from unittest.mock import AsyncMock

import pytest
from effort import one_in_ci

from antientropy.core.rows import Row
from antientropy.map.file import MapFile
from antientropy.map.replication import MapReplicator
from tests.simulation.options import Options
from tests.simulation.run import run_seed

save = MapFile.save


async def do_nothing(*_: object, **__: object) -> None:
    pass


def save_no_tombstones(file: MapFile, rows: Any) -> None:
    save(file, [row for row in rows if not row.deleted])


DEFECTS = {
    "no saved rows": (MapFile, "save", lambda *_: None),
    "no repair": (MapReplicator, "_repair", do_nothing),
    "no copy at the start": (MapReplicator, "_try_to_copy", AsyncMock(return_value=True)),
    "no saved tombstones": (MapFile, "save", save_no_tombstones),
    "the last row to arrive wins": (Row, "wins_over", lambda *_: True),
}


@pytest.mark.slow
@pytest.mark.parametrize("defect", one_in_ci("no saved rows", DEFECTS))
def test_defect_is_found(defect: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*DEFECTS[defect])
    results = (run_seed(Options(seed=seed, map=True)) for seed in range(60))
    violation = next((result.violation for result in results if result.violation), None)
    assert violation is not None
    assert violation.invariant != "internal_error", violation

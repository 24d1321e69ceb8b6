"""Runs the programs in docs/algorithms.md."""

from __future__ import annotations

import subprocess
import sys

import pytest
from pages import find_code_blocks

PAGE = "algorithms.md"
VIRTUAL_TIME = "import time; sleeps = []; time.sleep = sleeps.append; time.monotonic = lambda: sum(sleeps)\n"
IMPORT_CHECK = "import sys; assert not {'grpc', 'google.protobuf'} & set(sys.modules)\n"


@pytest.mark.parametrize("index", range(len(find_code_blocks(PAGE))))
def test_program_prints_the_documented_output_without_importing_grpc(index: int) -> None:
    program = VIRTUAL_TIME + find_code_blocks(PAGE)[index] + IMPORT_CHECK
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == find_code_blocks(PAGE, "text")[index]

"""Runs the programs in docs/algorithms.md."""

import subprocess
import sys
from pathlib import Path

import pytest
from pages import find_code_blocks

PAGE = "algorithms.md"
VIRTUAL_TIME = "import time; sleeps = []; time.sleep = sleeps.append; time.monotonic = lambda: sum(sleeps)\n"
IMPORT_CHECK = "import sys; assert not {'grpc', 'google.protobuf'} & set(sys.modules)\n"


@pytest.mark.parametrize("index", range(len(find_code_blocks(PAGE))))
def test_program_prints_the_documented_output_without_importing_grpc(index: int, tmp_path: Path) -> None:
    program = tmp_path / "program.py"  # The descent starts a second process, which may have to import the program.
    program.write_text(VIRTUAL_TIME + find_code_blocks(PAGE)[index] + IMPORT_CHECK)
    output = subprocess.check_output([sys.executable, program], text=True, timeout=60)
    assert output == find_code_blocks(PAGE, "text")[index]

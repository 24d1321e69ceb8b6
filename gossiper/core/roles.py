"""Role names, and the format of LEADERSHIP and JOB_RUNS: JSON objects that map role names to integers."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Final

from gossiper.limits import ROLE_BYTES_MAX, ROLES_PER_MEMBER_MAX, TOKEN_MAX

#: The application state whose value makes a member a candidate for that role.
ROLE_KEY: Final = "role"
#: The rule of ``is_valid_role``, for error messages.
ROLE_SYNTAX: Final = f"1 to {ROLE_BYTES_MAX} bytes of printable text"


def parse_role_numbers(value: str | None) -> dict[str, int]:
    """Return the number of each role in a LEADERSHIP or JOB_RUNS value. Malformed entries are ignored."""
    try:
        content = json.loads(value) if value else {}
    except (RecursionError, ValueError):
        return {}
    items = content.items() if isinstance(content, dict) and len(content) <= ROLES_PER_MEMBER_MAX + 1 else ()
    return {
        role: number
        for role, number in items
        if is_valid_role(role) and type(number) is int and 0 <= number <= TOKEN_MAX
    }


def is_valid_role(role: str) -> bool:
    """Return True if ``role`` can be the name of a role."""
    return role.isprintable() and 0 < len(role.encode()) <= ROLE_BYTES_MAX


def format_role_numbers(numbers: Mapping[str, int]) -> str | None:
    """Return the value for ``numbers``, or None if there are none."""
    return json.dumps(numbers, ensure_ascii=False, separators=(",", ":"), sort_keys=True) if numbers else None


def merge_job_runs(values: Iterable[str | None]) -> str | None:
    """Combine JOB_RUNS values, keeping the latest run of each role and the roles that ran most recently."""
    runs = sorted((wall_ms, role) for value in values for role, wall_ms in parse_role_numbers(value).items())
    latest_runs = {role: wall_ms for wall_ms, role in runs}
    return format_role_numbers(dict(sorted(latest_runs.items(), key=lambda item: item[1])[-ROLES_PER_MEMBER_MAX:]))

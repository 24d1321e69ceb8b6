"""Role names, and the format of LEADERSHIP and JOB_RUNS: JSON objects that map role names to lists of integers."""

import json
from collections.abc import Mapping
from typing import Final, NamedTuple

from gossiper.core.model.application_states import ApplicationState
from gossiper.core.model.member import Member
from gossiper.errors import PublishError
from gossiper.limits import ROLE_BYTES_MAX, ROLES_PER_MEMBER_MAX, TOKEN_MAX

#: The application state whose value makes a member a candidate for that role.
ROLE_KEY: Final = "role"
#: The rule of ``is_valid_role``, for error messages.
ROLE_SYNTAX: Final = f"1 to {ROLE_BYTES_MAX} bytes of printable text"


class Claim(NamedTuple):
    """A candidate publishes this for each role. Only a leader has a ballot, a token and a side."""

    ballot: int = 0
    """The precedence among claims. It starts at the token, and rises when the leader overrules a rival."""
    token: int = 0
    side_size: int = 0
    """The number of members on the leader's side, including itself. It falls immediately, and grows with a delay."""
    passed_token: int = 0
    """The token of the last tenure in which this member's job failed or may have crashed. It puts it last in line."""
    has_job: int = 0
    """1 if the member has a job for the role, and 0 if it only publishes the role."""


#: The claim of a member that cannot lead until its job's function returns. Its ``passed_token`` is the very end of the
#: line. If it published no claim, its peers would eventually take the job for deleted.
SUSPENDED_CLAIM: Final = Claim(passed_token=TOKEN_MAX, has_job=1)


def is_valid_role(role: str) -> bool:
    """Return True if ``role`` can be the name of a role."""
    return role.isprintable() and 0 < len(role.encode()) <= ROLE_BYTES_MAX


def check_published_role(values: Mapping[str, str | None]) -> None:
    """Raise ``PublishError`` if ``values`` would make a member a candidate for a role that nobody can lead."""
    role = values.get(ROLE_KEY)
    if role is not None and not is_valid_role(role):
        raise PublishError(f"role must be {ROLE_SYNTAX}, got {role!r}")


def parse_rows(value: str | None, width: int, count_max: int = ROLES_PER_MEMBER_MAX + 1) -> dict[str, list[int]]:
    """Return the ``width`` integers of each role. Malformed entries are ignored, as are more than ``count_max``."""
    try:
        content = json.loads(value) if value else {}
    except RecursionError, ValueError:
        return {}
    if not isinstance(content, dict) or len(content) > count_max:
        return {}
    return {role: row for role, row in content.items() if is_valid_role(role) and _is_row(row, width)}


def _is_row(row: object, width: int) -> bool:
    if not isinstance(row, list) or len(row) != width:
        return False
    return all(type(number) is int and 0 <= number <= TOKEN_MAX for number in row)


def format_rows(rows: Mapping[str, tuple[int, ...]]) -> str | None:
    """Return the value for ``rows``, or None if there are none."""
    return json.dumps(rows, ensure_ascii=False, separators=(",", ":"), sort_keys=True) if rows else None


def parse_claims(value: str | None) -> dict[str, Claim]:
    """Return the claim of each role in a LEADERSHIP value."""
    return {role: Claim(*row) for role, row in parse_rows(value, len(Claim._fields)).items()}


def read_claims(member: Member) -> dict[str, Claim]:
    """Return the claim of each role for which a member is a candidate."""
    claims = parse_claims(member.get(ApplicationState.LEADERSHIP))
    if is_valid_role(role := member.get(ROLE_KEY) or ""):
        claims.setdefault(role, Claim())
    return claims

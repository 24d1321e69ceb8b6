"""The rule that weighs the evidence against a live member that may have failed.

It is a pure function. Each of its terms prevents the conviction of a member that is slow, starting or only partly
reachable.
"""

from dataclasses import dataclass
from typing import Final

from gossiper.core.detection.local_health import OVERLOAD_SCORE, compute_multiplier
from gossiper.limits import HEALTH_SCORE_MAX

#: The least factor that extends the timeout of a member that shows that it is running. It may only be busy.
RUNNING_TIMEOUT_FACTOR: Final = 4.0
#: The factor for a seed while a crowd joins through it. With 200 processes on two cores, calls waited for 30 s.
CROWDED_SEED_TIMEOUT_FACTOR: Final = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class SlownessEvidence:
    """Everything that suggests that a silent member is only slow."""

    local_score: int
    member_score: int
    second_highest_score: int
    """The second highest health score among the recent replies of all peers."""
    is_crowded: bool
    """Whether many members have just started, and any of them or this node has been slow."""
    is_seed: bool
    shows_life: bool
    """Whether the member has sent something since the probing began."""


def compute_timeout_factor(evidence: SlownessEvidence) -> float:
    """Return the factor by which the silence of a member must exceed the suspicion timeout before this node votes."""
    # A slow observer misses replies, and a slow member sends them late.
    score = max(evidence.local_score, evidence.member_score)
    # Two overloaded peers suggest a common cause, such as one machine, which affects this member too.
    if evidence.second_highest_score >= OVERLOAD_SCORE:
        score = max(score, evidence.second_highest_score)
    # A member that very many others call keeps punctual timers while the calls queue up inside gRPC, so its own score
    # does not show that.
    if evidence.is_crowded:
        score = HEALTH_SCORE_MAX
    factors = [compute_multiplier(score)]
    if evidence.is_crowded and evidence.is_seed:
        factors.append(CROWDED_SEED_TIMEOUT_FACTOR)
    if evidence.shows_life:
        factors += [2 * compute_multiplier(score), RUNNING_TIMEOUT_FACTOR]
    return max(factors)

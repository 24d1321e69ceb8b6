"""Reminds the operator that TLS is optional, because the last step of a migration to TLS is easy to forget."""

from __future__ import annotations

import asyncio
from typing import Final

from peerkit.logs import get_logger

#: The time between two warnings. It puts one into every recent excerpt of a log, and adds only 144 lines a day.
WARNING_INTERVAL_SECONDS: Final = 600.0

logger = get_logger(__name__)


async def warn_while_tls_is_optional(exposure: str) -> None:
    """Log a warning immediately and then periodically, until cancelled.

    Args:
        exposure: The actions that are open to a caller without a certificate, such as "read and write rows".
    """
    while True:
        logger.warning(
            "tls_optional is set, so anyone who can connect can %s without a certificate; remove the setting once all "
            "nodes and clients use TLS",
            exposure,
        )
        await asyncio.sleep(WARNING_INTERVAL_SECONDS)

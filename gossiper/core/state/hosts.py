"""Decides which endpoint owns each host id, and drops the members that have moved or were replaced.

A host id belongs to one endpoint. If two claimants have replied to probes, the higher (generation, endpoint) pair wins
on every node. An endpoint that has never replied cannot take a host id from another.

A member that is down loses to one that is not, even with the higher pair, but at first it is only *displaced*: it is
forgotten, and may be learned again. The winner may be the former address of a node that has moved, whose crash this
node has yet to notice. The drop becomes final once the winner is seen running, unless that goes down first.
"""

from __future__ import annotations

from collections.abc import Callable

from gossiper.core.model.application_states import JOINED_STATUSES, ApplicationState, parse_replaces
from gossiper.core.model.events import EndpointReplaced
from gossiper.core.model.member import Member
from gossiper.core.model.messages import Liveness
from gossiper.core.state.departures import Departure, Departures, parse_rejoined
from gossiper.core.state.quarantine import FOREVER, Quarantine, SavedPeers
from gossiper.core.state.table import EndpointTable


class HostIds:
    """The owner of each host id.

    Args:
        table: The members.
        saved_peers: The members that are known only from an earlier run.
        departures: The host ids that have departed. This class adds those that members announce.
        quarantine: The generations that are rejected.
        drop: A function that removes a member, and quarantines its generation until the given monotonic time.
        forget: A function that removes a silent member, which this node may learn again later.

    Attributes:
        winner: The live endpoint that has won the local node's host id, or None.
    """

    def __init__(
        self,
        table: EndpointTable,
        saved_peers: SavedPeers,
        departures: Departures,
        quarantine: Quarantine,
        *,
        drop: Callable[[Member, float], None],
        forget: Callable[[Member], None],
    ) -> None:
        self.winner: str | None = None
        self._table, self._saved_peers, self._departures = table, saved_peers, departures
        self._quarantine, self._drop, self._forget = quarantine, drop, forget
        self._owners: dict[str, Member] = {}
        self._replacements: dict[Member, None] = {}
        """The members that publish REPLACES."""
        self._displaced: dict[str, Member] = {}
        """The displaced members whose drop is not final yet, by endpoint."""
        self._addresses: dict[str, dict[Member, None]] = {}
        """The endpoints of which only the address and the host id are known, by host id."""

    def find(self, host_id: str) -> Member | None:
        """Return the member that owns ``host_id``, which may be known only from an earlier run."""
        member = self._find_owner(host_id)
        if member is None and (saved_peer := self._saved_peers.find_by_host_id(host_id)) is not None:
            return self._table.get(saved_peer.endpoint)
        return member

    def _find_owner(self, host_id: str) -> Member | None:
        member = self._owners.get(host_id)
        return member if member is not None and member.host_id == host_id else None

    def list_returned(self) -> list[tuple[Member, Departure]]:
        """Return the live members that run a generation after their departure, although they have not rejoined."""
        returned = []
        for departure in self._departures.all():
            member = self._find_owner(departure.host_id)
            if member is None or member.is_stopped or not member.is_alive or member.generation <= departure.generation:
                continue
            if self._departures.find(departure.host_id, parse_rejoined(member.get(ApplicationState.REJOINED))):
                returned.append((member, departure))
        return returned

    def expand(self, prefix: str) -> str:
        """Return the known host id that starts with ``prefix``, or ``prefix`` itself if none does.

        Raises:
            ValueError: If several host ids match.
        """
        known_host_ids = {*self._owners, *(peer.host_id for peer in self._saved_peers.all())}
        if prefix in known_host_ids:
            return prefix
        host_ids = sorted(host_id for host_id in known_host_ids if host_id.lower().startswith(prefix.lower()))
        if len(host_ids) > 1:
            raise ValueError(
                f"host id prefix {prefix!r} is ambiguous: it matches {len(host_ids)} host ids, such as "
                f"{host_ids[0]}; use a longer prefix"
            )
        return host_ids[0] if host_ids else prefix

    def release(self, member: Member) -> None:
        """Forget a member that leaves the table."""
        host_id = member.host_id or ""
        if self._owners.get(host_id) is member:
            del self._owners[host_id]
        self._replacements.pop(member, None)
        if member in self._addresses.get(host_id, ()):
            del self._addresses[host_id][member]
            if not self._addresses[host_id]:
                del self._addresses[host_id]

    def resolve(self, member: Member) -> None:
        """Settle the conflicts and replacements that follow from a change of a member's values or liveness."""
        if self._table.get(member.endpoint) is not member:
            return
        if not member.generation:
            self._addresses.setdefault(member.host_id or "", {})[member] = None
            return
        self._departures.record_status(member, self._table.now.wall)
        if ApplicationState.REPLACES in member.values:
            self._replacements[member] = None
        if member.host_id is not None:
            self._claim(member.host_id, member)
        for replacement in list(self._replacements):
            if replacement in self._replacements and replacement.status in JOINED_STATUSES:
                self._apply_replaces(replacement)

    def _claim(self, host_id: str, member: Member) -> None:
        self._drop_addresses(host_id, member.generation)
        other = self._find_owner(host_id)
        if other is None or other is member:
            self._owners[host_id] = member
            return
        loser, winner = sorted((member, other), key=_rank)
        if winner.liveness is Liveness.UNKNOWN:
            # The winner may be fabricated, so wait for its probe reply.
            if loser.liveness is not Liveness.UNKNOWN:
                self._owners[host_id] = loser
        elif loser is self._table.local:
            self.winner = winner.endpoint
        else:
            self._owners[host_id] = winner
            if (loser.generation, loser.endpoint) < (winner.generation, winner.endpoint):
                self._replace(loser, winner)
            else:  # It has lost only because it is down.
                self._displaced[loser.endpoint] = loser
                self._forget(loser)

    def review_displaced(self) -> list[Member]:
        """Confirm or abandon the drop of each displaced member, and return the owners that must be probed first."""
        unproven_owners = []
        for member in list(self._displaced.values()):
            owner = self._find_owner(member.host_id or "")
            if owner is None or owner.liveness is Liveness.DOWN:
                del self._displaced[member.endpoint]
            elif owner is self._table.local or owner.running_at > member.known_since:
                # Otherwise a peer that has missed the end of a copied node could revive it, and it would then win.
                self._quarantine.add(member.endpoint, member.generation, FOREVER)
                del self._displaced[member.endpoint]
            else:
                unproven_owners.append(owner)
        return unproven_owners

    def _apply_replaces(self, replacement: Member) -> None:
        """Drop each dead member that is listed in the REPLACES value of ``replacement``."""
        local = self._table.local
        for host_id, generation in parse_replaces(replacement.get(ApplicationState.REPLACES)):
            self._departures.record_replacement(host_id, generation, replacement)
            self._drop_addresses(host_id, generation)
            old = self._find_owner(host_id)
            if old is None or old in (replacement, local) or old.generation > generation:
                continue
            # If the local node is the replacement, it verified at startup that the old node is dead.
            if old.liveness is Liveness.DOWN or replacement is local:
                self._replace(old, replacement)

    def _replace(self, old: Member, new: Member) -> None:
        event = EndpointReplaced(new.endpoint, old.build_view(), new.build_view())
        self._drop(old, FOREVER)
        self._table.emit(event)

    def _drop_addresses(self, host_id: str, generation: int) -> None:
        """Drop the former addresses of a node that was replaced or has moved. They were never announced by an event.

        The other members drop them too, so their states would never arrive, and they would be listed as down for days.
        """
        saved_peer = self._saved_peers.find_by_host_id(host_id)
        if saved_peer is None or saved_peer.generation <= generation:
            for member in list(self._addresses.get(host_id, ())):
                self._drop(member, FOREVER)


def _rank(member: Member) -> tuple[bool, int, str]:
    return member.liveness is not Liveness.DOWN, member.generation, member.endpoint
